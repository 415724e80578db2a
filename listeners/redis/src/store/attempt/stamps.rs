//! The `EXEC` blocks of a group whose watched, missing keys have lost their stamps.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_client::{Seq, stamp};
use catena_proto::turn::is_stamp;
use futures::StreamExt;
use tokio::time::{Instant, timeout_at};

use super::Transaction;
use crate::limits::{CONCURRENT_READS_MAX, PATIENCE};
use crate::reply::Reply;
use crate::transaction::Unit;

impl Transaction<'_> {
    /// Gives a null reply to each block that watches a key with a stamp which has ended.
    pub(super) fn abort_watchers(&mut self, ended: &(Bytes, Option<Seq>)) {
        for unit in &mut self.units[..self.count] {
            if matches!(unit, Unit::Exec(exec) if exec.watched.contains(ended)) {
                *unit = Unit::Ready(Reply::NullArray);
            }
        }
    }

    /// Compares the group's stamps with those of the heads. A failover ends all stamps, and a failed
    /// batch names only one, so each would cost a commit. The next batch finds any that this misses.
    pub(super) async fn check_stamps(&mut self) {
        let mut stamps = BTreeSet::new();
        for unit in &self.units[..self.count] {
            if let Unit::Exec(exec) = unit {
                let watched = exec.watched.iter();
                stamps.extend(
                    watched
                        .filter(|(_, version)| version.is_some_and(is_stamp))
                        .cloned(),
                );
            }
        }
        let (client, until) = (self.client, Instant::now() + PATIENCE);
        let check = |(row, old): (Bytes, _)| async move { (stamp(client, &row).await, (row, old)) };
        let checks = futures::stream::iter(stamps).map(check);
        let mut checks = checks.buffer_unordered(CONCURRENT_READS_MAX);
        while let Ok(Some((current, watched))) = timeout_at(until, checks.next()).await {
            // A failed request does not show that the key has changed, so it aborts nothing.
            if current.is_ok_and(|current| current != watched.1) {
                self.abort_watchers(&watched);
            }
        }
    }
}
