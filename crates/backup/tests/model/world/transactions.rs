//! Transactions across the model's shards, one log record at a time.

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::message::StateRow;
use catena_proto::op::Outcome;
use catena_proto::record::{
    Effect, Effects, GroupBuilder, NewValue, ORIGIN_NONE, Record, SessionChange,
};
use catena_proto::transaction::{
    AttemptId, Branch, Decision, LockMode, LockSet, LogPosition, Prepare, TransactionPayload,
    TransactionRecord, Verdict,
};

use super::{SHARD, World};

/// A transaction in progress.
pub(crate) struct Transaction {
    attempt: AttemptId,
    branch: Branch,
    home: Bytes,
    /// The effects that are in no prepare yet, in key order.
    unprepared: Vec<Effect>,
    parts: Vec<(KeyRange, LogPosition)>,
    decision: Option<LogPosition>,
    resolves: Vec<LogPosition>,
}

impl Transaction {
    /// `effects` are in key order. Odd numbers take the second branch.
    pub(crate) fn new(no: u64, effects: Vec<Effect>) -> Self {
        Self {
            attempt: AttemptId {
                no,
                shard: SHARD,
                origin: ORIGIN_NONE,
            },
            branch: [Branch::Changes, Branch::Otherwise][no as usize % 2],
            home: effects[0].key.clone(),
            unprepared: effects,
            parts: Vec::new(),
            decision: None,
            resolves: Vec::new(),
        }
    }

    pub(crate) const fn is_decided(&self) -> bool {
        self.decision.is_some()
    }
}

impl World {
    /// Hides the shard's later records from the backup.
    pub(crate) fn stall(&mut self, id: ShardId) {
        let position = self.shards[&id].log.len();
        self.shard(id).stalled_at.get_or_insert(position);
    }

    /// Commits a transaction's next record: the prepares in key order, the decision, the resolves,
    /// and the forgets. Returns false if there is none.
    pub(crate) fn advance(&mut self, transaction: &mut Transaction) -> bool {
        let (attempt, branch) = (transaction.attempt, transaction.branch);
        let home = self.owner(&transaction.home);
        if !transaction.unprepared.is_empty() {
            self.prepare(transaction);
            return true;
        }
        let Some(decision) = transaction.decision else {
            let decision = TransactionRecord::Decision(Decision {
                attempt,
                home: transaction.home.clone(),
                branch,
                parts: transaction.parts.clone(),
            });
            transaction.decision = Some(self.log(home, decision, None, Effects::new()));
            return true;
        };
        let open = self.live().flat_map(|(id, shard)| {
            let records = shard.state().open.iter();
            records.map(move |(seq, record)| (id, *seq, record.clone()))
        });
        let order = |(id, _, record): &(ShardId, Seq, TransactionRecord)| match record {
            TransactionRecord::Prepare(prepare) if prepare.attempt == attempt => Some(0),
            TransactionRecord::Decision(decision) if decision.attempt == attempt => {
                Some(1 + u8::from(*id == home))
            }
            _ => None,
        };
        let next = open.filter(|open| order(open).is_some()).min_by_key(order);
        let Some((id, opened, record)) = next else {
            return false;
        };
        if let TransactionRecord::Prepare(prepare) = record {
            let (range, effects) = (self.range(id), prepare.effects[branch as usize].iter());
            let effects = effects.filter(|effect| range.contains(&effect.key));
            let verdict = Verdict::Committed { branch, decision };
            let resolve = TransactionRecord::Resolve { attempt, verdict };
            let position = self.log(id, resolve, Some(opened), effects.cloned().collect());
            transaction.resolves.push(position);
        } else {
            let mut resolves = transaction.resolves.clone();
            resolves.retain(|_| id == home);
            let forget = TransactionRecord::Forget { attempt, resolves };
            self.log(id, forget, Some(opened), Effects::new());
        }
        true
    }

    /// Aborts the only open prepare of shard `id`, after a query that has found no decision.
    pub(crate) fn abort(&mut self, id: ShardId, transaction: &Transaction) {
        let at = self.last_position(self.owner(&transaction.home));
        let opened = self.shards[&id].state().open.keys().next().copied();
        let resolve = TransactionRecord::Resolve {
            attempt: transaction.attempt,
            verdict: Verdict::Undecided { at },
        };
        self.log(id, resolve, opened, Effects::new());
    }

    fn prepare(&mut self, transaction: &mut Transaction) {
        let id = self.owner(&transaction.unprepared[0].key);
        let range = self.range(id);
        let own = transaction
            .unprepared
            .extract_if(.., |effect| range.contains(&effect.key));
        let own: Effects = own.collect();
        let lock = |effect: &Effect| (effect.key.clone(), LockMode::Exclusive);
        let mut prepare = Prepare {
            attempt: transaction.attempt,
            home: transaction.home.clone(),
            locks: LockSet {
                keys: own.iter().map(lock).collect(),
                ranges: Vec::new(),
            },
            effects: Default::default(),
        };
        prepare.effects[transaction.branch as usize] = own;
        let position = self.log(
            id,
            TransactionRecord::Prepare(prepare),
            None,
            Effects::new(),
        );
        transaction.parts.push((range, position));
    }

    fn range(&self, id: ShardId) -> KeyRange {
        self.shards[&id].range_at(self.shards[&id].log.len())
    }

    fn owner(&self, key: &Bytes) -> ShardId {
        let mut shards = self.live().map(|(id, _)| id);
        let owner = shards.find(|id| self.range(*id).contains(key));
        owner.expect("a shard")
    }

    fn log(
        &mut self,
        id: ShardId,
        record: TransactionRecord,
        closes: Option<Seq>,
        effects: Effects,
    ) -> LogPosition {
        self.now_ms += 1;
        let timestamp = Some(self.head_ms());
        let shard = self.shard(id);
        let (seq, mut state) = (Seq::new(shard.states.len() as u64), shard.state().clone());
        state.log_time = state.log_time.plus_ms(3);
        for effect in effects.iter().cloned() {
            let value = match (effect.value, state.rows.remove(&effect.key)) {
                (NewValue::Whole(value), _) => value,
                (NewValue::Longer(delta), Some(old)) => [old.value, delta.suffix].concat().into(),
                _ => continue,
            };
            let row = StateRow {
                key: effect.key.clone(),
                value,
                version: seq,
                expires: effect.expires,
            };
            state.rows.insert(effect.key, row);
        }
        let logged = Record {
            at: state.log_time,
            request: None,
            // The outcome of an idle tick, which a backup leaves out.
            outcome: Outcome::Deleted {
                version: seq,
                existed: false,
            },
            effects,
            session: SessionChange::None,
        };
        let (mut builder, bytes) = (GroupBuilder::new(ORIGIN_NONE, seq), &record.encode());
        builder.set_wall_ms(timestamp);
        builder.push_transaction(&logged, TransactionPayload { closes, bytes });
        if let Some(opened) = closes {
            state.open.remove(&opened);
            state.dependencies.extend(record.named());
        } else {
            state.open.insert(seq, record);
        }
        shard.log.extend(builder.take());
        shard.states.push(state);
        self.record();
        self.last_position(id)
    }

    fn last_position(&self, id: ShardId) -> LogPosition {
        let shard = &self.shards[&id];
        LogPosition {
            shard: id,
            recovered: shard.recovered,
            epoch: shard.recovered,
            seq: Seq::new(shard.log.len() as u64),
        }
    }
}
