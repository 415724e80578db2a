//! A follower's decision whether to keep backing a leader or candidate that waits for its disk.
//!
//! The duration of a write does not distinguish a slow disk from a hung one, and an election helps
//! only if other masters have better disks. So a follower compares: it gives up on a master once
//! that has waited far longer than a write of the follower's own took in the same period.

use std::time::Duration;

use catena_proto::time::Mono;

use super::local::Local;
use crate::raft::timing::Timing;
use crate::raft::types::Vote;

/// The last message from the leader or candidate that this master backs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backing {
    /// The sender's vote for itself.
    pub(super) vote: Vote,
    pub(super) received_at: Mono,
    /// The time for which the sender had waited for its disk.
    pub(super) disk_wait: Duration,
}

/// The assessment of the backed master's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackedDisk {
    /// The disk is not much slower than this master's.
    Acceptable,
    /// The disk is slow, and this master has no write to compare it with yet.
    Suspect,
    /// The disk is much slower than this master's, or hung.
    Stalled,
}

impl Backing {
    pub(super) fn disk(&self, local: &Local, timing: Timing) -> BackedDisk {
        if self.disk_wait < local.write_patience(timing) {
            return BackedDisk::Acceptable;
        }
        let is_comparable = local.last_write.as_ref().is_some_and(|write| {
            // True if it started after the backed master's write did.
            self.received_at.since(write.start) <= self.disk_wait
        });
        // If this master's own write hangs too, the disks may share a fault, and an election would
        // gain nothing.
        if is_comparable && !local.is_writing() {
            BackedDisk::Stalled
        } else {
            BackedDisk::Suspect
        }
    }

    /// Returns true while this master supports no other candidate.
    pub(super) fn holds(&self, local: &Local, timing: Timing) -> bool {
        local.now.since(self.received_at) <= timing.election_timeout()
            && self.disk(local, timing) != BackedDisk::Stalled
    }
}
