//! End-to-end tests on clusters of real processes. They share one test binary to save link time.
//!
//! `cargo test --workspace --test cluster watch::` runs one module.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes, read their files, and generate load"
)]

#[path = "../harness/mod.rs"]
mod harness;

mod access_cli;
mod admin_cli;
mod blocked_reads;
mod bootstrap;
mod catch_up;
mod certificates;
mod cli;
mod cli_data;
mod compaction;
mod console;
mod control_loop;
mod corruption;
mod costs;
mod crashes;
mod data;
mod deletion;
mod deployment;
mod dev;
mod duplicates;
mod gateway;
mod healing;
mod identity;
mod idle_clients;
mod inputs;
mod locks;
mod logging;
mod malformed_input;
mod master_membership;
mod masters;
mod metrics;
mod package;
mod permissions;
mod placement;
mod probes;
mod real_file;
mod recovery;
mod restore;
mod restored_rows;
mod retention;
mod rollouts;
mod scale;
mod scaling;
mod secure_dev;
mod service_manager;
mod sessions;
mod shard_load;
mod slow_link;
mod snapshot_store;
mod split_cli;
mod splits;
mod startup;
mod stock_grpc;
mod unread_responses;
mod upgrades;
mod watch;
