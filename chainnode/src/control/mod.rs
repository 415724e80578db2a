//! The node's side of the control plane, as pure state machines.
//!
//! These modules decide which configs, settings and peer processes a node accepts, and whether
//! it is ready. They do no I/O and read no clock: the runtime and the simulation both drive them.

pub mod acceptor;
pub mod crash_loop;
pub(crate) mod peer_identity;
pub(crate) mod readiness;
pub mod restore_fence;
