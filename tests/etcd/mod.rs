//! End-to-end tests of the listener for etcd clients, on clusters of real processes.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and sockets"
)]

mod access;
mod bounds;
mod clients;
mod differential;
mod locks;
mod operations;
pub(crate) mod port;
pub(crate) mod requests;
mod status;
mod users;
