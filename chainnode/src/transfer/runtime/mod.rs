//! The I/O of state transfers: the source's chunks, and the receiver's staged copies and old rows.

#![allow(clippy::disallowed_methods, reason = "runtime: I/O and timers")]

pub(crate) mod old_rows;
pub(crate) mod packed_chunks;
pub(crate) mod staged_files;
pub(crate) mod state_transfer;
