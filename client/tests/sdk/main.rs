//! Tests of the SDK against a fake cluster. They share one binary to avoid linking the transport
//! repeatedly.
#![allow(missing_docs, reason = "a test")]

mod cost;
mod fake;
mod faults;
mod locks;
mod operations;
mod security;
mod slow_disks;
mod snapshot_scans;
mod splits;
mod transactions;
mod watches;
mod withdrawals;
