//! The history of a shard: the records from before a node's own log of it, which watches resume
//! from. See `docs/internals/history.md`.
//!
//! `run` decides which records belong to a history, and `search` tracks which peers have them. The
//! I/O is in `runtime`.

mod run;
pub(crate) mod runtime;
mod search;

pub(crate) use self::run::{Holding, LogEnd, RecordId, Run, RunRead};
pub(crate) use self::search::{Interest, Searches};

#[cfg(test)]
mod tests;
