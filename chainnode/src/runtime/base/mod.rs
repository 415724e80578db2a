//! Building blocks without node state.

pub(crate) mod clock;
pub(crate) mod inbox;
pub(crate) mod limits;
pub(crate) mod memory;
pub(crate) mod metrics;
pub(crate) mod stats;
