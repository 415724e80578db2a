//! The plots, as self-contained SVG. Each is `None` if it would have no data.

mod canvas;
pub(crate) mod goals;
pub(crate) mod latency;
pub(crate) mod ycsb;
