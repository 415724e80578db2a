//! Renders a run as one self-contained HTML page without scripts.
//!
//! | module | draws |
//! |---|---|
//! | `canvas` | the shared time axis and basic shapes |
//! | `charts` | throughput and latency |
//! | `lanes` | the state of each process, and the faults |
//! | `page` | verdicts, tables and the page layout |

mod canvas;
mod charts;
mod lanes;
mod page;

pub use page::page;
