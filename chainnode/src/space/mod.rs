//! Limits on space: the disk and its reserve, the quotas of prefixes, and eviction.
//!
//! Each module makes its decisions without I/O, and has a `runtime` that measures and acts.

pub(crate) mod disk;
pub(crate) mod eviction;
pub(crate) mod quota;
