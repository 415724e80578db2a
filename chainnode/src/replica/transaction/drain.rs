//! The transactions of the two shards of a merge (rule J2). The right shard hands over no open
//! record, so it must have none at its seal.

use catena_proto::config::KeyRange;
use catena_proto::time::Mono;

use crate::replica::{Outputs, Replica};

impl Replica {
    /// Logs the forgets that would wait for the next tick. Returns true if no record is open.
    pub(in crate::replica) fn drain_transactions(&mut self, now: Mono, out: &mut Outputs) -> bool {
        let mut batch = self.begin_records(now);
        self.forget_resolved(&mut batch);
        self.finish_records(now, batch, out);
        !self.has_open_transactions()
    }

    /// Returns true if a prepare or a decision has no committed record that closes it.
    fn has_open_transactions(&self) -> bool {
        !self.transactions.table.is_empty()
    }

    /// Returns true if an open record concerns keys from `start` on. Only a split leaves those.
    pub(in crate::replica) fn has_transactions_from(&self, start: &bytes::Bytes) -> bool {
        let table = &self.transactions.table;
        let keys = KeyRange {
            start: start.clone(),
            end: None,
        };
        let mut locks = (table.prepares()).filter_map(|seq| Some(&table.prepare_at(seq)?.locks));
        let mut homes = (table.decisions()).filter_map(|id| Some(&table.decision(id)?.1.home));
        homes.any(|home| keys.contains(home))
            || locks.any(|locks| {
                locks.keys.last().is_some_and(|(key, _)| keys.contains(key))
                    || locks.ranges.iter().any(|it| it.overlap(&keys).is_some())
            })
    }
}
