//! A model of a shard and its descendants on two nodes, which records the rows at every time.

mod merges;
mod node;
mod transactions;

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig, KeyRange, Member, NodeInfo};
use catena_proto::ids::{ClusterId, ConfigVersion, DiskId, Epoch, LogTime, NodeId, Seq, ShardId};
use catena_proto::level::Level;
use catena_proto::message::StateRow;
use catena_proto::op::Outcome;
use catena_proto::record::{
    AppendDelta, Effect, Group, GroupBuilder, NewValue, ORIGIN_NONE, Record, SessionChange,
};
use catena_proto::restore::RestoredRow;
use catena_proto::rng::Rng;
use catena_proto::shared_map::SharedMap;
use catena_proto::transaction::{Dependencies, TransactionRecord};

pub(crate) use self::merges::Clock;
pub(crate) use self::node::Node;
pub(crate) use self::transactions::Transaction;

pub(crate) const CLUSTER: ClusterId = ClusterId::new(7);
pub(crate) const SHARD: ShardId = ShardId::new(1);
const KEYS: u64 = 12;
/// No recovery of the model is later than this.
const FIRST_EPOCH: u64 = 1000;

/// The shard after one record.
#[derive(Clone, Default)]
struct State {
    rows: BTreeMap<Bytes, StateRow>,
    log_time: LogTime,
    /// The end of the shard's keys.
    end: Option<Bytes>,
    /// The open prepares and decisions.
    open: BTreeMap<Seq, TransactionRecord>,
    /// The positions that the resolves and forgets name.
    dependencies: Dependencies,
}

/// A chain. A child starts as a clone of its parent, so that positions index its vectors too.
#[derive(Clone, Default)]
struct Shard {
    start: Bytes,
    parent: Option<ShardId>,
    /// The position of the split that created the shard.
    created_at: usize,
    /// The position of the shard's latest split or merge, which no ordinary recovery loses.
    split_at: usize,
    /// The records up to this position are trimmed.
    log_start: usize,
    /// The position after which the backup gets no records.
    stalled_at: Option<usize>,
    recovered: Epoch,
    /// The number of epochs since the first config.
    epochs: u64,
    /// The position of the latest merge record.
    merged_at: usize,
    /// True from the seal on, whose record joins the log only with the merge record.
    is_sealed: bool,
    /// The shard that has taken over the keys, and the time at which it did.
    retired: Option<(ShardId, u64)>,
    log: Vec<Group>,
    /// The state at each position, from 0.
    states: Vec<State>,
}

impl Shard {
    fn state(&self) -> &State {
        &self.states[self.log.len()]
    }

    fn range_at(&self, position: usize) -> KeyRange {
        KeyRange {
            start: self.start.clone(),
            end: self.states[position].end.clone(),
        }
    }
}

fn key(no: u64) -> Bytes {
    format!("k{:02}", no % KEYS).into()
}

pub(crate) struct World {
    pub(crate) rng: Rng,
    pub(crate) now_ms: u64,
    /// The errors of the wall clocks that date the records, and of those that back them up.
    pub(crate) head_error_ms: i64,
    pub(crate) tail_error_ms: i64,
    /// True if the log time of a write follows `now_ms`.
    pub(crate) has_true_log_time: bool,
    /// The total time for which outages have stopped that log time.
    pub(crate) log_stopped_ms: u64,
    /// The node that is the tail. The other one lags, and may still believe that it is.
    pub(crate) tail: u64,
    /// True if the shards with even IDs have the other node as their tail, and each node backs up
    /// only the shards whose tail it is.
    pub(crate) is_spread: bool,
    /// True if reads may fail, and writes may happen during a copy.
    pub(crate) has_faults: bool,
    /// False if the head has no backup, and so leaves the time out of its records.
    pub(crate) has_timestamps: bool,
    pub(crate) config: ClusterConfig,
    shards: BTreeMap<ShardId, Shard>,
    timeline: Vec<(u64, Vec<RestoredRow>)>,
    /// A split that the masters have decided and the chain has not committed: shard and key.
    decided: Option<(ShardId, Bytes)>,
    pub(crate) rows_read: usize,
    /// The shard whose rows a copy has read last.
    pub(crate) read_last: Option<ShardId>,
    /// The key at which a shard splits as soon as a copy has read a part of it.
    pub(crate) split_after_read: Option<Bytes>,
    /// The shard that is merged while a copy reads its next part.
    pub(crate) merge_during_read: Option<(ShardId, Clock)>,
    /// The length of an outage after the next seal. The left records then have no timestamps.
    pub(crate) outage_after_seal_ms: Option<u64>,
    /// The last merge, until a split follows: its right shard, and the left one as it was before.
    undoable: Option<(ShardId, Shard)>,
    /// The position at which a node's log starts, if it came by a state transfer.
    transferred_at: BTreeMap<u64, usize>,
    /// A node that has left its chains.
    pub(crate) removed: Option<u64>,
    /// A shard whose replicas no backup can read.
    pub(crate) hidden: Option<ShardId>,
    /// The contents of each node's state file.
    files: BTreeMap<u64, Vec<u8>>,
}

impl World {
    pub(crate) fn new(seed: u64, disk: u128) -> Self {
        let mut config = ClusterConfig::empty(CLUSTER);
        config.level = Level::NEWEST;
        let (node, disk) = (NodeId::new(1), DiskId::new(disk));
        let info = NodeInfo {
            node,
            disk,
            addr: "127.0.0.1:1".into(),
            http: String::new(),
            zone: String::new(),
        };
        let peer = NodeInfo {
            node: NodeId::new(2),
            addr: "127.0.0.1:2".into(),
            ..info.clone()
        };
        config.nodes.insert(node, info);
        config.nodes.insert(peer.node, peer);
        let epoch = Epoch::new(FIRST_EPOCH);
        let chain = ChainConfig {
            shard: SHARD,
            epoch,
            range: KeyRange::all(),
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            version_target: Seq::ZERO,
            members: [1, 2]
                .map(|no| Member {
                    node: NodeId::new(no),
                    disk,
                    joined_epoch: epoch,
                })
                .into(),
        };
        config.chains.insert(SHARD, chain);
        let first = Shard {
            states: vec![State::default()],
            ..Shard::default()
        };
        Self {
            rng: Rng::new(seed),
            now_ms: 1_000_000,
            head_error_ms: 0,
            tail_error_ms: 0,
            has_true_log_time: false,
            log_stopped_ms: 0,
            tail: 1,
            is_spread: false,
            has_faults: false,
            has_timestamps: true,
            config,
            shards: BTreeMap::from([(SHARD, first)]),
            timeline: vec![(0, Vec::new())],
            decided: None,
            rows_read: 0,
            read_last: None,
            split_after_read: None,
            merge_during_read: None,
            outage_after_seal_ms: None,
            undoable: None,
            transferred_at: BTreeMap::new(),
            removed: None,
            hidden: None,
            files: BTreeMap::new(),
        }
    }

    fn shard(&mut self, id: ShardId) -> &mut Shard {
        self.shards.get_mut(&id).expect("a shard")
    }

    const fn head_ms(&self) -> u64 {
        self.now_ms.saturating_add_signed(self.head_error_ms)
    }

    fn pick(&mut self) -> ShardId {
        let serving = self.live().filter(|(_, shard)| !shard.is_sealed);
        match Vec::from_iter(serving.map(|(id, _)| id))[..] {
            [only] => only,
            ref all => all[self.rng.below(all.len() as u64) as usize],
        }
    }

    /// Returns the shards that no merge has ended.
    fn live(&self) -> impl Iterator<Item = (ShardId, &Shard)> {
        let shards = self.shards.iter().map(|(id, shard)| (*id, shard));
        shards.filter(|(_, shard)| shard.retired.is_none())
    }

    pub(crate) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// Adds the current rows to the timeline.
    fn record(&mut self) {
        let mut rows = Vec::new();
        for state in self.live().map(|(_, shard)| shard.state()) {
            rows.extend(state.rows.values().cloned().map(|row| RestoredRow {
                key: row.key,
                value: row.value,
                version: row.version,
                ttl: row.expires.map(|at| at.since(state.log_time)),
            }));
        }
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        self.timeline.push((self.now_ms, rows));
        self.now_ms += 1;
    }

    /// Commits a record that changes up to three keys of some shard.
    pub(crate) fn write(&mut self) {
        let id = self.pick();
        self.write_to(id);
    }

    pub(crate) fn write_to(&mut self, id: ShardId) {
        self.now_ms += 1 + self.rng.below(20);
        let shard = &self.shards[&id];
        let (seq, range) = (
            Seq::new(shard.states.len() as u64),
            shard.range_at(shard.log.len()),
        );
        let mut state = shard.state().clone();
        state.log_time = if self.has_true_log_time {
            LogTime::new(self.now_ms - self.log_stopped_ms)
        } else {
            state.log_time.plus_ms(3)
        };
        let first = self.rng.below(KEYS);
        let keys = (0..self.rng.below(4)).map(|no| key(first + 5 * no));
        let effects = keys
            .filter(|key| range.contains(key))
            .map(|key| self.change(&mut state, key, seq))
            .collect();
        let mut builder = GroupBuilder::new(ORIGIN_NONE, seq);
        builder.set_wall_ms(self.has_timestamps.then_some(self.head_ms()));
        builder.push(&Record {
            at: state.log_time,
            request: None,
            outcome: Outcome::Written { version: seq },
            effects,
            session: SessionChange::None,
        });
        self.shard(id).log.extend(builder.take());
        self.shard(id).states.push(state);
        self.record();
    }

    /// Lets `ms` pass, and commits a record that only advances log time, by `log_ms`.
    pub(crate) fn tick(&mut self, ms: u64, log_ms: u64) {
        self.now_ms += ms - 1;
        let timestamp = self.has_timestamps.then_some(self.head_ms());
        let shard = self.shard(SHARD);
        let (seq, mut state) = (Seq::new(shard.states.len() as u64), shard.state().clone());
        state.log_time = state.log_time.plus_ms(log_ms);
        let mut builder = GroupBuilder::new(ORIGIN_NONE, seq);
        builder.set_wall_ms(timestamp);
        builder.push(&Record {
            at: state.log_time,
            request: None,
            outcome: Outcome::Deleted {
                version: seq,
                existed: false,
            },
            effects: Default::default(),
            session: SessionChange::None,
        });
        shard.log.extend(builder.take());
        shard.states.push(state);
        self.record();
    }

    /// Makes `node` the tail in the config too.
    pub(crate) fn append_tail(&mut self, node: u64) {
        self.tail = node;
        let chain = self.config.chains.get_mut(&SHARD).expect("a chain");
        chain.epoch = chain.epoch.next();
        chain
            .members
            .retain(|member| member.node.get() != node && Some(member.node.get()) != self.removed);
        chain.members.push(Member {
            node: NodeId::new(node),
            disk: self.config.nodes[&NodeId::new(node)].disk,
            joined_epoch: chain.epoch,
        });
    }

    /// Gives `node` the first shard by a state transfer, which leaves it no log, and makes it the tail.
    pub(crate) fn transfer_to(&mut self, node: u64) {
        self.repair(node);
        self.append_tail(node);
    }

    /// Replaces the first shard on `node` by a state transfer. The config does not change.
    pub(crate) fn repair(&mut self, node: u64) {
        self.transferred_at
            .insert(node, self.shards[&SHARD].log.len());
        (0..3).for_each(|_| self.write());
    }

    fn log_start(&self, id: ShardId, node: u64) -> usize {
        let transferred_at = self.transferred_at.get(&node).copied();
        self.shards[&id].log_start.max(transferred_at.unwrap_or(0))
    }

    /// Lets the masters decide to split some shard at some key, unless a split is pending.
    pub(crate) fn decide_split(&mut self) {
        let at = key(1 + self.rng.below(KEYS - 1));
        let holds =
            |shard: &Shard| shard.start < at && shard.range_at(shard.log.len()).contains(&at);
        let found = self
            .live()
            .find(|(_, shard)| holds(shard) && !shard.is_sealed);
        let found = found.map(|(id, _)| (id, at));
        self.decided = self.decided.take().or(found);
    }

    /// Commits the record of the split that was decided.
    pub(crate) fn commit_split(&mut self) {
        if let Some((parent, at)) = self.decided.take() {
            self.split(parent, &at);
        }
    }

    /// Commits a split record. The nodes' config does not change.
    pub(crate) fn split(&mut self, parent: ShardId, at: &[u8]) -> ShardId {
        self.now_ms += 1;
        let (id, timestamp) = (
            self.next_id(),
            self.has_timestamps.then_some(self.head_ms()),
        );
        let (at, config) = (Bytes::copy_from_slice(at), self.child_config(parent, at));
        self.undoable = None;
        let shard = self.shard(parent);
        shard.epochs += 1;
        let mut builder = GroupBuilder::new(ORIGIN_NONE, Seq::new(shard.states.len() as u64));
        builder.set_wall_ms(timestamp);
        let mut lower = shard.state().clone();
        shard.log.push(builder.split(&config, lower.log_time));
        shard.split_at = shard.log.len();
        let upper = State {
            rows: lower.rows.split_off(&at),
            end: lower.end.replace(at.clone()),
            log_time: lower.log_time,
            open: lower.open.clone(),
            dependencies: lower.dependencies.clone(),
        };
        let mut child = Shard {
            start: at,
            parent: Some(parent),
            created_at: shard.split_at,
            log_start: shard.split_at,
            stalled_at: None,
            ..shard.clone()
        };
        shard.states.push(lower);
        child.states.push(upper);
        self.shards.insert(id, child);
        self.record();
        id
    }

    fn next_id(&self) -> ShardId {
        ShardId::new(self.shards.len() as u64 + 1)
    }

    fn child_config(&self, parent: ShardId, at: &[u8]) -> ChainConfig {
        let (chain, parent) = (self.chain(parent), &self.shards[&parent]);
        ChainConfig {
            shard: self.next_id(),
            epoch: chain.epoch.next(),
            range: KeyRange {
                start: Bytes::copy_from_slice(at),
                end: parent.state().end.clone(),
            },
            ..chain
        }
    }

    /// Returns the config that a shard's replicas have.
    fn chain(&self, id: ShardId) -> ChainConfig {
        let shard = &self.shards[&id];
        ChainConfig {
            shard: id,
            epoch: Epoch::new(FIRST_EPOCH + shard.epochs),
            range: shard.range_at(shard.log.len()),
            recovered: shard.recovered,
            ..self.config.chains[&SHARD].clone()
        }
    }

    /// Sends the nodes a config with every merge, and every split that the masters have decided.
    pub(crate) fn publish(&mut self) {
        self.now_ms += 1;
        self.config.position.version = ConfigVersion::new(self.now_ms);
        for (&id, shard) in &self.shards {
            let chain = self.chain(id);
            self.config.chains.insert(id, chain);
            if let Some(parent) = shard.parent {
                self.config.parents.insert(id, parent);
            }
        }
        self.publish_retirements();
        if let Some((parent, at)) = self.decided.clone() {
            let child = self.child_config(parent, &at);
            self.config.parents.insert(child.shard, parent);
            let parent = self.config.chains.get_mut(&parent).expect("a chain");
            (parent.epoch, parent.range.end) = (child.epoch, Some(at));
            self.config.chains.insert(child.shard, child);
        }
    }

    fn change(&mut self, state: &mut State, key: Bytes, version: Seq) -> Effect {
        let fresh = Bytes::from(format!("<{version}>"));
        let expires = self.rng.one_in(3).then(|| state.log_time.plus_ms(9000));
        let (logged, value) = match (self.rng.below(4), state.rows.remove(&key)) {
            (0, _) => {
                return Effect {
                    key,
                    value: NewValue::Gone,
                    expires: None,
                };
            }
            (1 | 2, Some(old)) => {
                let delta = AppendDelta {
                    base: old.version,
                    base_bytes: old.value.len() as u32,
                    suffix: fresh.clone(),
                };
                (NewValue::Longer(delta), [old.value, fresh].concat().into())
            }
            _ => (NewValue::Whole(fresh.clone()), fresh),
        };
        let row = StateRow {
            key: key.clone(),
            value,
            version,
            expires,
        };
        state.rows.insert(key.clone(), row);
        Effect {
            key,
            value: logged,
            expires,
        }
    }

    /// Trims the logs as far as a replica may.
    pub(crate) fn trim(&mut self) {
        for shard in self.shards.values_mut() {
            shard.log_start = shard.log_start.max(shard.log.len().saturating_sub(4));
        }
    }

    /// Recovers some chain from a member that lacks the last records.
    pub(crate) fn recover(&mut self) {
        let id = self.pick();
        self.lose_records(id, 3);
    }

    /// Recovers a chain from a member that lacks the last `count` records.
    pub(crate) fn lose_records(&mut self, id: ShardId, count: usize) {
        let shard = self.shard(id);
        let kept = shard.log.len().saturating_sub(count).max(shard.split_at);
        shard.log.truncate(kept);
        shard.states.truncate(kept + 1);
        let log_start = shard.log_start.min(kept.saturating_sub(4));
        shard.log_start = log_start.max(shard.created_at);
        shard.recovered = Epoch::new(shard.recovered.get() + 1);
        self.now_ms += 1;
        self.record();
    }

    /// Forces a thaw that continues the first shard from before its only split.
    pub(crate) fn lose_split(&mut self) {
        let thaw = Epoch::new(500);
        self.shards.retain(|id, _| *id == SHARD);
        let shard = self.shard(SHARD);
        shard.log.truncate(shard.split_at - 1);
        shard.states.truncate(shard.split_at);
        (shard.split_at, shard.recovered) = (0, thaw);
        self.config.chains.remove(&ShardId::new(2));
        self.config.parents = SharedMap::new();
        self.config.forced_thaw = thaw;
        self.publish();
        self.record();
    }

    pub(crate) fn set_lease(&mut self, lease_ms: u64) {
        self.now_ms += 1;
        self.config.settings.lease_ms = lease_ms;
        self.config.position.version = ConfigVersion::new(self.now_ms);
    }

    pub(crate) fn rows_at(&self, at_ms: u64) -> Vec<RestoredRow> {
        let found = self.timeline.iter().rfind(|entry| entry.0 <= at_ms);
        found.expect("a state").1.clone()
    }

    fn is_tail(&self, id: ShardId, node: u64) -> bool {
        (node == self.tail) != (self.is_spread && id.get().is_multiple_of(2))
    }

    fn commit(&self, id: ShardId, node: u64) -> usize {
        let shard = &self.shards[&id];
        let has_all = self.is_tail(id, node) || shard.retired.is_some();
        let lag = if has_all { 0 } else { 2 };
        let end = shard.stalled_at.unwrap_or(shard.log.len());
        end.saturating_sub(lag).max(shard.created_at)
    }

    /// The state lags in node 1 only, so that a failover can move it back.
    fn applied(&self, id: ShardId, node: u64) -> usize {
        let lag = if self.has_faults && node == 1 { 2 } else { 0 };
        let (shard, commit) = (&self.shards[&id], self.commit(id, node));
        // No backup reads a replica between the commit of a merge record and its effect.
        let merged_at = if commit >= shard.merged_at {
            shard.merged_at
        } else {
            0
        };
        commit
            .saturating_sub(lag)
            .max(shard.created_at.max(merged_at))
    }
}
