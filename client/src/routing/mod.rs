//! Request routing: cluster discovery, the cached topology, route refresh and load balancing.
//!
//! The rules for accepting a route are in [`crate::plan::routes`]. This module adds connections and
//! background tasks to them; it does not decide whether a request is retried.

pub(crate) mod balancer;
pub(crate) mod discovery;
mod late;
pub(crate) mod refresh;
pub(crate) mod topology;
