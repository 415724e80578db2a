//! Tests of the log on a faulty disk: synced data survives, corruption is reported, and reads
//! return only what was written.
#![allow(missing_docs, reason = "a test")]

mod appending;
mod corruption;
mod crashes;
mod disks;
mod fixtures;
mod full;
mod properties;
mod reading;
mod trimming;
