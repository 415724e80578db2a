//! What a node's disk holds of one replica on a stage: its part of the log, and its state.
//!
//! The log itself is the production one ([`super::log_device`]); here is what it has
//! to hold, so that every start is checked against it. The state is a model.

use std::collections::VecDeque;

use catena_proto::ids::{DiskId, Epoch, Seq};
use catena_proto::message::StateRow;
use catena_proto::record::Record;

use super::expected_log::ExpectedLog;
use super::oracle::Durable;
use super::state::State;
use crate::replica::{Apply, Input, Persist, Recovered};

/// One replica's share of a disk.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// What was synced.
    pub(super) expected_log: ExpectedLog,
    /// What was asked for since then, in order.
    unsynced: VecDeque<Persist>,
    /// The engine.
    pub state: State,
    /// The engine as of its last flush: what a crash leaves.
    flushed: State,
    /// How much of the flushed state the replica knows of.
    reported_flushed: Seq,
    /// The state was wiped after the last flush: what a crash leaves is of no use to the replica.
    wiped: bool,
    queue: VecDeque<Apply>,
    /// All that was applied is flushed, and the replica knows.
    is_idle: bool,
    /// It is an older copy of itself, and has not been in sync since.
    pub(super) is_restored: bool,
    /// The log may have lost what it was given: the next start tells, and has to write it down.
    pub(super) may_be_corrupt: bool,
}

impl Disk {
    /// Notes what the log was asked for, and takes what is for the engine.
    pub(super) fn take(&mut self, persist: &[Persist], apply: Vec<Apply>) {
        self.unsynced.extend(persist.iter().cloned());
        self.is_idle &= apply.is_empty();
        self.queue.extend(apply);
    }

    /// Of what the log was asked for, the first `writes` are durable.
    pub(super) fn synced(&mut self, writes: usize) {
        for persist in self.unsynced.drain(..writes.min(self.unsynced.len())) {
            self.expected_log.write(&persist);
            // From here on its metadata says what the damage means.
            let meta = self.expected_log.meta.as_ref();
            self.may_be_corrupt &= meta.is_some_and(|meta| meta.synced_for.is_some());
        }
    }

    /// Nothing else of what the log was asked for made it.
    pub(super) fn lose_unsynced(&mut self) {
        self.unsynced.clear();
    }

    /// Applies everything that was handed over; `flush` makes it survive a crash.
    pub(super) fn apply(&mut self, flush: bool) -> Vec<Input> {
        if self.is_idle {
            return Vec::new();
        }
        let mut inputs = Vec::new();
        let mut applied = None;
        for apply in std::mem::take(&mut self.queue) {
            match apply {
                Apply::Groups {
                    groups,
                    merge_until,
                } => {
                    for group in groups {
                        for (seq, record) in group.decode().unwrap_or_default() {
                            self.state.record(seq, record, merge_until);
                        }
                        self.state.progress.applied = group.last;
                        self.state.progress.applied_origin = Some(group.origin);
                    }
                    applied = Some(self.state.progress.applied);
                }
                Apply::Wipe => {
                    self.state = State::default();
                    self.wiped = true;
                }
                Apply::Page {
                    rows,
                    sessions,
                    progress,
                    page_no,
                } => {
                    for StateRow {
                        key,
                        value,
                        version,
                        expires,
                    } in rows
                    {
                        self.state.set(key, Some(value), version, expires);
                    }
                    if let Some(sessions) = sessions {
                        self.state.sessions =
                            sessions.into_iter().map(|s| (s.session, s)).collect();
                    }
                    self.state.progress = *progress;
                    inputs.push(Input::PageApplied { page_no });
                }
            }
        }
        if flush {
            self.flushed = self.state.clone();
            self.is_idle = true;
            self.wiped = false;
        }
        // A copy that is not whole does not survive as anything (S2).
        let is_complete = self.flushed.progress.scan.is_none() && !self.wiped;
        let flushed = if is_complete {
            self.flushed.progress.applied
        } else {
            Seq::ZERO
        };
        if applied.is_some() || !inputs.is_empty() || flushed != self.reported_flushed {
            self.reported_flushed = flushed;
            inputs.push(Input::Applied {
                applied: self.state.progress.applied,
                flushed,
            });
        }
        inputs
    }

    /// The engine has nothing to do.
    pub(super) const fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Becomes an older copy of itself: log and state up to a position.
    pub(super) fn rollback(&mut self, to: Seq) {
        let cut = self.expected_log.end_at(to);
        self.expected_log.write(&cut);
        self.is_idle = false;
        self.state.rows.retain(|_, (_, version)| *version <= to);
        self.state.progress.applied = self.expected_log.end();
        self.state.progress.applied_origin = self.expected_log.last_origin();
        self.flushed = self.state.clone();
    }

    /// What of it is durable.
    pub(super) fn copy(&self) -> Self {
        let mut copy = self.clone();
        copy.lose_unsynced();
        copy.crash();
        copy
    }

    /// The process is gone, and what the engine had not flushed with it.
    pub(super) fn crash(&mut self) {
        self.queue.clear();
        self.wiped = false;
        self.is_idle = false;
        self.state = self.flushed.clone();
        self.reported_flushed = self.flushed.progress.applied;
    }

    /// A start has read the log (all of it is in `found`): it must hold everything that was synced, and of the rest
    /// what was asked for first.
    ///
    /// # Errors
    /// What it lacks, or holds beyond that.
    pub(super) fn started(&mut self, found: Recovered) -> Result<(), String> {
        let damage = found.damage.clone();
        let may_be_corrupt = std::mem::replace(&mut self.may_be_corrupt, damage.is_some());
        let found = ExpectedLog::of(found);
        let synced = self.expected_log.summary();
        let mut expected = std::mem::take(&mut self.expected_log);
        let mut pending = std::mem::take(&mut self.unsynced).into_iter();
        let fits = loop {
            if expected == found {
                break true;
            }
            match pending.next() {
                Some(persist) => expected.write(&persist),
                None => break false,
            }
        };
        let what = found.summary();
        self.expected_log = found;
        if fits || may_be_corrupt {
            return Ok(());
        }
        let damage = damage.map_or(String::new(), |d| format!(" ({d})"));
        Err(format!(
            "synced were {synced}; a start finds {what}{damage}"
        ))
    }

    /// The log holds records after this position.
    #[must_use]
    pub const fn start(&self) -> Seq {
        self.expected_log.start
    }

    /// How many writes wait for a sync.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// The epoch of the newest durable metadata.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.expected_log
            .meta
            .as_ref()
            .map_or(Epoch::ZERO, |m| m.chain.epoch)
    }

    /// The stint for which the durable metadata says synced (S1).
    #[must_use]
    pub fn synced_for(&self) -> Option<(DiskId, Epoch)> {
        self.expected_log.meta.as_ref()?.synced_for
    }

    /// Whether a process wrote that it is not synced for this stint, and was killed before a sync: a start will find it.
    pub(super) fn has_pending_unsync(&self, period: (DiskId, Epoch)) -> bool {
        self.unsynced.iter().any(
            |persist| matches!(persist, Persist::Meta { meta, .. } if meta.synced_for != Some(period)),
        )
    }

    /// The end of the durable log.
    #[must_use]
    pub fn durable(&self) -> Seq {
        self.expected_log.end()
    }

    /// What the log holds for sure at a position.
    #[must_use]
    pub fn durable_at(&self, seq: Seq) -> Durable {
        if seq <= self.expected_log.start {
            return Durable::Trimmed;
        }
        self.record(seq).map_or(Durable::Nothing, Durable::Record)
    }

    /// The durable record at `seq`, if the log still has it.
    #[must_use]
    pub fn record(&self, seq: Seq) -> Option<Record> {
        self.expected_log.record(seq)
    }
}
