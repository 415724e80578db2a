//! In-memory state that the other groups share.

pub(crate) mod misrouted;
pub(crate) mod shared;
