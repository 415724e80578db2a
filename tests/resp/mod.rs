//! End-to-end tests of the listener for Redis clients, on clusters of real processes.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and sockets"
)]

mod blocking;
mod bounds;
mod broken_pipelines;
mod bulk;
mod collection_rows;
mod collections;
mod concurrency;
mod contention;
mod costs;
mod failures;
mod handshakes;
mod interop;
mod introspection;
mod job_sizes;
mod listener;
mod maxmemory;
mod pubsub;
mod put_backs;
mod requeues;
mod sentinel;
mod shards;
mod watch;
mod worker_outages;
mod worker_timeouts;
mod workers;
