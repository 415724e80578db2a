//! The read-only web console of a node or master: the files in `assets/`, and one JSON document
//! that the serving process assembles, so that a browser talks to one origin only.
//!
//! ```text
//! browser ─▶ http ─▶ cache ◀─ collector ─▶ poll ───▶ every node and master
//!                                       └▶ leader ─▶ events, rollout and explanations
//! ```
//!
//! A browser's request never causes a call of its own, and never waits for one. This crate changes
//! nothing in the cluster, and knows nodes and masters only through their status calls.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: timeouts and one background task"
)]

mod collector;
mod document;
mod http;
mod leader;
mod poll;
mod schedule;
#[cfg(test)]
mod tests;
mod top;
mod traffic;

use std::sync::Arc;

pub use axum::Router;
use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::Security;

/// The process that serves a console.
#[derive(Clone, Debug)]
pub struct ConsoleConfig {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The node or master.
    pub me: Identity,
    /// The gRPC address that the process advertises.
    pub addr: String,
    /// The gRPC addresses of the masters that the process was started with.
    pub masters: Vec<String>,
    /// The process's certificates, with which the console calls other processes.
    pub security: Security,
}

/// Starts the console's task on the current runtime, and returns the routes for the HTTP port. While
/// no browser requests the state, the task only samples the nodes for the plots.
#[inline(never)]
pub fn start(config: ConsoleConfig) -> Router {
    let cache = Arc::new(collector::Cache::default());
    let top = top::start(config.clone());
    let collector = collector::run(config, Arc::clone(&cache), schedule::SAMPLE_INTERVAL_MIN);
    catena_daemon::essential::spawn("console", collector);
    http::routes(cache, top)
}
