//! The history formats: their parsers, and the writer of our own.

pub(super) mod edn;
pub mod edn_history;
pub(super) mod jepsen_event;
pub mod jepsen_log;
pub mod json_batch;
pub(super) mod json_bytes;
pub mod json_lines;
pub(crate) mod json_lock;
pub mod json_scan;
pub mod json_watch;
pub mod parse;
