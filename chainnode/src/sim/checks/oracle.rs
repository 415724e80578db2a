//! The oracle: checks the protocol's safety rules at every step of a simulation.
//!
//! It observes all replicas and clients at once, which no single replica can, and records the one
//! committed history that the chain may have.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::access::SessionOwner;
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::ids::{Epoch, NodeId, Origin, Seq, SessionId};
use catena_proto::op::{Outcome, RequestId};
use catena_proto::record::{Effect, Group, NewValue, Record};
use catena_proto::standby::ClusterMode;
use catena_proto::time::Mono;
use catena_proto::transaction::TransactionRecord;

use super::merges::Sealed;
use crate::replica::Replica;

/// A violated rule and the evidence.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {what}")]
pub struct Violation {
    /// The rule's number or name.
    pub rule: &'static str,
    /// A description of the observed behavior that breaks the rule.
    pub what: String,
}

/// The durable content of a log at one position.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a short-lived result")]
pub enum Durable {
    /// The record was applied, flushed and trimmed.
    Trimmed,
    /// The log holds this record.
    Record(Record),
    /// The log has no durable record there yet.
    Nothing,
}

#[derive(Clone, Debug)]
pub(in crate::sim) struct Committed {
    pub(in crate::sim) record: Record,
    pub(in crate::sim) origin: Origin,
    /// For a merge record: the rows that it takes over, and those whose deadlines it may move.
    taken: Vec<Effect>,
    /// The first node that applied the record; `epoch` is its epoch at that time.
    by: NodeId,
    epoch: Epoch,
}

impl Committed {
    /// Iterates over the changes that the record makes to the shard's state.
    pub(in crate::sim) fn effects(&self) -> impl Iterator<Item = &Effect> {
        self.record.effects.iter().chain(&self.taken)
    }
}

/// The position that a record closes, and its meaning for a transaction.
pub(in crate::sim) type Payload = (Option<Seq>, TransactionRecord);

/// Checks the safety rules for one shard's replicas and clients.
#[derive(Clone, Debug, Default)]
pub struct Oracle {
    /// The mode of the shard's replicas.
    pub(in crate::sim) mode: ClusterMode,
    /// True if the shard has ever been in a standby, whose rows may be replaced (V4).
    pub(super) was_standby: bool,
    /// The committed record at each position.
    pub(in crate::sim) committed: BTreeMap<Seq, Committed>,
    /// The committed records that the checks across shards have not seen yet.
    pub(in crate::sim) new_records: Vec<(Seq, Option<Payload>)>,
    /// The value and version of each key after each record that changed it.
    values: BTreeMap<(Bytes, Seq), Option<(Bytes, Seq)>>,
    /// The position at which each request was executed, to check exactly-once.
    executed: BTreeMap<RequestId, Seq>,
    /// The position of the newest change of each key that a client has seen.
    pub(in crate::sim) acknowledged: BTreeMap<Bytes, Seq>,
    /// The time at which each write was acknowledged.
    pub(in crate::sim) acknowledged_at: BTreeMap<Seq, Mono>,
    /// The time of the latest step.
    pub(in crate::sim) now: Mono,
    /// The newest epoch in which each node has acted.
    epochs: BTreeMap<NodeId, Epoch>,
    /// The time at which each node entered each epoch.
    epoch_started_at: BTreeMap<NodeId, BTreeMap<Epoch, Mono>>,
    /// The pairs of an epoch and a node that was in sync in that epoch, for checking rule M5.
    pub(in crate::sim) in_sync: BTreeSet<(Epoch, NodeId)>,
    /// The owner of each session whose opening was acknowledged, for checking rule E2.
    pub(in crate::sim) owners: BTreeMap<SessionId, SessionOwner>,
    /// The committed split records, each with the first config of its child.
    pub(in crate::sim) splits: Vec<(Seq, ChainConfig)>,
    /// The end of the shard's keys after each committed split record and merge record.
    pub(in crate::sim) ends: BTreeMap<Seq, Option<Bytes>>,
    /// The positions of the committed merge records.
    pub(in crate::sim) merged_at: BTreeSet<Seq>,
    pub(in crate::sim) seals: Vec<Sealed>,
    /// The position up to which the history is that of the shard's parent.
    inherited: Seq,
    /// The keys whose effects the inherited records still have.
    inherited_keys: Option<KeyRange>,
    /// The epoch of the latest recovery with loss. Only the records from then on are checked.
    pub(in crate::sim) restarted_in: Epoch,
    /// The position of the newest committed record from before that recovery.
    pub(in crate::sim) restarted_at: Seq,
    violations: Vec<Violation>,
    seen: BTreeSet<&'static str>,
}

fn payload_at(groups: &[Group], seq: Seq) -> Option<Payload> {
    let group = groups.iter().find(|group| group.last >= seq)?;
    let payload = group.views().find(|view| view.seq == seq)?.transaction()?;
    let record = TransactionRecord::decode(Bytes::copy_from_slice(payload.bytes));
    Some((payload.closes, record.ok()?))
}

impl Oracle {
    /// Returns the first violation, if any.
    #[must_use]
    pub fn violation(&self) -> Option<&Violation> {
        self.violations.first()
    }

    /// Records a violation that a check outside the oracle has found.
    pub fn report_violation(&mut self, rule: &'static str, what: String) {
        self.add_violation(rule, what);
    }

    /// Records that a node acts in `epoch` at `now`.
    pub fn on_epoch_active(&mut self, node: NodeId, epoch: Epoch, now: Mono) {
        self.now = now;
        self.epoch_started_at
            .entry(node)
            .or_default()
            .entry(epoch)
            .or_insert(now);
    }

    /// Returns the time at which a node first acted in an epoch after `epoch`, if it has.
    #[must_use]
    pub fn left_epoch_at(&self, node: NodeId, epoch: Epoch) -> Option<Mono> {
        let epoch_started_at = self.epoch_started_at.get(&node)?.range(epoch.next()..);
        epoch_started_at.map(|(_, at)| *at).min()
    }

    fn add_violation(&mut self, rule: &'static str, what: String) {
        // Keep only the first violation of each rule; later ones are consequences.
        if self.seen.insert(rule) {
            self.violations.push(Violation { rule, what });
        }
    }

    /// Checks records that a node applies, and therefore considers committed.
    pub fn on_apply(&mut self, node: NodeId, epoch: Epoch, groups: &[Group]) {
        let (old, groups) =
            groups.split_at(groups.partition_point(|group| group.origin.epoch < self.restarted_in));
        if let Some(group) = old.last() {
            self.restarted_at = self.restarted_at.max(group.last);
        }
        for group in groups {
            if let Some(child) = group.split() {
                self.on_split(group.last, child);
            }
            self.check_unsealed(group.last, group.origin.epoch);
        }
        let records = groups.iter().flat_map(|group| {
            let records = group.decode().unwrap_or_default().into_iter();
            records.map(move |(seq, record)| (seq, record, group.origin))
        });
        for (seq, record, origin) in records {
            match self.committed.get(&seq) {
                Some(known) if known.record == record => continue,
                Some(Committed {
                    record: known, by, ..
                }) => {
                    let what = format!(
                        "seq {seq} is {:?} on node {by} and {:?} on node {node}",
                        known.effects, record.effects
                    );
                    self.add_violation("one committed record per seq (L1, L2)", what);
                    continue;
                }
                None => {}
            }
            if let Some(id) = record.request
                && let Some(before) = self.executed.insert(id, seq)
                && before != seq
            {
                let what = format!("request {id:?} was executed at seq {before} and at seq {seq}");
                self.add_violation("exactly once", what);
            }
            self.check_halves(seq, &record);
            self.on_expirations(seq, &record);
            self.note_values(seq, &record);
            self.new_records.push((seq, payload_at(groups, seq)));
            let (by, taken) = (node, Vec::new());
            self.committed.insert(
                seq,
                Committed {
                    record,
                    origin,
                    taken,
                    by,
                    epoch,
                },
            );
        }
    }

    /// Starts a new history with these rows of `range`, at a recovery with loss in `epoch` (M3).
    pub(in crate::sim) fn restart(
        &mut self,
        epoch: Epoch,
        range: &KeyRange,
        rows: BTreeMap<Bytes, (Bytes, Seq)>,
    ) {
        let values = rows
            .into_iter()
            .map(|(key, row)| ((key, Seq::ZERO), Some(row)));
        self.inherit(Self {
            values: values.collect(),
            restarted_in: epoch,
            ..Self::default()
        });
        self.acknowledged.retain(|key, _| !range.contains(key));
    }

    /// Returns true if `replica` is in the history that the oracle follows.
    pub(in crate::sim) fn follows(&self, replica: &Replica) -> bool {
        let history = replica
            .history()
            .filter(|_| !replica.ownership().has_ended());
        history.is_some_and(|recovered| recovered >= self.restarted_in)
    }

    /// Iterates over the keys that have ever had a value, some of them several times.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.values.keys().map(|(key, _)| key)
    }

    /// Returns the history of the keys in `range` up to the split record at `at`.
    pub(in crate::sim) fn history_of(&self, range: &KeyRange, at: Seq) -> Self {
        let mut history = self.clone();
        history.committed.retain(|seq, committed| {
            committed
                .record
                .effects
                .retain(|effect| range.contains(&effect.key));
            committed.taken.retain(|effect| range.contains(&effect.key));
            *seq <= at
        });
        history
            .values
            .retain(|(key, seq), _| range.contains(key) && *seq <= at);
        history.executed.retain(|_, seq| *seq <= at);
        history.acknowledged_at.retain(|seq, _| *seq <= at);
        history.inherited = at;
        history.ends = BTreeMap::from([(at, range.end.clone())]);
        history.inherited_keys = Some(range.clone());
        history
    }

    /// Continues from the result of the parent's [`Oracle::history_of`].
    pub(in crate::sim) fn inherit(&mut self, history: Self) {
        (self.committed, self.values) = (history.committed, history.values);
        (self.executed, self.owners) = (history.executed, history.owners);
        (self.acknowledged_at, self.inherited) = (history.acknowledged_at, history.inherited);
        (self.restarted_in, self.restarted_at) = (history.restarted_in, history.restarted_at);
        self.inherited_keys = history.inherited_keys;
        // A merged shard that is listed again starts over.
        self.ends = history.ends;
        (self.splits, self.merged_at, self.seals) = Default::default();
    }

    /// Adds the rows that the merge record at `at` takes over, and the requests of `right`.
    pub(super) fn take_rows(&mut self, at: Seq, rows: Vec<Effect>, right: &Self) {
        for Effect { key, value, .. } in &rows {
            let row = match value {
                NewValue::Restored { value, version } => Some((value.clone(), *version)),
                _ => None,
            };
            self.values.insert((key.clone(), at), row);
        }
        if let Some(committed) = self.committed.get_mut(&at) {
            committed.taken = rows;
        }
        for (id, seq) in &right.executed {
            self.executed.entry(*id).or_insert(*seq);
        }
    }

    /// Returns false if the record at `seq` is inherited, and `key` has stayed in the parent.
    pub(in crate::sim) fn has_history_of(&self, key: &[u8], seq: Seq) -> bool {
        let keys = self.inherited_keys.as_ref();
        seq > self.inherited || keys.is_none_or(|keys| keys.contains(key))
    }

    /// Records the values that a record writes, resolving append deltas.
    fn note_values(&mut self, seq: Seq, record: &Record) {
        self.check_mode(seq, record);
        for effect in &record.effects {
            let value = match &effect.value {
                NewValue::Gone => None,
                NewValue::Whole(value) => Some(value.clone()),
                NewValue::Restored { value, version } => {
                    let before = self.value(&effect.key, seq.prev());
                    if let Some(before) = before.filter(|_| !self.was_standby) {
                        let what = format!("seq {seq} restores version {version} over {before:?}");
                        self.add_violation("V2: a restored row replaces no row", what);
                    }
                    Some(value.clone())
                }
                NewValue::Longer(end) => {
                    let before = self.value(&effect.key, seq.prev());
                    let full = before
                        .clone()
                        .and_then(|(value, version)| end.apply_to(value, version));
                    if full.is_none() {
                        let what = format!("seq {seq} appends {end:?} to {before:?}");
                        self.add_violation("an append delta matches its base", what);
                    }
                    full
                }
            };
            let row = value.map(|value| (value, effect.value.version(seq)));
            self.values.insert((effect.key.clone(), seq), row);
        }
    }

    /// Returns a key's value and version as of a position.
    #[must_use]
    pub fn value(&self, key: &Bytes, at: Seq) -> Option<(Bytes, Seq)> {
        let changes = (key.clone(), Seq::ZERO)..=(key.clone(), at);
        self.values.range(changes).next_back()?.1.clone()
    }

    /// Returns the position of the newest record that gave `key` this version. The two differ for a
    /// restored row.
    fn position_of(&self, key: &Bytes, version: Seq) -> Seq {
        let changes = (key.clone(), version)..=(key.clone(), Seq::new(u64::MAX));
        let mut changes = self.values.range(changes).rev();
        let found = changes.find(|(_, row)| row.as_ref().is_some_and(|(_, v)| *v == version));
        found.map_or(version, |((_, seq), _)| *seq)
    }

    /// Checks an acknowledged write of `key`. `durable_on` returns the durable record at a position
    /// for each member of the acknowledging head's chain.
    pub fn on_acknowledged(
        &mut self,
        key: Option<&Bytes>,
        outcome: Outcome,
        durable_on: impl Fn(Seq) -> Vec<(NodeId, Durable)>,
    ) {
        let version = match outcome {
            Outcome::Written { version }
            | Outcome::Otherwise { version, .. }
            | Outcome::Deleted {
                version,
                existed: true,
            }
            | Outcome::Incremented { version, .. } => version,
            _ => return,
        };
        for (node, durable) in durable_on(version) {
            let lacks = match durable {
                Durable::Trimmed => false,
                // An inherited record is in the parent's log.
                Durable::Nothing => version > self.inherited,
                Durable::Record(found) => self
                    .committed
                    .get(&version)
                    .is_some_and(|c| c.record != found),
            };
            if lacks {
                let what = format!("seq {version} was acknowledged, node {node} has not synced it");
                self.add_violation("acknowledged means durable on every member", what);
            }
        }
        self.acknowledged_at.entry(version).or_insert(self.now);
        if let Some(key) = key {
            let newest = self.acknowledged.entry(key.clone()).or_insert(version);
            *newest = (*newest).max(version);
        }
    }

    /// Returns the lowest version that a read of `key` must see if it begins now.
    #[must_use]
    pub fn min_version(&self, key: &Bytes) -> Seq {
        self.acknowledged.get(key).copied().unwrap_or(Seq::ZERO)
    }

    /// Checks a linearizable read. `min_version` is the newest version acknowledged before it
    /// began.
    pub fn on_read(&mut self, node: NodeId, key: &Bytes, version: Seq, min_version: Seq) {
        let version = self.position_of(key, version);
        // An absent key has version zero, which is correct if a delete was committed since.
        let tombstone = |c: &Committed| c.effects().any(|e| e.key == key && e.value.is_gone());
        let deleted = version == Seq::ZERO
            && self
                .committed
                .range(min_version..)
                .any(|(_, c)| tombstone(c));
        if version < min_version && !deleted {
            let what = format!(
                "node {node} read {key:?} at version {version}, but {min_version} was acknowledged before"
            );
            self.add_violation("no stale read (R2, R3)", what);
        }
        let newest = self.acknowledged.entry(key.clone()).or_insert(version);
        *newest = (*newest).max(version);
    }

    /// Checks that a node acts only in a persisted epoch and never in an older one. `persisted` is
    /// the epoch on its disk.
    pub fn on_epoch(&mut self, node: NodeId, epoch: Epoch, persisted: Epoch) {
        if epoch > persisted {
            let what = format!("node {node} acts in epoch {epoch}, its disk holds {persisted}");
            self.add_violation("C1: persisted before acted on", what);
        }
        let newest = self.epochs.entry(node).or_insert(epoch);
        if epoch < *newest {
            let what = format!("node {node} went from epoch {newest} back to {epoch}");
            self.add_violation("C1: epochs never go back", what);
        }
        let newest = self.epochs.entry(node).or_insert(epoch);
        *newest = (*newest).max(epoch);
    }

    /// Returns the newest epoch in which a node has acted with its current disk.
    pub(in crate::sim) fn active_epoch(&self, node: NodeId) -> Epoch {
        self.epochs.get(&node).copied().unwrap_or_default()
    }

    /// Forgets a node's epoch because its disk was replaced.
    pub fn on_new_disk(&mut self, node: NodeId) {
        self.epochs.remove(&node);
    }

    /// Records that a replica fenced itself (C2, L2) although no divergence was injected.
    pub fn on_false_alarm(&mut self, node: NodeId, evidence: &str) {
        self.add_violation("L2: no false alarm", format!("node {node}: {evidence}"));
    }

    /// Checks that a member that has become in sync holds all committed records.
    pub fn on_in_sync(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        last: Seq,
        holds: impl Fn(Seq, &Record) -> bool,
    ) {
        // Until a fork's log writes are durable, the inherited records are in the parent's log.
        let last = last.max(self.inherited);
        // A member that is still in an older epoch may lack what newer epochs committed.
        for (seq, Committed { record, by, .. }) in
            self.committed.iter().filter(|(_, c)| c.epoch <= epoch)
        {
            if *seq > last || !holds(*seq, record) {
                let what =
                    format!("node {node} is in sync and lacks seq {seq}, committed by node {by}");
                return self.add_violation("S2: an in-sync member has all committed records", what);
            }
        }
    }

    /// Checks that a learner's log, which ends at `last`, holds only committed records.
    pub fn on_learner(&mut self, node: NodeId, last: Seq) {
        let sealed = self.seals.iter().map(|seal| seal.seq);
        let committed = sealed.fold(self.commit(), Ord::max);
        if last > committed {
            let what =
                format!("learner {node} holds seq {last}, but the commit point is {committed}");
            self.add_violation("L4: a learner receives committed records only", what);
        }
    }

    /// Iterates over the committed records after a position, in order.
    pub fn committed_after(&self, after: Seq) -> impl DoubleEndedIterator<Item = (&Seq, &Record)> {
        let later = self.committed.range(after.next()..);
        later.map(|(seq, c)| (seq, &c.record))
    }

    /// Iterates over all committed records, in order.
    pub fn committed(&self) -> impl Iterator<Item = (&Seq, &Record)> {
        self.committed.iter().map(|(seq, c)| (seq, &c.record))
    }
}
