//! Replays the logs of all shards from a bookmark up to a time. No I/O.
//!
//! A record waits until the positions that it names are included (T13), and a merge record until the
//! right shard has reached its seal. Both have happened earlier, so the replay follows an order in
//! which the primary could have run, and may stop anywhere.

use std::collections::BTreeMap;

use catena_proto::config::ClusterConfig;
use catena_proto::ids::{Epoch, LogTime, Seq, ShardId};
use catena_proto::merge::MergeRecord;
use catena_proto::record::{Group, RecordView};
use catena_proto::transaction::{LogPosition, TransactionRecord};

use super::bookmark::{Bookmark, Cursor};
use crate::catalog::{Catalog, log_time_before};
use crate::is_forgotten;
use crate::read::ends::Thaws;
use crate::read::fetch::LogSegment;
use crate::read::ledger::decode;
use crate::read::merge::{self, Change};
use crate::standby::Cut;
use crate::store::BackupError;

/// The part of one shard's log that has been downloaded.
pub(super) struct Log<'a> {
    /// The segments, each with true if it is from before the clock was set back.
    pub(super) segments: Vec<(&'a LogSegment, bool)>,
    /// The shard's checkpoint entries.
    pub(super) catalog: &'a Catalog,
}

/// The inputs of a replay.
pub(super) struct Replay<'a> {
    pub(super) logs: BTreeMap<ShardId, Log<'a>>,
    /// The primary's newest config.
    pub(super) config: &'a ClusterConfig,
    /// The first key of each shard that the backup mentions, also of past and future ones.
    pub(super) starts: BTreeMap<ShardId, &'a [u8]>,
    pub(super) target_ms: u64,
}

/// The result of a replay so far.
struct State {
    cursors: BTreeMap<u64, Cursor>,
    changes: Vec<Change>,
    /// For each shard whose log time has advanced, the milliseconds by which it has.
    passed_ms: BTreeMap<u64, u64>,
    /// The [`Bookmark::elapsed_ms`] before the replay.
    elapsed_ms: i64,
}

/// The reason why a shard's replay has stopped.
#[derive(Clone, Copy)]
enum Stop {
    /// No record is left that could have been acknowledged before this time.
    Done(u64),
    /// The next record is of this time, and needs another shard's.
    Waits(u64),
}

impl Replay<'_> {
    /// Returns the cut from `from` to the target, or as far as transactions allow.
    pub(super) fn run(&self, from: &Bookmark) -> Result<Cut, BackupError> {
        let mut state = State {
            cursors: from.cursors.clone(),
            changes: Vec::new(),
            passed_ms: BTreeMap::new(),
            elapsed_ms: from.elapsed_ms.cast_signed(),
        };
        let mut at_ms = self.target_ms;
        let mut pending = Vec::from_iter(state.cursors.keys().copied());
        loop {
            let (mut has_moved, mut waits_ms, mut waiting) = (false, u64::MAX, Vec::new());
            for shard in pending {
                let before = state.position(shard);
                match self.advance(&mut state, shard, &mut waiting)? {
                    Stop::Done(until_ms) => at_ms = at_ms.min(until_ms),
                    Stop::Waits(record_ms) => {
                        waits_ms = waits_ms.min(record_ms.saturating_sub(1));
                        waiting.push(shard);
                    }
                }
                has_moved |= state.position(shard) != before;
            }
            if !has_moved {
                at_ms = at_ms.min(waits_ms);
                break;
            }
            pending = waiting;
        }
        let elapsed_ms = self.elapsed_ms(&mut state);
        let bookmark = Bookmark {
            cursors: state.cursors,
            // After a clock was set back, the new time replaces the old one.
            at_ms: at_ms.max(from.at_ms.min(self.target_ms)),
            target_ms: self.target_ms,
            elapsed_ms,
            ..from.clone()
        };
        bookmark.cut_with(state.changes)
    }

    /// Replays as much of one shard's log as is possible now. Adds the shards that it creates to
    /// `born`.
    fn advance(
        &self,
        state: &mut State,
        shard: u64,
        born: &mut Vec<u64>,
    ) -> Result<Stop, BackupError> {
        let log = self.logs.get(&ShardId::new(shard));
        let (Some(log), Some(start)) = (log, state.position(shard)) else {
            return Ok(Stop::Done(u64::MAX));
        };
        let replayed = |(segment, _): &(&LogSegment, bool)| segment.name.last <= start;
        for (segment, is_set_back) in &log.segments[log.segments.partition_point(replayed)..] {
            let groups = &segment.groups;
            for group in &groups[groups.partition_point(|group| group.last <= start)..] {
                for record in group.views() {
                    if state.position(shard) >= Some(record.seq) {
                        continue;
                    }
                    // A timestamp from a head whose clock is ahead must not hold the log back.
                    let stamped_ms = record.wall_ms().map(|at_ms| at_ms.min(segment.read_ms));
                    let record_ms = stamped_ms.unwrap_or(segment.read_ms);
                    let is_later = record_ms > self.target_ms && !is_set_back;
                    if group.is_skip() {
                        // It changes nothing, and may stand for a long idle time.
                        let to_ms = is_later.then_some(self.target_ms);
                        let log_time = log_time_before(record.header.at, record_ms, to_ms);
                        state.pass(shard, record.seq, log_time, record_ms.min(self.target_ms));
                    } else if is_later {
                        let undated = segment.pending_until_ms;
                        return Ok(Stop::Done(stamped_ms.map_or(undated, |_| u64::MAX)));
                    } else if !self.apply(state, shard, group, (&record, record_ms), born)? {
                        return Ok(Stop::Waits(record_ms));
                    }
                }
            }
        }
        Ok(Stop::Done(u64::MAX))
    }

    /// Applies the next record of a shard, which is in `group`. Returns false if it must wait.
    fn apply(
        &self,
        state: &mut State,
        shard: u64,
        group: &Group,
        (record, record_ms): (&RecordView<'_>, u64),
        born: &mut Vec<u64>,
    ) -> Result<bool, BackupError> {
        let invalid = |why| BackupError::NotCovered(format!("the log of shard {shard}: {why}"));
        let transaction = decode(record).map_err(invalid)?;
        let mut named = transaction.iter().flat_map(TransactionRecord::named);
        let merge = group.merge();
        let is_sealed =
            |merge: &MergeRecord| state.position(merge.seal.shard.get()) == Some(merge.seal.seq);
        if !named.all(|position| self.includes(state, position))
            || !merge.as_ref().is_none_or(is_sealed)
        {
            return Ok(false);
        }
        state.pass(shard, record.seq, record.header.at, record_ms);
        let Some(cursor) = state.cursors.get_mut(&shard) else {
            return Ok(true);
        };
        let keys = cursor.keys();
        let own = record.effects().filter(|effect| keys.contains(&effect.key));
        let changes = own.map(|effect| merge::shared_change(record.seq, effect));
        state.changes.extend(changes);
        if let Some(payload) = record.transaction() {
            match payload.closes {
                Some(opened) => cursor.open.remove(&opened.get()),
                None => cursor.open.insert(record.seq.get(), payload.bytes.to_vec()),
            };
        }
        if let Some(child) = group.split() {
            let (id, cursor) = (child.shard.get(), cursor.split_off(&child.range.start));
            state.cursors.insert(id, cursor);
            let passed_ms = state.passed_ms.get(&shard).copied();
            state.passed_ms.extend(passed_ms.map(|ms| (id, ms)));
            born.push(id);
        } else if let Some(merge) = merge {
            (cursor.end, cursor.log_time) = (merge.range.end.clone(), merge.log_time.get());
            state.cursors.remove(&merge.seal.shard.get());
            let moved = state.changes.iter_mut();
            for change in moved.filter(|change| merge.range.contains(&change.key)) {
                let after = |at| merge.deadline_after(&change.key, LogTime::new(at)).get();
                change.expires = change.expires.map(after);
            }
        }
        Ok(true)
    }

    /// Returns true if the record at `position` is replayed, or the primary itself has lost it.
    fn includes(&self, state: &State, position: LogPosition) -> bool {
        if let Some(cursor) = state.cursors.get(&position.shard.get()) {
            let (before, newest) = (self.config.forced_thaw, self.config.forced_thaw);
            let recovered = Thaws { before, newest }.history_of(position);
            return (recovered, position.seq) <= self.reached(position.shard, cursor);
        }
        // The shard has ended, or is not split off yet. A key's positions rise across both, so the
        // shard that has its first key now shows which.
        let Some(start) = self.starts.get(&position.shard) else {
            return is_forgotten(self.config)(position.shard);
        };
        let mut cursors = state.cursors.values();
        cursors.any(|cursor| cursor.keys().contains(start) && position.seq <= cursor.position())
    }

    /// Returns the position of `cursor`, or the end of the idle records that follow it.
    fn reached(&self, shard: ShardId, cursor: &Cursor) -> (Epoch, Seq) {
        let entries = self.logs.get(&shard).into_iter();
        let entries = entries.flat_map(|log| &log.catalog.checkpoints);
        let passed = entries.filter(|entry| {
            entry.recovered == cursor.recovered && entry.position <= cursor.position
        });
        let ends = passed.map(|entry| entry.reached());
        (cursor.recovered(), ends.fold(cursor.position(), Seq::max))
    }

    /// Returns the time by which the primary's TTLs have run down since the load.
    ///
    /// Each shard's log time gives a lower bound, and the highest one counts. The wall clock would
    /// also count the primary's outages and its own jumps, and so let keys expire early.
    fn elapsed_ms(&self, state: &mut State) -> u64 {
        for (shard, log) in &self.logs {
            if let Some(cursor) = state.cursors.get(&shard.get()) {
                let (recovered, position) = (cursor.recovered(), cursor.position());
                for idle in log.catalog.idle_spans(recovered, position) {
                    let at_ms = idle.wall_ms.min(self.target_ms);
                    let log_time =
                        log_time_before(LogTime::new(idle.log_time), idle.wall_ms, Some(at_ms));
                    state.pass(shard.get(), position, log_time, at_ms);
                }
            }
        }
        let (mut elapsed_ms, mut newest_ms) = (state.elapsed_ms, 0);
        for (shard, passed_ms) in &state.passed_ms {
            if let Some(cursor) = state.cursors.get_mut(shard)
                && let Some(own_ms) = &mut cursor.elapsed_ms
            {
                *own_ms = state
                    .elapsed_ms
                    .max(own_ms.saturating_add_unsigned(*passed_ms));
                (elapsed_ms, newest_ms) = (elapsed_ms.max(*own_ms), newest_ms.max(cursor.dated_ms));
            }
        }
        // The TTLs of this step start from the result. An idle shard must not add later any time that
        // had passed before them.
        for cursor in state.cursors.values_mut() {
            let idle_ms = newest_ms.saturating_sub(cursor.dated_ms);
            let own_ms_max = elapsed_ms.saturating_sub_unsigned(idle_ms);
            cursor.elapsed_ms = cursor.elapsed_ms.map(|own_ms| own_ms.min(own_ms_max));
        }
        elapsed_ms.cast_unsigned()
    }
}

impl State {
    fn position(&self, shard: u64) -> Option<Seq> {
        self.cursors.get(&shard).map(Cursor::position)
    }

    /// Moves a shard to `position`, at which its log time had reached `log_time` by the Unix time
    /// `at_ms`.
    fn pass(&mut self, shard: u64, position: Seq, log_time: LogTime, at_ms: u64) {
        let Some(cursor) = self.cursors.get_mut(&shard) else {
            return;
        };
        cursor.position = position.get();
        if log_time.get() <= cursor.log_time {
            return;
        }
        let passed_ms = log_time.get() - std::mem::replace(&mut cursor.log_time, log_time.get());
        cursor.dated_ms = at_ms;
        let sum_ms = self.passed_ms.entry(shard).or_default();
        if cursor.elapsed_ms.is_some() {
            *sum_ms += passed_ms;
        } else {
            // Any part of the time may have passed before the load.
            cursor.elapsed_ms = Some(self.elapsed_ms);
        }
    }
}
