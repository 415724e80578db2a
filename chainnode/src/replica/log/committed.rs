//! Access to committed records in their logged form, for backups. Every member has the same ones
//! (L1, L2).

use catena_proto::ids::{Epoch, Seq};
use catena_proto::record::Group;

use super::descent::Descent;
use super::window as log;
use crate::replica::{Replica, WATCH_READ_BYTES, WatchEnd};

impl Replica {
    /// Returns the position after which the log retains every record.
    pub(crate) fn retained_after(&self) -> Seq {
        self.log.start()
    }

    /// Returns true if the state has every record of the log from before `epoch`.
    pub(crate) fn has_applied_before(&self, epoch: Epoch) -> bool {
        let next = Some(self.applied().next()).filter(|next| *next <= self.log.last());
        let origin = next.and_then(|next| self.log.origins.at(next));
        origin.is_none_or(|origin| origin.epoch >= epoch)
    }

    /// Returns true if the replica is outside its chain, and its committed records belong to the
    /// chain's history: it has missed no recovery (M3), has a record from after `forced_thaw`, and
    /// is not being deleted or replaced.
    pub(crate) fn has_former_history(&self, forced_thaw: Epoch) -> bool {
        let written = self
            .log
            .origins
            .at(self.commit())
            .map(|origin| origin.epoch);
        let descent = self.meta.newest().map(|meta| meta.descent());
        let recovered = self.chain().map(|chain| Descent::Recovery(chain.recovered));
        self.role().is_none()
            && descent.is_some()
            && descent == recovered
            && written.unwrap_or_default() >= forced_thaw
            && !self.is_fenced()
            && !self.state.is_invalid()
            && self.has_complete_state()
    }

    /// Returns the first committed records in (`after`, `to`], or `None` if they are only on disk.
    ///
    /// # Errors
    /// [`WatchEnd::Compacted`].
    pub(crate) fn committed_records(
        &self,
        after: Seq,
        to: Seq,
    ) -> Result<Option<Vec<Group>>, WatchEnd> {
        let oldest = self.log.start();
        if after < oldest {
            return Err(WatchEnd::Compacted { oldest });
        }
        Ok(self
            .log
            .read(after, to.min(self.commit()), WATCH_READ_BYTES))
    }
}

/// Returns the records of `groups` that are in (`after`, `to`].
pub(crate) fn records_between(groups: &[Group], after: Seq, to: Seq) -> Vec<Group> {
    let parts = groups.iter().filter_map(|it| log::slice(it, after, to));
    parts.collect()
}
