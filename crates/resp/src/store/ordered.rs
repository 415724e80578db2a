//! Pipelined reads, which run concurrently and still take effect in order, without a commit.
//!
//! Concurrent reads can be served in any order. But a row that is older than a write committed
//! before the reads began was current at that beginning, so any number of such reads take effect
//! together. The first other row may follow them. The reads after it are repeated.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::failure::Failure;
use super::load::Loader;
use super::{Executor, now_us};
use crate::limits::{CONCURRENT_READS_MAX, GROUP_BYTES_MAX};
use crate::reply::Reply;
use crate::transaction::{self, Moment, Rows, Unit};

/// The number of reads that a connection starts together. It grows while they all take effect and
/// their values are small, so that little is read in vain or held in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window(usize);

impl Default for Window {
    fn default() -> Self {
        Self(4)
    }
}

impl Window {
    pub(super) const fn len(self) -> usize {
        self.0
    }

    fn adapt(&mut self, started: usize, done: usize, bytes: usize) {
        let fitting = GROUP_BYTES_MAX * started / bytes.max(1);
        let wanted = if done < started {
            2 * done
        } else {
            self.0.max(4 * done)
        };
        self.0 = wanted.min(fitting).clamp(1, CONCURRENT_READS_MAX);
    }
}

impl Executor {
    /// Returns the replies of the first of `units`, which are point reads of one shard. Returns
    /// none if the first unit needs the head, or the error handling of a transaction.
    pub(super) async fn read_in_order(&self, units: &[Unit], window: &mut Window) -> Vec<Reply> {
        let started = &units[..units.len().min(window.len())];
        let (mut replies, mut bytes) = (Vec::with_capacity(started.len()), 0);
        match self.read_twice(started, &mut replies, &mut bytes).await {
            Err(failure @ Failure::Sdk(_)) if !failure.is_specific() => {
                // The reads beyond the window fail too, or each window would wait as long.
                let failed = &units[replies.len()..];
                replies.extend(failed.iter().map(|unit| self.fail(unit, &failure)));
            }
            Err(_) => *window = Window(1),
            Ok(()) if replies.is_empty() => {}
            Ok(()) => window.adapt(started.len(), replies.len(), bytes),
        }
        replies
    }

    async fn read_twice(
        &self,
        units: &[Unit],
        replies: &mut Vec<Reply>,
        bytes: &mut usize,
    ) -> Result<(), Failure> {
        if units.iter().all(|unit| unit.first_row().is_none()) {
            reply_to(units, &Rows::default(), replies);
            return Ok(());
        }
        let client = self.store.client().await?;
        let mut first = Loader::new(self, client);
        first.load(rows_of(units)).await?;
        *bytes = first.rows.bytes();
        let ordered = count_ordered(units, |row| first.rows.moment(row) == Some(Moment::Start));
        reply_to(&units[..ordered], &first.rows, replies);
        let rest = &units[ordered..];
        if rest.is_empty() || replies.len() < ordered || *bytes > GROUP_BYTES_MAX {
            return Ok(());
        }
        // The first pass has raised the committed version. A missing key has no version, so it
        // counts as unchanged if both passes miss it.
        let mut second = Loader::new(self, client);
        Box::pin(second.load(rows_of(rest))).await?;
        let ordered = count_ordered(rest, |row| {
            second.rows.moment(row) == Some(Moment::Start)
                || [&first, &second]
                    .iter()
                    .all(|pass| pass.rows.get(row) == Some(None))
        });
        reply_to(&rest[..ordered], &second.rows, replies);
        Ok(())
    }
}

fn rows_of(units: &[Unit]) -> Vec<Bytes> {
    let rows = units.iter().filter_map(Unit::first_row).cloned();
    match units {
        [_] => rows.collect(),
        _ => rows.collect::<BTreeSet<_>>().into_iter().collect(),
    }
}

/// Returns the number of leading units whose reads can be given times in their order.
fn count_ordered(units: &[Unit], was_current: impl Fn(&[u8]) -> bool) -> usize {
    let mut changed: Option<Bytes> = None;
    let is_ordered = |unit: &&Unit| match (unit.first_row(), &changed) {
        (None, _) => true,
        (Some(row), Some(changed)) => row == changed,
        (Some(row), None) => {
            changed = Some(row.clone()).filter(|row| !was_current(row));
            true
        }
    };
    units.iter().take_while(is_ordered).count()
}

/// Adds the replies of units, up to the first that needs the head for a TTL or an expired row.
fn reply_to(units: &[Unit], rows: &Rows, replies: &mut Vec<Reply>) {
    let (now_us, mut bytes) = (now_us(), 0);
    for unit in units {
        let Some(reply) = transaction::read(unit, rows, now_us) else {
            return;
        };
        bytes += reply.weight();
        replies.push(reply);
        if bytes > GROUP_BYTES_MAX {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Call, VERSION};

    #[test]
    fn reads_after_a_changed_row_are_not_in_order() {
        // The row `n` is newer than the start of the reads.
        for (rows, ordered) in [("abc", 3), ("abn", 3), ("anb", 2), ("nnan", 2), ("na", 1)] {
            let read = |row| Unit::Call(Call::of_rows(&VERSION, [Bytes::from(vec![row])]));
            let units: Vec<_> = rows.bytes().map(read).collect();
            assert_eq!(count_ordered(&units, |row| row != b"n"), ordered, "{rows}");
        }
    }
}
