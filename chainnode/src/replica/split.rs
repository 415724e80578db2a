//! The parent's part of a split: the split record (rule P3), the fork (P4), and giving up keys
//! without one (P5). The child's part is in `inherit`.
//!
//! A node stores the rows of all its replicas in one key space, so at most one of them may write a
//! key. A replica's *data range* says which keys are its own. It starts as the range of the first
//! config, and only its end moves, downward.

use std::collections::VecDeque;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::ids::{Epoch, LogTime, Seq};
use catena_proto::message::Body;
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::inherit::Fork;
use super::meta::PastFork;
use super::{Apply, Event, MetaNo, Mutant, Outputs, Replica};

/// Flushed forks that the metadata keeps, so that a lost state can be rebuilt from the log.
const FORKS_KEPT_MAX: usize = 16;

/// A request that concerns other replicas of the same node. The driver must handle it before it
/// gives any replica another input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Handover {
    /// A head needs the config of the chain whose range starts at this key, as
    /// [`Input::Child`](super::Input::Child). The request is repeated until it has one.
    FindChild(Bytes),
    /// A split record is committed. Pass this to the child, which may have to be started first: as
    /// [`Input::Inherit`](super::Input::Inherit), or at startup by
    /// [`Recovered::inherit`](super::Recovered::inherit).
    Fork(Box<Fork>),
    /// The replica must replace the rows from this key on. Send
    /// [`Input::Cede`](super::Input::Cede) to each replica that [covers](Replica::covers) the key,
    /// or [`Input::Uncovered`](super::Input::Uncovered) to this one if there is none.
    Claim(Bytes),
    /// Like [`Handover::Claim`], but no replica is asked to cede.
    Probe(Bytes),
}

/// The splits of a replica's shard that it has not finished.
#[derive(Clone, Debug, Default)]
pub(super) struct Splits {
    /// The split records in the log that are not committed, oldest first.
    logged: VecDeque<Logged>,
    /// The keys that the replica has given up and that its engine writes may still touch.
    released: Vec<Released>,
}

/// A split record.
#[derive(Clone, Debug)]
struct Logged {
    group: Group,
    child: ChainConfig,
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
fn is_before(key: &[u8], end: Option<&Bytes>) -> bool {
    end.is_none_or(|end| key < &end[..])
}

impl Splits {
    /// Notes a group that is appended to the log.
    #[inline]
    pub(super) fn push(&mut self, group: &Group) {
        if let Some(child) = group.split() {
            let group = group.clone();
            self.logged.push_back(Logged { group, child });
        }
    }

    /// Forgets the split records after `after`.
    pub(super) fn truncate(&mut self, after: Seq) {
        self.logged.retain(|logged| logged.group.last <= after);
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
        self.meta.as_ref().map(|meta| KeyRange {
            start: meta.chain.range.start.clone(),
            end: meta.data_end.clone(),
        })
    }

    /// Returns true if this replica may still write rows from `start` on, where another shard
    /// begins (P5).
    #[must_use]
    pub fn covers(&self, start: &[u8]) -> bool {
        let Some(meta) = &self.meta else {
            return false;
        };
        let released = self.splits.released.iter().map(|it| &it.end);
        let mut ends = released.chain([&meta.data_end]);
        &meta.chain.range.start[..] < start && ends.any(|end| is_before(start, end.as_ref()))
    }

    /// Runs the next steps of any split.
    #[inline]
    pub(super) fn advance_splits(&mut self, out: &mut Outputs) {
        if let Some(key) = self.pending_split_key() {
            out.handovers.push(Handover::FindChild(key.clone()));
        }
        let commit = match self.has_mutant(Mutant::ForkBeforeCommit) {
            true => self.log.durable(),
            false => self.commit,
        };
        while let Some(logged) = self.splits.logged.pop_front_if(|l| l.group.last <= commit) {
            self.on_split_committed(logged, out);
        }
        if !self.splits.released.is_empty() {
            self.advance_released(out);
        }
    }

    /// P3: returns the end of the config's range, if this head's log still covers keys beyond it.
    #[inline]
    fn pending_split_key(&self) -> Option<&Bytes> {
        let key = self.chain.as_ref()?.range.end.as_ref()?;
        let is_pending = self.is_head()
            && is_before(key, self.meta.as_ref()?.data_end.as_ref())
            && self
                .splits
                .logged
                .iter()
                .all(|l| l.child.range.start > *key)
            && self.write_refusal().is_none();
        is_pending.then_some(key)
    }

    /// P3: appends the split record for `child`.
    pub(super) fn on_child(&mut self, now: Mono, child: &ChainConfig, out: &mut Outputs) {
        if self.pending_split_key() != Some(&child.range.start) {
            return;
        }
        let at = self.clock.tick(now);
        let mut batch = self.batch(at);
        self.splits.push(batch.split(child));
        self.finish(batch, out);
    }

    fn on_split_committed(&mut self, logged: Logged, out: &mut Outputs) {
        let key = logged.child.range.start.clone();
        let Some(meta) = self.meta.as_ref() else {
            return;
        };
        if !is_before(&key, meta.data_end.as_ref()) {
            return;
        }
        if self.transfer_needed || self.state.scan.is_some() {
            return self.cede(&key, out);
        }
        let fork = PastFork {
            at: logged.group.last,
            data_end: meta.data_end.clone(),
        };
        let (log_start, flushed) = (self.log.start(), self.flushed);
        self.change_meta(out, |meta| {
            meta.data_end = Some(key);
            let is_full = meta.forks.len() >= FORKS_KEPT_MAX;
            let dropped_to = if is_full { flushed } else { log_start };
            meta.forks.retain(|fork| fork.at > dropped_to);
            meta.forks.push(fork.clone());
        });
        self.fork(fork.data_end, logged, out);
    }

    /// P4: starts the child at the split record, with the keys up to `end`.
    fn fork(&mut self, end: Option<Bytes>, logged: Logged, out: &mut Outputs) {
        let at = logged.group.last;
        let (mut sessions, mut overlay) = (self.sessions.clone(), self.overlay.clone());
        sessions.truncate(at);
        overlay.truncate(at);
        let mut sessions = sessions.into_states();
        if self.has_mutant(Mutant::SplitLosesSessions) {
            sessions.iter_mut().for_each(|state| state.slots.clear());
        }
        let record = logged.group.views().next();
        out.handovers.push(Handover::Fork(Box::new(Fork {
            child: logged.child.clone(),
            data_end: end.clone(),
            at,
            origin: logged.group.origin,
            log_time: record.map_or(LogTime::ZERO, |record| record.header.at),
            descends: self.meta.as_ref().map_or(Epoch::ZERO, |meta| meta.descends),
            sessions,
            overlay,
            applied: self.applied(),
        })));
        let child = logged.child.shard;
        out.events.push(Event::Split { child, at });
        self.splits.released.push(Released {
            end,
            at,
            meta: self.meta_no,
            stage: Stage::Forked(logged),
        });
    }

    /// P4: at startup, repeats the forks that the engine has lost. The metadata proves that their
    /// records are committed.
    pub(super) fn repeat_forks(&mut self, out: &mut Outputs) {
        let forks = self.meta.as_ref().map(|meta| meta.forks.clone());
        let mut kept = Vec::new();
        for fork in forks.unwrap_or_default() {
            if self.log.start() < fork.at && fork.at <= self.state.applied {
                kept.push(fork);
                continue;
            }
            let logged = &mut self.splits.logged;
            let Some(no) = logged.iter().position(|l| l.group.last == fork.at) else {
                continue;
            };
            let logged = logged.remove(no).expect("the position was just found");
            self.commit = self.commit.max(fork.at);
            kept.push(fork.clone());
            // The write precedes the child's, as in the first fork.
            self.repeat_meta(out);
            self.fork(fork.data_end, logged, out);
        }
        let has_log = self.log.last() > Seq::ZERO;
        let (period, applied) = (
            self.newest_period(),
            self.state.applied.max(self.log.start()),
        );
        self.change_meta(out, |meta| {
            // A record that the log has lost leaves the child without its data.
            let is_lost = |fork: &PastFork| fork.at > applied && !kept.contains(fork);
            if meta.forks.iter().any(is_lost) {
                meta.ceded_for = period;
            }
            meta.forks = kept;
            if has_log {
                meta.inherited = Seq::ZERO;
            }
        });
    }

    fn repeat_meta(&mut self, out: &mut Outputs) {
        if let Some(meta) = self.meta.clone() {
            self.persist_meta(meta, out);
        }
    }

    fn is_durable(&self, meta: MetaNo) -> bool {
        self.meta_in_flight.front().is_none_or(|(no, _)| *no > meta)
    }

    fn advance_released(&mut self, out: &mut Outputs) {
        for mut released in std::mem::take(&mut self.splits.released) {
            let (at, is_durable) = (released.at, self.is_durable(released.meta));
            match released.stage {
                Stage::Ceded if is_durable && self.applied() >= at => continue,
                Stage::Applying if self.flushed >= at => continue,
                Stage::Forked(logged) if is_durable => {
                    self.repeat_meta(out);
                    (released.meta, released.stage) = (self.meta_no, Stage::Confirming(logged));
                }
                _ => {}
            }
            self.splits.released.push(released);
        }
    }

    /// Sends the engine the records up to each fork, and the split once it may have it. Returns
    /// false if later records must wait for that.
    #[inline]
    pub(super) fn apply_forks(&mut self, out: &mut Outputs) -> bool {
        while let Some((no, released, logged)) = self.splits.unapplied() {
            let is_ready =
                matches!(released.stage, Stage::Confirming(_)) && self.is_durable(released.meta);
            let (end, Logged { group, child }) = (released.end.clone(), logged.clone());
            self.apply_up_to(group.last.prev(), end.clone(), out);
            if !is_ready || self.applying.next() != group.last {
                return false;
            }
            self.applying = group.last;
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
        released.all(|it| !matches!(it.stage, Stage::Ceded) || self.is_durable(it.meta))
    }

    /// P5: handles another replica's claim. A member or learner keeps its keys, because it will
    /// reach the split record, which saves that replica a state transfer.
    pub(super) fn on_cede(&mut self, start: &Bytes, is_forced: bool, out: &mut Outputs) {
        let Some(chain) = self.newest_config() else {
            return;
        };
        let will_fork = self.learn || chain.member(self.id.node, self.id.disk).is_some();
        // Intact metadata with the wider range proves that there was no fork.
        let may_have_forked = is_forced && !self.is_synced_for_any_period();
        if may_have_forked || !(will_fork || chain.range.contains(start)) {
            return self.cede(start, out);
        }
        // The config may be outdated. A peer with a newer one sends it in response (C3).
        for member in chain.members.iter().filter(|m| m.node != self.id.node) {
            let reply_wanted = false;
            self.send(member.node, Body::Announce { reply_wanted }, out);
        }
    }

    fn is_synced_for_any_period(&self) -> bool {
        self.meta.as_ref().is_some_and(|m| m.synced_for.is_some())
    }

    /// P5: gives up the keys from `start` on. Later records no longer change their rows.
    fn cede(&mut self, start: &Bytes, out: &mut Outputs) {
        let Some(end) = self.meta.as_ref().map(|meta| meta.data_end.clone()) else {
            return;
        };
        if !is_before(start, end.as_ref()) {
            return;
        }
        let period = self.newest_period();
        self.change_meta(out, |meta| {
            (meta.data_end, meta.ceded_for) = (Some(start.clone()), period);
        });
        self.splits.released.push(Released {
            end,
            at: self.applying,
            meta: self.meta_no,
            stage: Stage::Ceded,
        });
        // An unfinished state transfer starts again, which wipes the rows that were given up.
        self.transfer_needed |= self.state.scan.is_some();
        out.events.push(Event::Ceded);
    }

    /// Returns the start of the membership period in the newest config; zero for a non-member.
    fn newest_period(&self) -> Epoch {
        let chain = self.newest_config();
        let member = chain.and_then(|chain| chain.member(self.id.node, self.id.disk));
        member.map_or(Epoch::ZERO, |member| member.joined_epoch)
    }

    /// P5: returns true if this member has ceded keys. It goes on serving the rest, but must not
    /// count as synced at the masters: they could remove every member that can still fork.
    pub(super) fn has_ceded_as_member(&self) -> bool {
        let both = self.meta.as_ref().zip(self.membership());
        both.is_some_and(|(meta, member)| meta.ceded_for == member.joined_epoch)
    }

    /// P5: gives up the keys beyond the config's range.
    pub(super) fn cede_to_config(&mut self, out: &mut Outputs) {
        if let Some(end) = self.newest_config().and_then(|c| c.range.end.clone()) {
            self.cede(&end, out);
        }
    }

    /// P5: returns true if the replica may replace its log and its rows now. Otherwise it begins
    /// what that needs: no child may depend on its log, and no other replica may write its rows.
    pub(super) fn prepare_wipe(&mut self, out: &mut Outputs) -> bool {
        self.cede_to_config(out);
        if let Some(chain) = self.newest_config().filter(|_| self.is_covered) {
            let start = chain.range.start.clone();
            // M3: the parent may have the last copy of the rows, and forks if it is recovered too.
            let is_recovery = self.awaits_fork() && self.chosen_in(chain).is_some();
            out.handovers.push(match is_recovery {
                true => Handover::Probe(start),
                false => Handover::Claim(start),
            });
        }
        (!self.is_covered && self.splits.released.is_empty())
            || self.has_mutant(Mutant::WipeWithoutCede)
    }
}
