//! A model of one shard on two nodes, which records the state at every time.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use catena_backup::Metadata;
use catena_backup::ship::{LogReadError, ReplicaState, RowPage, Source};
use catena_proto::config::{ChainConfig, ChainPhase, ClusterConfig, KeyRange, Member, NodeInfo};
use catena_proto::ids::{ClusterId, ConfigVersion, DiskId, Epoch, LogTime, NodeId, Seq, ShardId};
use catena_proto::message::StateRow;
use catena_proto::op::Outcome;
use catena_proto::record::{
    AppendDelta, Effect, Group, GroupBuilder, NewValue, ORIGIN_NONE, Record, SessionChange,
};
use catena_proto::restore::RestoredRow;
use catena_proto::rng::Rng;
use futures::future::BoxFuture;
use parking_lot::Mutex;

pub(crate) const CLUSTER: ClusterId = ClusterId::new(7);
const SHARD: ShardId = ShardId::new(1);
const KEYS: u64 = 12;

/// The shard after one record.
#[derive(Clone, Default)]
struct State {
    rows: BTreeMap<Bytes, StateRow>,
    log_time: LogTime,
}

pub(crate) struct World {
    pub(crate) rng: Rng,
    pub(crate) now_ms: u64,
    /// The node that is the tail. The other one lags, and may still believe that it is.
    pub(crate) tail: u64,
    /// The records up to this position are trimmed.
    log_start: usize,
    /// True if reads may fail, and writes may happen during a copy.
    pub(crate) has_faults: bool,
    pub(crate) config: ClusterConfig,
    recovered: Epoch,
    log: Vec<Group>,
    /// The state at each position, from 0.
    states: Vec<State>,
    timeline: Vec<(u64, State)>,
    pub(crate) rows_read: usize,
}

impl World {
    pub(crate) fn new(seed: u64, disk: u128) -> Self {
        let mut config = ClusterConfig::empty(CLUSTER);
        let (node, disk) = (NodeId::new(1), DiskId::new(disk));
        let info = NodeInfo {
            node,
            disk,
            addr: "127.0.0.1:1".into(),
            http: String::new(),
            zone: String::new(),
        };
        config.nodes.insert(node, info);
        let epoch = Epoch::new(1);
        let chain = ChainConfig {
            shard: SHARD,
            epoch,
            range: KeyRange::all(),
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            members: vec![Member {
                node,
                disk,
                joined_epoch: epoch,
            }],
        };
        config.chains.insert(SHARD, chain);
        Self {
            rng: Rng::new(seed),
            now_ms: 1_000_000,
            tail: 1,
            log_start: 0,
            has_faults: false,
            config,
            recovered: Epoch::ZERO,
            log: Vec::new(),
            states: vec![State::default()],
            timeline: vec![(0, State::default())],
            rows_read: 0,
        }
    }

    /// Commits a record that changes up to three keys.
    pub(crate) fn write(&mut self) {
        self.now_ms += 1 + self.rng.below(20);
        let seq = Seq::new(self.states.len() as u64);
        let mut state = self.states[self.log.len()].clone();
        state.log_time = state.log_time.plus_ms(3);
        let first = self.rng.below(KEYS);
        let keys = (0..self.rng.below(4)).map(|no| format!("k{:02}", (first + 5 * no) % KEYS));
        let effects = keys
            .map(|key| self.change(&mut state, key.into(), seq))
            .collect();
        let mut builder = GroupBuilder::new(ORIGIN_NONE, seq);
        builder.set_wall_ms(Some(self.now_ms));
        builder.push(&Record {
            at: state.log_time,
            request: None,
            outcome: Outcome::Written { version: seq },
            effects,
            session: SessionChange::None,
        });
        self.log.extend(builder.take());
        self.states.push(state.clone());
        self.timeline.push((self.now_ms, state));
        self.now_ms += 1;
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

    /// Trims the log as far as a replica may.
    pub(crate) fn trim(&mut self) {
        self.log_start = self.log_start.max(self.log.len().saturating_sub(4));
    }

    /// Recovers the chain from a member that lacks the last records.
    pub(crate) fn recover(&mut self) {
        let kept = self.log.len().saturating_sub(3);
        self.log.truncate(kept);
        self.states.truncate(kept + 1);
        self.log_start = self.log_start.min(kept.saturating_sub(4));
        self.recovered = Epoch::new(self.recovered.get() + 1);
        self.timeline
            .push((self.now_ms + 1, self.states[kept].clone()));
        self.now_ms += 2;
    }

    pub(crate) fn set_lease(&mut self, lease_ms: u64) {
        self.now_ms += 1;
        self.config.settings.lease_ms = lease_ms;
        self.config.position.version = ConfigVersion::new(self.now_ms);
    }

    pub(crate) fn rows_at(&self, at_ms: u64) -> Vec<RestoredRow> {
        let (_, state) = self
            .timeline
            .iter()
            .rfind(|it| it.0 <= at_ms)
            .expect("a state");
        let rows = state.rows.values().cloned().map(|row| RestoredRow {
            key: row.key,
            value: row.value,
            version: row.version,
            ttl: row.expires.map(|at| at.since(state.log_time)),
        });
        rows.collect()
    }

    fn commit(&self, node: u64) -> usize {
        self.log
            .len()
            .saturating_sub(if node == self.tail { 0 } else { 2 })
    }

    /// The state lags in node 1 only, so that a failover can move it back.
    fn applied(&self, node: u64) -> usize {
        let lags = self.has_faults && node == 1;
        self.commit(node).saturating_sub(if lags { 2 } else { 0 })
    }
}

/// A node's view of the world.
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) world: Arc<Mutex<World>>,
}

impl Source for Node {
    fn wall_ms(&self) -> u64 {
        self.world.lock().now_ms
    }

    fn metadata(&self) -> Metadata {
        Metadata {
            config: Arc::new(self.world.lock().config.clone()),
            access: Arc::default(),
        }
    }

    fn duties(&self) -> Vec<ShardId> {
        vec![SHARD]
    }

    fn replica(&self, _: ShardId) -> Option<ReplicaState> {
        let mut world = self.world.lock();
        // Load keeps a lagging state moving.
        if world.has_faults && world.rng.one_in(4) {
            world.write();
        }
        Some(ReplicaState {
            recovered: world.recovered,
            range: KeyRange::all(),
            commit: Seq::new(world.commit(self.id) as u64),
            applied: Seq::new(world.applied(self.id) as u64),
            is_current: world.tail == self.id,
        })
    }

    fn read_log(
        &self,
        _: ShardId,
        after: Seq,
        to: Seq,
    ) -> BoxFuture<'_, Result<Vec<Group>, LogReadError>> {
        let mut world = self.world.lock();
        let (after, to) = (after.get() as usize, to.get() as usize);
        let read = if after < world.log_start {
            Err(LogReadError::Lost("trimmed".into()))
        } else if world.has_faults && world.rng.one_in(20) {
            Err(LogReadError::Failed("a fault".into()))
        } else {
            Ok(world.log[after..to.min(after + 3)].to_vec())
        };
        Box::pin(async { read })
    }

    fn read_rows(
        &self,
        _: ShardId,
        range: KeyRange,
        _: usize,
    ) -> BoxFuture<'_, Result<RowPage, String>> {
        let mut world = self.world.lock();
        let fails = world.has_faults && world.rng.one_in(5);
        let applied = world.applied(self.id);
        let state = &world.states[applied];
        let mut rest = state.rows.range(range.start..).map(|(_, row)| row.clone());
        let page = RowPage {
            applied: Seq::new(applied as u64),
            log_time: state.log_time,
            rows: rest.by_ref().take(3).collect(),
            more: rest.next().is_some(),
        };
        world.rows_read += if fails { 0 } else { page.rows.len() };
        Box::pin(async move {
            if fails {
                Err("a fault".into())
            } else {
                Ok(page)
            }
        })
    }
}
