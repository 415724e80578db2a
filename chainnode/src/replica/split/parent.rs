//! The parent's part of a split: the split record (rule P3), the fork (P4), and giving up keys
//! without one (P5). The child's part is in `child`.
//!
//! A node stores the rows of all its replicas in one key space, so at most one of them may write a
//! key. A replica's *data range* says which keys are its own. It starts as the range of the first
//! config, and only its end moves, downward. Only a wipe (P9) or a merge (J5) lets it grow.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::ids::{Epoch, LogTime, Seq};
use catena_proto::message::Body;
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::child::Fork;
use super::past_forks;
use crate::replica::log::descent::Descent;
use crate::replica::{Apply, Event, MergeRequest, MetaNo, Mutant, Outputs, Replica};

/// A request that concerns other replicas of the same node. The driver must handle it before it
/// gives any replica another input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Handover {
    /// A head needs the config of the chain whose range starts at this key, as
    /// [`Input::Child`](crate::replica::Input::Child). The request is repeated until it has one.
    FindChild(Bytes),
    /// A split record is committed. Pass this to the child, which may have to be started first: as
    /// [`Input::Inherit`](crate::replica::Input::Inherit), or at startup by
    /// [`Recovered::inherit`](crate::replica::Recovered::inherit).
    Fork(Box<Fork>),
    /// The replica must replace the rows from this key on. Send
    /// [`Input::Cede`](crate::replica::Input::Cede) to each replica that [covers](Replica::covers) the key,
    /// or [`Input::Uncovered`](crate::replica::Input::Uncovered) to this one if there is none.
    Claim(Bytes),
    /// Like [`Handover::Claim`], but no replica is asked to cede.
    Probe(Bytes),
    /// A recovery has chosen this replica, which has no data. Pass its config as
    /// [`Input::Salvage`](crate::replica::Input::Salvage) to each replica that covers its first key, and
    /// continue as for [`Handover::Probe`].
    Salvage(Box<ChainConfig>),
    /// The replica has accepted its first config, or one with another range. Send
    /// [`Input::Orphan`](crate::replica::Input::Orphan) to each replica that is superseded now.
    NewRange,
    /// A request to the other replica of a merge.
    #[doc(hidden)]
    Merge(Box<MergeRequest>),
}

/// The splits of a replica's shard that it has not finished.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Splits {
    /// The split records in the log that are not committed, oldest first.
    logged: VecDeque<Logged>,
    /// The keys that the replica has given up and that its engine writes may still touch.
    released: Vec<Released>,
    /// The keys that the replay before a repeated fork must not write.
    pub(in crate::replica) foreign: Vec<KeyRange>,
    /// The position up to which the replica commits its log by itself, once it is durable (P8).
    pub(in crate::replica) salvaged_to: Option<Seq>,
}

/// A split record.
#[derive(Clone, Debug)]
pub(in crate::replica) struct Logged {
    pub(in crate::replica) group: Group,
    pub(in crate::replica) child: ChainConfig,
}

/// One lowering of the data range.
#[derive(Clone, Debug)]
struct Released {
    /// The end of the data range before.
    end: Option<Bytes>,
    /// The last record that may write the released keys.
    at: Seq,
    /// The metadata write that must be durable before the next stage.
    meta: MetaNo,
    stage: Stage,
}

#[derive(Clone, Debug)]
enum Stage {
    /// The keys were ceded, without a fork.
    Ceded,
    /// The child has been started.
    Forked(Logged),
    /// A second metadata write follows the child's first writes in the log. The engine may learn of
    /// the child only when those are durable: a start that found its state but not its log would
    /// have to treat the log as lost.
    Confirming(Logged),
    /// The engine has been told to split.
    Applying,
}

/// Returns true if `key` lies before `end`, the exclusive end of a range.
pub(in crate::replica) fn is_before(key: &[u8], end: Option<&Bytes>) -> bool {
    end.is_none_or(|end| key < &end[..])
}

/// Returns true if an effect on `key` in [`Apply::Groups`] with these bounds is applied.
#[inline]
pub(crate) fn is_own_key(key: &[u8], data_end: Option<&Bytes>, foreign: &[KeyRange]) -> bool {
    is_before(key, data_end) && !foreign.iter().any(|range| range.contains(key))
}

/// Returns true if a range that ends at `end` has keys beyond one that ends at `other`.
pub(in crate::replica) fn is_wider(end: &Option<Bytes>, other: &Option<Bytes>) -> bool {
    other
        .as_ref()
        .is_some_and(|key| is_before(key, end.as_ref()))
}

impl Splits {
    /// Notes a group that is appended to the log.
    #[inline]
    pub(in crate::replica) fn push(&mut self, group: &Group) {
        if let Some(child) = group.split() {
            let group = group.clone();
            self.logged.push_back(Logged { group, child });
        }
    }

    /// Forgets the split records after `after`.
    pub(in crate::replica) fn truncate(&mut self, after: Seq) {
        self.logged.retain(|logged| logged.group.last <= after);
    }

    /// Removes and returns the split records at these positions.
    pub(in crate::replica) fn take_logged(&mut self, at: RangeInclusive<Seq>) -> Vec<Logged> {
        let from = self.logged.partition_point(|l| l.group.last < *at.start());
        let to = self.logged.partition_point(|l| l.group.last <= *at.end());
        self.logged.drain(from..to.max(from)).collect()
    }

    /// Returns true if an uncommitted split record takes `key` away.
    pub(in crate::replica) fn has_logged_up_to(&self, key: &Bytes) -> bool {
        self.logged.iter().any(|l| l.child.range.start <= *key)
    }

    /// Returns the position of the first uncommitted split record after `seq`.
    pub(in crate::replica) fn first_logged_after(&self, seq: Seq) -> Option<Seq> {
        let mut positions = self.logged.iter().map(|logged| logged.group.last);
        positions.find(|at| *at > seq)
    }

    /// Returns the position of the first uncommitted split record whose key is in `range`.
    pub(in crate::replica) fn first_logged_in(&self, range: &KeyRange) -> Option<Seq> {
        let mut logged = self.logged.iter();
        let first = logged.find(|l| range.contains(&l.child.range.start));
        first.map(|l| l.group.last)
    }

    pub(in crate::replica) fn is_foreign(&self, key: &[u8]) -> bool {
        self.foreign.iter().any(|range| range.contains(key))
    }

    /// Returns the oldest fork that the engine has not been told about.
    fn unapplied(&self) -> Option<(usize, &Released, &Logged)> {
        let mut released = self.released.iter().enumerate();
        released.find_map(|(no, released)| match &released.stage {
            Stage::Forked(logged) | Stage::Confirming(logged) => Some((no, released, logged)),
            Stage::Ceded | Stage::Applying => None,
        })
    }
}

impl Replica {
    /// Returns the keys whose changes the log has up to the commit point, and from there on. It is
    /// wider than the config's range while a split is in progress.
    #[must_use]
    pub fn data_range(&self) -> Option<KeyRange> {
        self.meta.newest().map(|meta| KeyRange {
            start: meta.chain.range.start.clone(),
            end: meta.data_end.clone(),
        })
    }

    /// Returns true if this replica may still write rows from `start` on, where another shard
    /// begins (P5).
    #[must_use]
    pub fn covers(&self, start: &[u8]) -> bool {
        let Some(meta) = self.meta.newest().filter(|_| !self.is_void()) else {
            return false;
        };
        let released = self.splits.released.iter().map(|it| &it.end);
        let mut ends = released.chain([&meta.data_end]);
        &meta.chain.range.start[..] < start && ends.any(|end| is_before(start, end.as_ref()))
    }

    /// Returns true if the replica has no rows, and none that a start would write.
    pub(in crate::replica) fn is_empty_placeholder(&self) -> bool {
        let descent = self.meta.newest().map(|meta| meta.descent());
        matches!(descent, Some(Descent::AwaitsFork | Descent::Deleted))
            && self.splits.released.is_empty()
    }

    /// Returns true if the engine has all splits that the replica is a part of.
    pub(in crate::replica) fn is_past_splits(&self) -> bool {
        self.splits.logged.is_empty() && !self.has_unlogged_split() && !self.ancestry.is_forking()
    }

    /// Runs the next steps of any split.
    #[inline]
    pub(in crate::replica) fn advance_splits(&mut self, out: &mut Outputs) {
        if let Some(key) = self.pending_split_key() {
            out.handovers.push(Handover::FindChild(key.clone()));
        }
        let is_salvaged = self.splits.salvaged_to.is_some() && self.commit_salvaged();
        let commit = match self.has_mutant(Mutant::ForkBeforeCommit) {
            true => self.log.durable(),
            false => self.commit(),
        };
        while let Some(logged) = self.splits.logged.pop_front_if(|l| l.group.last <= commit) {
            self.on_split_committed(logged, is_salvaged, out);
        }
        if !self.splits.released.is_empty() {
            self.advance_released(out);
        }
    }

    /// P3: returns the end of the config's range, if this head's log still covers keys beyond it.
    #[inline]
    fn pending_split_key(&self) -> Option<&Bytes> {
        let key = self.chain()?.range.end.as_ref()?;
        let is_pending =
            self.is_head() && self.has_unlogged_split() && self.write_refusal().is_none();
        is_pending.then_some(key)
    }

    /// Returns true if the config has given up keys that the end of the log still covers.
    #[inline]
    pub(in crate::replica) fn has_unlogged_split(&self) -> bool {
        let key = self.chain().and_then(|chain| chain.range.end.as_ref());
        key.zip(self.meta.newest()).is_some_and(|(key, meta)| {
            is_before(key, meta.data_end.as_ref()) && !self.splits.has_logged_up_to(key)
        })
    }

    /// P3: appends the split record for `child`.
    pub(in crate::replica) fn on_child(
        &mut self,
        now: Mono,
        child: &ChainConfig,
        out: &mut Outputs,
    ) {
        if self.pending_split_key() == Some(&child.range.start) {
            self.append_split(now, child, out);
        }
    }

    pub(in crate::replica) fn append_split(
        &mut self,
        now: Mono,
        child: &ChainConfig,
        out: &mut Outputs,
    ) {
        let at = self.clock.tick(now);
        let mut batch = self.batch(at);
        self.splits
            .push(batch.change_range(|builder| builder.split(child, at)));
        self.finish(batch, out);
    }

    fn on_split_committed(&mut self, logged: Logged, is_salvaged: bool, out: &mut Outputs) {
        let key = logged.child.range.start.clone();
        let Some(meta) = self.meta.newest() else {
            return;
        };
        if !is_before(&key, meta.data_end.as_ref()) {
            return;
        }
        // J5: the child may be the right replica of that merge, which still needs its log.
        let cannot_fork = self.state.is_partial() || self.has_unflushed_merge();
        if (self.state.is_invalid() && !is_salvaged) || cannot_fork {
            return self.cede(&key, out);
        }
        let end = meta.data_end.clone();
        let (log_start, flushed, level) =
            (self.log.start(), self.positions.flushed(), self.level());
        self.change_meta(out, |meta| {
            meta.data_end = Some(key);
            let record = (logged.group.last, &logged.child);
            past_forks::push(&mut meta.forks, record, end.clone(), level);
            past_forks::prune(&mut meta.forks, log_start, flushed);
        });
        self.fork(end, logged, out);
    }

    /// P4: starts the child at the split record, with the keys up to `end`.
    pub(in crate::replica) fn fork(
        &mut self,
        end: Option<Bytes>,
        logged: Logged,
        out: &mut Outputs,
    ) {
        let at = logged.group.last;
        let keys = KeyRange {
            start: logged.child.range.start.clone(),
            end: end.clone(),
        };
        let (mut sessions, overlay) = (self.sessions.clone(), self.overlay.part(&keys, at));
        sessions.truncate(at);
        let mut sessions = sessions.into_states();
        if self.has_mutant(Mutant::SplitLosesSessions) {
            sessions.iter_mut().for_each(|state| state.slots.clear());
        }
        let mut transactions = self.transactions.table.open_at(at);
        if self.has_mutant(Mutant::SplitLosesLocks) {
            transactions.clear();
        }
        let record = logged.group.views().next();
        out.handovers.push(Handover::Fork(Box::new(Fork {
            child: logged.child.clone(),
            data_end: end.clone(),
            at,
            origin: logged.group.origin,
            log_time: record.map_or(LogTime::ZERO, |record| record.header.at),
            descent: self.descent(),
            sessions,
            transactions,
            overlay,
            applied: self.applied(),
        })));
        let child = logged.child.shard;
        out.events.push(Event::Split { child, at });
        self.splits.released.push(Released {
            end,
            at,
            meta: self.meta.last_no(),
            stage: Stage::Forked(logged),
        });
    }

    pub(in crate::replica) fn repeat_meta(&mut self, out: &mut Outputs) {
        if let Some(meta) = self.meta.newest().cloned() {
            self.persist_meta(meta, out);
        }
    }

    fn advance_released(&mut self, out: &mut Outputs) {
        // One write confirms all forks that are ready for it.
        let mut confirmation = None;
        for mut released in std::mem::take(&mut self.splits.released) {
            let (at, is_durable) = (released.at, self.meta.is_durable(released.meta));
            match released.stage {
                Stage::Ceded if is_durable && self.applied() >= at => continue,
                Stage::Applying if self.positions.flushed() >= at => continue,
                Stage::Forked(logged) if is_durable => {
                    released.meta = *confirmation.get_or_insert_with(|| {
                        self.repeat_meta(out);
                        self.meta.last_no()
                    });
                    released.stage = Stage::Confirming(logged);
                }
                _ => {}
            }
            self.splits.released.push(released);
        }
        if self.splits.released.is_empty() {
            self.splits.foreign = Vec::new();
        }
    }

    /// Sends the engine the records up to each fork, and the split once it may have it. Returns
    /// false if later records must wait for that.
    #[inline]
    pub(in crate::replica) fn apply_forks(&mut self, out: &mut Outputs) -> bool {
        while let Some((no, released, logged)) = self.splits.unapplied() {
            let is_ready = matches!(released.stage, Stage::Confirming(_))
                && self.meta.is_durable(released.meta);
            let (end, Logged { group, child }) = (released.end.clone(), logged.clone());
            self.apply_up_to(group.last.prev(), end.clone(), out);
            if !is_ready || self.positions.applying().next() != group.last {
                return false;
            }
            self.positions.on_sent(group.last);
            self.splits.released[no].stage = Stage::Applying;
            let start = child.range.start;
            out.apply.push(Apply::Split {
                record: group,
                child: child.shard,
                range: Box::new(KeyRange { start, end }),
            });
        }
        // A start that finds the wider data range would fork a child that lacks dropped effects.
        let mut released = self.splits.released.iter();
        released.all(|keys| !matches!(keys.stage, Stage::Ceded) || self.meta.is_durable(keys.meta))
    }

    /// P5: handles another replica's claim. A member or learner keeps its keys, because it will
    /// reach the split record, which saves that replica a state transfer.
    pub(in crate::replica) fn on_cede(
        &mut self,
        start: &Bytes,
        is_forced: bool,
        out: &mut Outputs,
    ) {
        let is_salvaging = self.splits.salvaged_to.is_some();
        let Some(chain) = self.newest_config().filter(|_| !is_salvaging) else {
            return;
        };
        let will_fork =
            self.learner.is_wanted() || chain.member(self.id.node, self.id.disk).is_some();
        // Intact metadata with the wider range proves that there was no fork.
        let may_have_forked = is_forced && !self.is_synced_for_any_period();
        if may_have_forked || self.is_orphan() || !(will_fork || chain.range.contains(start)) {
            return self.cede(start, out);
        }
        // The config may be outdated. A peer with a newer one sends it in response (C3).
        for member in chain.members.iter().filter(|m| m.node != self.id.node) {
            let reply_wanted = false;
            self.send(member.node, Body::Announce { reply_wanted }, out);
        }
    }

    fn is_synced_for_any_period(&self) -> bool {
        self.meta.newest().is_some_and(|m| m.synced_for.is_some())
    }

    /// P5: gives up the keys from `start` on. Later records no longer change their rows.
    pub(in crate::replica) fn cede(&mut self, start: &Bytes, out: &mut Outputs) {
        let Some(end) = self.meta.newest().map(|meta| meta.data_end.clone()) else {
            return;
        };
        if !is_before(start, end.as_ref()) {
            return;
        }
        // M3: the chain's history starts with the data of the member that a recovery chooses, so
        // no other member could fork, and the masters could never remove this one.
        let chosen = self.newest_config().and_then(|chain| self.chosen_in(chain));
        let chosen = chosen.filter(|_| !self.has_mutant(Mutant::ChosenMemberUnsynced));
        let period = chosen.map_or(self.newest_period(), |_| Epoch::ZERO);
        self.change_meta(out, |meta| {
            (meta.data_end, meta.ceded_for) = (Some(start.clone()), period);
        });
        self.splits.released.push(Released {
            end,
            at: self.positions.applying(),
            meta: self.meta.last_no(),
            stage: Stage::Ceded,
        });
        // An unfinished state transfer starts again, which wipes the rows that were given up.
        if self.state.is_partial() {
            self.state.invalidate();
        }
        out.events.push(Event::Ceded);
    }

    /// Returns the start of the membership period in the newest config; zero for a non-member.
    pub(in crate::replica) fn newest_period(&self) -> Epoch {
        let chain = self.newest_config();
        let member = chain.and_then(|chain| chain.member(self.id.node, self.id.disk));
        member.map_or(Epoch::ZERO, |member| member.joined_epoch)
    }

    /// P5: returns true if this member has ceded keys. It goes on serving the rest, but must not
    /// count as synced at the masters: they could remove every member that can still fork.
    pub(crate) fn has_ceded_as_member(&self) -> bool {
        let both = self.meta.newest().zip(self.membership());
        both.is_some_and(|(meta, member)| meta.ceded_for == member.joined_epoch)
    }

    /// Returns true if no split record can still commit for keys outside the data range. A replica
    /// that has ceded them, or started without them, has not seen that record; only the head then
    /// knows that it is not missing.
    pub(in crate::replica) fn is_past_split_records(&self) -> bool {
        let has_forked = self.meta.newest().is_some_and(|m| !m.forks.is_empty());
        let is_solo = self.chain().is_some_and(|chain| chain.members.len() == 1);
        if self.has_ceded_as_member() && !is_solo {
            return false;
        }
        has_forked || (self.is_head() && self.splits.logged.is_empty())
    }

    /// P5: gives up the keys beyond the config's range.
    pub(in crate::replica) fn cede_to_config(&mut self, out: &mut Outputs) {
        if let Some(end) = self.newest_config().and_then(|c| c.range.end.clone()) {
            self.cede(&end, out);
        }
    }

    /// P5: returns true if the replica may replace its log and its rows now. Otherwise it begins
    /// what that needs: no child may depend on its log, and no other replica may write its rows.
    pub(in crate::replica) fn prepare_wipe(&mut self, out: &mut Outputs) -> bool {
        if self.splits.salvaged_to.is_some() || self.has_unflushed_merge() {
            return false;
        }
        self.cede_to_config(out);
        if let Some(chain) = self.newest_config().filter(|_| self.ancestry.is_covered()) {
            // P8: the parent may have the last copy of the rows.
            let is_recovery = self.awaits_fork() && self.chosen_in(chain).is_some();
            out.handovers.push(if is_recovery {
                Handover::Salvage(Box::new(chain.clone()))
            } else {
                Handover::Claim(chain.range.start.clone())
            });
        }
        (!self.ancestry.is_covered() && self.splits.released.is_empty())
            || self.has_mutant(Mutant::WipeWithoutCede)
    }
}
