//! What a node does when space runs out: on its disk, or within the quota of a prefix.
//!
//! Each module makes its decisions without I/O, and has a `runtime` that measures and acts.

pub(crate) mod disk;
pub(crate) mod eviction;
pub(crate) mod quota;
