//! End-to-end tests of TLS, authentication and authorization, on clusters of real processes.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and sockets"
)]

mod certificates;
pub(crate) mod client;
mod cluster;
mod console;
mod errors;
mod grants;
mod impostor;
mod local_pipe;
mod readiness;
mod resp;
mod resp_channels;
mod resp_rates;
mod revocation;
mod roles;
mod routes;
mod sdk_rotation;
mod tools;
mod top;
mod transactions;
mod unauthenticated;
mod user_limits;
