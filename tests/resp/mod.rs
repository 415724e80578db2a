//! End-to-end tests of the listener for Redis clients, on clusters of real processes.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and sockets"
)]

mod blocking;
mod bounds;
mod bulk;
mod collection_rows;
mod collections;
mod concurrency;
mod contention;
mod costs;
mod failures;
mod interop;
mod introspection;
mod listener;
mod lookalikes;
mod margins;
mod maxmemory;
mod pubsub;
mod sentinel;
mod shards;
mod time_limits;
mod watch;
