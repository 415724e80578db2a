//! The facts about a replica from which a node finds the records before its log (`crate::history`).

use catena_proto::ids::Seq;
use catena_proto::time::Mono;

use crate::history::{Interest, LogEnd, RecordId};
use crate::replica::Replica;

impl Replica {
    fn record_id(&self, seq: Seq) -> Option<RecordId> {
        let origin = self.log.origins.at(seq)?;
        Some(RecordId { seq, origin })
    }

    /// Returns false if the log starts at the shard's split record, or at a trim, which the byte
    /// limit of the retention has caused.
    pub(crate) const fn may_have_history(&self) -> bool {
        self.log.may_have_history
    }

    /// Returns the committed record after which the log starts, if older ones may be retained.
    pub(crate) fn history_base(&self) -> Option<RecordId> {
        let base = self.record_id(self.log.start());
        base.filter(|base| base.seq > Seq::ZERO && self.may_have_history())
    }

    /// Returns the replica's interest in history. A replica that is joining only finds out who has
    /// it, so that a source which fails afterward is known and waited for.
    pub(crate) fn history_interest(&self) -> Option<Interest> {
        if self.ownership().is_taken_over() || self.is_synced() {
            Some(Interest::Keeper)
        } else {
            (self.role().is_some() || self.links.is_learner()).then_some(Interest::Reader)
        }
    }

    /// Returns the end of the committed log, if the replica is up to date or merged.
    pub(crate) fn log_end(&self, now: Mono) -> Option<LogEnd> {
        let (seq, merged_into) = if self.ownership().is_taken_over() {
            (self.last(), Some(self.seal()?.plan.left()))
        } else {
            // The range must be that at the commit point.
            let is_settled = !self.withholds_records()
                && !self.is_paused_by_merge()
                && self.is_past_split_records();
            self.read_view().admit(now).ok().filter(|()| is_settled)?;
            (self.commit(), None)
        };
        Some(LogEnd {
            record: self.record_id(seq)?,
            recovered: self.last_chain()?.recovered,
            end_key: self.data_range()?.end,
            merged_into,
        })
    }

    /// Returns the bytes received for catching up since the process started.
    pub(crate) fn received_bytes(&self) -> u64 {
        let copied = self.links.catch_up().copied();
        copied.state_bytes + copied.log_bytes
    }
}
