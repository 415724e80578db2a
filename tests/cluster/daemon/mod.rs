//! A daemon as a process: its start, identity, files, logs, probes and limits.

mod duplicates;
mod identity;
mod idle_clients;
mod logging;
mod malformed_input;
mod may_stop;
pub(crate) mod permissions;
mod probes;
mod readiness;
mod service_manager;
mod startup;
mod stateful_set;
mod unread_responses;
