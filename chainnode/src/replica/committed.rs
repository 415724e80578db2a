//! Access to committed records in their logged form, for backups. Every member has the same ones
//! (L1, L2).

use catena_proto::ids::Seq;
use catena_proto::record::Group;

use super::{Replica, WATCH_READ_BYTES, WatchEnd, log};

impl Replica {
    /// Returns the position after which the log retains every record.
    pub(crate) fn retained_after(&self) -> Seq {
        self.log.start()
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
        Ok(self.log.read(after, to.min(self.commit), WATCH_READ_BYTES))
    }
}

/// Returns the records of `groups` that are in (`after`, `to`].
pub(crate) fn records_between(groups: &[Group], after: Seq, to: Seq) -> Vec<Group> {
    let parts = groups.iter().filter_map(|it| log::slice(it, after, to));
    parts.collect()
}
