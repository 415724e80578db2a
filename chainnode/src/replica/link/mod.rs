//! The two ends of a link, and bringing a follower up to date (rules L, M4).

pub(super) mod catch_up;
pub(super) mod downlink;
pub(super) mod learner;
mod retry;
pub(super) mod state_transfer;
pub(super) mod uplink;
