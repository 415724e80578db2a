//! End-to-end tests of the `catena` binary.
//!
//! The suites share one binary, so that the code that they have in common is compiled once.
//! `cargo test --workspace --test main resp::listener::` runs one module.

mod bounds;
mod cluster;
mod compat;
mod disks;
mod etcd;
mod harness;
mod live;
mod manual;
mod resp;
mod security;
mod stores;
