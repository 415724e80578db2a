//! Whole clusters of real processes, as their users and operators meet them. One binary for all of it: each would link
//! the whole client and the harness again.
//!
//! `cargo test --workspace --test cluster watch::` runs one file of it.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes, look at their files, and put load beside them"
)]

#[path = "../harness/mod.rs"]
mod harness;

mod catching_up;
mod cli;
mod compaction;
mod control_loop;
mod costs;
mod council;
mod crashes;
mod damage;
mod data;
mod deletion;
mod dev;
mod duplicates;
mod held_reads;
mod hostile;
mod idle_clients;
mod inputs;
mod logging;
mod masters;
mod placement;
mod probes;
mod real_file;
mod recovery;
mod restore;
mod retention;
mod rollouts;
mod sessions;
mod startup;
mod steering;
mod strangers;
mod upgrades;
mod watch;
