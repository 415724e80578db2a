//! Pipelined reads, which run concurrently and still take effect in order, without a commit.
//!
//! Concurrent reads can be served in any order. But a row that is older than a write committed
//! before the reads began was current at that beginning, so any number of such reads take effect
//! together. The first other row may follow them. The reads after it are repeated.
//!
//! A missing row has no version, so the node's commit point takes its place. Missing a row twice
//! would prove nothing, because it may have been created and deleted in between.

use bytes::Bytes;
use catena_client::{Client, Seq, get_each};
use catena_composite::Seal;
use catena_proto::limits::batch_overhead_bytes;
use catena_shares::Charge;

use super::Executor;
use super::failure::Failure;
use super::load::{charge_rows, patiently};
use crate::eval::{
    Context, Row, Unit, {self},
};
use crate::limits::{CONCURRENT_READS_MAX, GROUP_BYTES_MAX};
use crate::reply::Reply;

/// The number of reads that a connection starts together. It grows while they all take effect and
/// their values are small, so that little is read in vain or held in memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window(usize);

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
        let keys = Vec::from_iter(keys_of(started));
        let reading = self.read_twice(started, &keys, &mut replies, &mut bytes);
        // One locked row must not fail the reads of the others.
        match patiently(keys.len() > 1, reading).await {
            // The shard is unavailable, and each of these reads would otherwise wait for its own
            // timeout.
            Err(failure @ Failure::Sdk(_)) if !failure.is_specific() => {
                let failed = &started[replies.len()..];
                replies.extend(failed.iter().map(|unit| self.fail(unit, &failure)));
            }
            // One read may be the cause. Taken one by one, only that one gets the error.
            Err(_) => *window = Window(1),
            Ok(()) if replies.is_empty() => {}
            Ok(()) => window.adapt(started.len(), replies.len(), bytes),
        }
        if keys.len() < started.len() {
            self.record_repeats(&started[..replies.len()]);
        }
        replies
    }

    /// Counts the reads that have shared the get of the one before them.
    fn record_repeats(&self, units: &[Unit]) {
        let rows = Vec::from_iter(units.iter().filter_map(Unit::first_row));
        for same in rows.chunk_by(PartialEq::eq) {
            let load = &self.resources.load;
            load.record_shared(same[0], false, same.len() - 1);
        }
    }

    async fn read_twice(
        &self,
        units: &[Unit],
        keys: &[&Bytes],
        replies: &mut Vec<Reply>,
        bytes: &mut usize,
    ) -> Result<(), Failure> {
        let reply_to = |units: &[Unit], reads: &[Read], replies: &mut Vec<Reply>| {
            reply_to(units, reads, replies, self.store.seal(), &|| self.context())
        };
        if keys.is_empty() {
            reply_to(units, &[], replies);
            return Ok(());
        }
        let client = self.store.client().await?;
        let first = self.read_pass(client, keys).await?;
        *bytes = first.bytes;
        let ordered = count_ordered(&first.reads);
        let is_complete = reply_to(units, &first.reads[..ordered], replies);
        if ordered == keys.len() || !is_complete || *bytes > GROUP_BYTES_MAX {
            return Ok(());
        }
        // The first pass has raised the committed version.
        let second = Box::pin(self.read_pass(client, &keys[ordered..])).await?;
        let ordered = count_ordered(&second.reads);
        reply_to(&units[replies.len()..], &second.reads[..ordered], replies);
        Ok(())
    }

    /// Reads rows of one shard concurrently, within the memory budget.
    async fn read_pass(&self, client: &Client, keys: &[&Bytes]) -> Result<Pass, Failure> {
        // A single read has no others to be ordered with.
        let location = (keys.len() > 1)
            .then(|| self.store.locate(keys[0]))
            .flatten();
        // This version must be taken before the reads begin, or it would prove nothing about that
        // time.
        let start = location.map(|at| (at.shard, self.store.committed(at)));
        let mut pass = Pass {
            reads: vec![Read::default(); keys.len()],
            bytes: 0,
            charge: self.charge(),
        };
        let mut newest = Seq::ZERO;
        let reading = get_each(client, keys, |index, found| {
            let (key, read) = (keys[index], &mut pass.reads[index]);
            pass.bytes += key.len();
            if let Some((shard, committed)) = start
                && let Some((found_in, since)) = found.unchanged_since
                // The route may have changed, and the positions of two shards cannot be compared.
                && found_in == shard
            {
                read.was_current = since <= committed;
                newest = newest.max(since);
            }
            if let Some(value) = found.value {
                pass.bytes += value.value.len();
                read.row = Some(self.store.row_of(key, value, None));
            }
            charge_rows(
                &mut pass.charge,
                pass.bytes,
                batch_overhead_bytes(keys.len()),
            )
        });
        reading.await?;
        self.meter.add(pass.bytes);
        if let Some(at) = location {
            self.store.note_committed(at, newest);
        }
        Ok(pass)
    }
}

/// The results of concurrent reads, in the order of their keys.
struct Pass {
    reads: Vec<Read>,
    /// The size of the keys and values.
    bytes: usize,
    charge: Charge,
}

#[derive(Clone, Default)]
struct Read {
    row: Option<Row>,
    /// True if the row is known to have been current when the pass began.
    was_current: bool,
}

/// Returns the rows to read. Consecutive units with the same row share one read.
fn keys_of(units: &[Unit]) -> impl Iterator<Item = &Bytes> {
    let mut last = None;
    let rows = units.iter().filter_map(Unit::first_row);
    rows.filter(move |row| last.replace(*row) != Some(*row))
}

/// Returns the number of leading reads that can be given times in their order.
fn count_ordered(reads: &[Read]) -> usize {
    let changed = reads.iter().position(|read| !read.was_current);
    // The first newer row can take effect after the others. A row behind it may have been read
    // earlier, and have changed since.
    changed.map_or(reads.len(), |index| index + 1)
}

/// Adds the replies of the units that `reads` cover, which are in the order of [`keys_of`]. Returns
/// false if it stops sooner: at the size limit, or at a unit that needs a transaction.
fn reply_to(
    units: &[Unit],
    reads: &[Read],
    replies: &mut Vec<Reply>,
    seal: Seal,
    context: &dyn Fn() -> Context,
) -> bool {
    let mut bytes = 0;
    let (mut reads, mut last_key, mut row) = (reads.iter(), None, None);
    for unit in units {
        if let Some(key) = unit.first_row()
            && last_key.replace(key) != Some(key)
        {
            let Some(read) = reads.next() else {
                break;
            };
            row = read.row.as_ref();
        }
        let Some(reply) = eval::read(unit, row, seal, context) else {
            return false;
        };
        bytes += reply.weight();
        replies.push(reply);
        if bytes > GROUP_BYTES_MAX {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{Call, VERSION};
    use crate::eval::Expiry;

    #[test]
    fn reads_after_a_changed_row_are_not_in_order() {
        // The row `n` is newer than the start of the reads, and `-` reads no row.
        for (rows, ordered) in [
            ("abc", "abc"),
            ("abn", "abn"),
            ("anb", "an"),
            ("nnan", "nn"),
            ("na", "n"),
            ("-aa-ab-n-n-a", "-aa-ab-n-n-"),
        ] {
            let unit = |row| match row {
                b'-' => Unit::Ready(Reply::Integer(row.into())),
                _ => Unit::Call(Call::of_rows(&VERSION, [Bytes::from(vec![row])])),
            };
            let read = |key: &Bytes| Read {
                row: Some(Row {
                    value: Bytes::new(),
                    version: Seq::new(key[0].into()),
                    expiry: Expiry::Never,
                }),
                was_current: key != "n",
            };
            let units = Vec::from_iter(rows.bytes().map(unit));
            let (reads, mut replies) = (Vec::from_iter(keys_of(&units).map(read)), Vec::new());
            let count = count_ordered(&reads);
            assert!(reply_to(
                &units,
                &reads[..count],
                &mut replies,
                Seal::default(),
                &Context::default
            ));
            let expected = ordered.bytes().map(|row| Reply::Integer(row.into()));
            assert_eq!(replies, Vec::from_iter(expected), "{rows}");
        }
    }
}
