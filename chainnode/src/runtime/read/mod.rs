//! The read path.

pub(crate) mod point;
pub(crate) mod preread;
pub(crate) mod probe;
pub(crate) mod range;
