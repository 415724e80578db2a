//! A head's uncommitted records, as the runtime sees them to share its limits among clients.

use catena_proto::ids::Seq;
use catena_proto::limits::PENDING_RECORDS_MAX;

use crate::replica::Replica;

/// The records that a head has logged and not committed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) commit: Seq,
    pub(crate) last: Seq,
    pub(crate) bytes: usize,
    /// True if the head is near a limit at which it refuses the writes of all clients.
    pub(crate) is_crowded: bool,
}

impl Backlog {
    /// Returns true if the log has a record at `seq` that is not committed.
    pub(crate) fn is_uncommitted(&self, seq: Seq) -> bool {
        self.commit < seq && seq <= self.last
    }
}

impl Replica {
    /// Returns the backlog, or `None` if this replica refuses writes whatever its load.
    pub(crate) fn backlog(&self) -> Option<Backlog> {
        if self.head_refusal().is_some() || self.floor_refusal().is_some() {
            return None;
        }
        let (commit, last, half) = (self.commit(), self.last(), self.memory.pending / 2);
        let bytes = self.log.bytes_after(commit);
        let is_crowded = bytes > half
            || self.log.exceeds(self.state.applied(), last, 3 * half)
            || last.get().saturating_sub(commit.get()) > PENDING_RECORDS_MAX as u64 / 2;
        Some(Backlog {
            commit,
            last,
            bytes,
            is_crowded,
        })
    }
}
