//! The two ends of a link, and bringing a follower up to date (rules L, M4).
//!
//! | module | purpose |
//! |---|---|
//! | `downlink`, `uplink` | the replica's handlers for messages from downstream and from upstream |
//! | `sender`, `receiver` | the state of the two ends: what was sent, and what was acknowledged |
//! | `handshake` | the comparison of two logs (L2) |
//! | `suffix` | the records that a restarted head adopts from other members (L6) |
//! | `state_transfer`, `catch_up`, `learner` | the progress of a follower that lags (M4) |
//! | `retry` | the timer that repeats messages |

pub(super) mod catch_up;
mod downlink;
mod handshake;
pub(super) mod learner;
pub(super) mod receiver;
mod retry;
pub(super) mod sender;
pub(super) mod state_transfer;
mod suffix;
mod uplink;
