//! The snapshot store and the backup store on every supported backend.
//!
//! - `contract`: the checks that every backend must pass;
//! - `directory`, `s3`, `azure`: the contract on a local directory, an in-process S3 server, and
//!   Azure's emulator (`CATENA_REQUIRE=azurite`);
//! - `cluster`: daemons that use a bucket;
//! - `drill`: continuous backup and restore, on a directory and on S3;
//! - `holes`: drains, lost objects, the backup's age and its requests;
//! - `bad_day`: a store that fails, and a machine without temporary files;
//! - `quotas`: restores and imports of prefixes that are over their quotas;
//! - `collections`: restores, exports and imports of Redis collections;
//! - `standby`: a cluster that follows a backup, and its promotion;
//! - `undo`: finding and undoing a mistake in a running cluster.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests use directories, sockets and processes"
)]

mod azure;
mod backups;
mod bad_day;
mod cluster;
mod collections;
mod contract;
mod directory;
mod drill;
mod holes;
mod quotas;
mod s3;
mod standby;
mod undo;
