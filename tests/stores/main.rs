//! The snapshot store on directories and buckets.
//!
//! - `contract`: what masters and nodes count on, for any kind of store;
//! - `folder`, `s3`, `azure`: the contract on a folder, on an S3 server inside this process, and on Azure's emulator
//!   (`CATENA_REQUIRE=azurite`);
//! - `cluster`: daemons that are told of a bucket, and of nothing else.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests use folders, sockets and processes"
)]

#[path = "../harness/mod.rs"]
mod harness;

mod azure;
mod cluster;
mod contract;
mod folder;
mod s3;
