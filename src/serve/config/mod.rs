//! Startup configuration of nodes and masters.
//!
//! A flag overrides a `CATENA_*` variable, which overrides the `--config` file. Anything that is
//! not configured here is a cluster *setting*: the masters version it, and it needs no restart.

pub(super) mod backup;
pub(super) mod etcd;
pub(super) mod master;
pub(super) mod node;
pub(super) mod process;
mod security;
