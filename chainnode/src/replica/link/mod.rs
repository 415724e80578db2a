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
mod learner;
pub(super) mod receiver;
mod retry;
pub(super) mod sender;
pub(super) mod state_transfer;
mod suffix;
mod uplink;

use catena_proto::ids::{LinkId, NodeId, Seq};

use self::catch_up::CatchUp;
use self::learner::Learner;
use self::receiver::UpLink;
use self::sender::DownLinks;
use super::log::pins::LogPins;

/// A replica's links to its upstream peer and to its followers, and the progress on them.
#[derive(Clone, Debug, Default)]
pub(super) struct Links {
    up: Option<UpLink>,
    learner: Learner,
    catch_up: CatchUp,
    down: DownLinks,
    log_pins: LogPins,
}

impl Links {
    pub(super) const fn up(&self) -> Option<&UpLink> {
        self.up.as_ref()
    }

    pub(super) const fn down(&self) -> &DownLinks {
        &self.down
    }

    pub(super) const fn catch_up(&self) -> &CatchUp {
        &self.catch_up
    }

    /// Returns true if the masters want this node to follow as a learner.
    pub(super) const fn is_learner(&self) -> bool {
        self.learner.is_wanted()
    }

    /// Returns the position after which a follower still needs the log.
    pub(super) fn oldest_pin(&self) -> Option<Seq> {
        self.log_pins.oldest()
    }

    /// Drops the link to the upstream peer, without a message.
    pub(super) fn drop_up(&mut self) {
        self.up = None;
    }

    /// Drops all links, without a message.
    pub(super) fn drop_all(&mut self) {
        self.up = None;
        self.down.clear();
    }

    /// Drops all links and seeks no new source, because the shard has ended.
    pub(super) fn stop(&mut self) {
        self.drop_all();
        self.learner.set_wanted(false);
    }

    /// Forgets what the replica has received, because it has deleted that.
    pub(super) fn forget_progress(&mut self) {
        self.catch_up = CatchUp::default();
    }

    /// Drops a link that the peer closed. A successor then gets a new `Hello`; a learner sends a
    /// new `Follow`.
    pub(super) fn on_unlink(&mut self, from: NodeId, link: LinkId) {
        self.down.close(from, link);
        self.up.take_if(|up| up.is(from, link));
    }
}
