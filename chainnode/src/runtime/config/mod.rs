//! Accepting and persisting cluster configs and settings, whatever their source. The subscription
//! that delivers them is in `control`.

pub(crate) mod failpoints;
pub(crate) mod fault_switch;
pub(crate) mod settings;
pub(crate) mod store;
