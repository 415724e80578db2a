//! The log over a faulty disk: what was synced survives, what is damaged is said, nothing is made up.
#![allow(missing_docs, reason = "a test")]

mod appending;
mod corruption;
mod crashes;
mod disks;
mod fixtures;
mod full;
mod properties;
mod trimming;
