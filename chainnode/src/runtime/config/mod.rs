//! Cluster configs and settings.

pub(crate) mod failpoints;
pub(crate) mod fault_switch;
pub(crate) mod settings;
pub(crate) mod store;
