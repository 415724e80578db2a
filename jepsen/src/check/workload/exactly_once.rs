//! Exactly-once checkers that compare a key's final value with the acknowledged writes.
//!
//! They are weaker than linearizability but need no search, so they also work for runs of hours
//! with millions of operations on one key. The final value must be read after all faults are
//! healed.

pub mod append_list;
pub mod counter_total;
