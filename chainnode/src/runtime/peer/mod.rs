//! Links between nodes.

pub(crate) mod duplicates;
pub(crate) mod inbound;
pub(crate) mod liveness;
pub(crate) mod outbound;
pub(crate) mod queue;
pub(crate) mod rtt;
pub(crate) mod state_transfer;
pub(crate) mod tcp;
