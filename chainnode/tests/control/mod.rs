//! Tests of real nodes against a scripted master: subscriptions, pushes, reports, and running
//! without a master, in plaintext and with TLS.
#![allow(
    clippy::disallowed_methods,
    reason = "these tests run real nodes: threads, files, sockets, time-outs"
)]

mod access;
mod links;
mod master;
mod pushes;
mod secured_links;
mod sources;
#[cfg(feature = "testing")]
mod switch;
