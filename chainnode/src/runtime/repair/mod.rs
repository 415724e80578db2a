//! Scrub and row repair.

pub(crate) mod digests;
pub(crate) mod scrub;
