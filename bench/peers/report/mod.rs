//! The results: the samples, the goals that they decide, and their output formats.

pub(crate) mod goals;
pub(crate) mod json;
pub(crate) mod loads;
pub(crate) mod results;
pub(crate) mod tables;
