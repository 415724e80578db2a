//! The oracle across shards (rules T). It follows the committed records of all shards by key, so a
//! split changes nothing for it.
//!
//! `locks` checks the records, and `timeline` what clients see. After a recovery with loss or a
//! forced thaw, a transaction may be applied in part, and nothing is checked.

mod locks;
mod stamps;
mod timeline;

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::Seq;
use catena_proto::op::{Command, Outcome, RequestId};
use catena_proto::transaction::{Transaction, TransactionRecord};

use self::locks::Locks;
use self::stamps::Stamps;
use self::timeline::Timeline;
use super::oracle::{Payload, Violation};
use crate::replica::Reply;
use crate::sim::cluster::reads::ReadResponse;
use crate::sim::cluster::world::World;

const ONE_STATE: &str = "a transaction sees and changes one state";
const SHOWS_DECISION: &str = "T11, T12: a read shows every earlier decision";
const COMPLETES: &str = "liveness: a transaction completes";
const WRITES: &str = "Q2: a holder that is in time does not conflict";
const SETTLES: &str = "liveness: no lock or decision remains";

/// The committed transactions and rows of all shards.
#[derive(Debug, Default)]
pub(in crate::sim) struct Ledger {
    locks: Locks,
    timeline: Timeline,
    pub(in crate::sim) stamps: Stamps,
    /// The moment at which each request for a transaction began, by its number.
    began: BTreeMap<u64, usize>,
    /// The same for the first request with each ID and home key. Its retries share that moment.
    first_began: BTreeMap<(RequestId, Bytes), usize>,
    /// The outcomes of the requests that have got one.
    completed: BTreeMap<u64, Outcome>,
    /// True once an operator has accepted the loss of committed records.
    pub(in crate::sim) is_void: bool,
}

impl Ledger {
    /// Returns the present moment: the number of changes so far.
    pub(in crate::sim) const fn now(&self) -> usize {
        self.timeline.now()
    }

    pub(in crate::sim) fn on_request(
        &mut self,
        number: u64,
        id: Option<RequestId>,
        transaction: &Transaction,
    ) {
        let now = self.now();
        let first = id.map(|id| self.first_began.entry((id, transaction.home_key())));
        let began = first.map_or(now, |first| *first.or_insert(now));
        self.began.insert(number, began);
    }
}

impl World {
    /// Returns true once a client has sent a transaction, or has asked for a stamp to use in one.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        !self.ledger.began.is_empty() || !self.ledger.stamps.requests.is_empty()
    }

    fn report_across_shards(&mut self, rule: &'static str, what: String) {
        if !self.ledger.is_void {
            self.oracle.report_violation(rule, what);
        }
    }

    /// Checks the records of the selected shard that were committed since the last call.
    pub(in crate::sim) fn check_new_records(&mut self) {
        for (seq, payload) in std::mem::take(&mut self.oracle.new_records) {
            let of_record = self.check_record(seq, payload);
            let of_stamps = self.ledger.stamps.check(&self.ledger.timeline);
            if let Err(Violation { rule, what }) = of_record.and(of_stamps) {
                self.report_across_shards(rule, format!("seq {seq}: {what}"));
            }
        }
    }

    fn check_record(&mut self, seq: Seq, payload: Option<Payload>) -> Result<(), Violation> {
        let Some(record) = self.oracle.committed.get(&seq).map(|known| &known.record) else {
            return Ok(());
        };
        let keys = record.effects.iter().map(|effect| &effect.key);
        let rows = keys.map(|key| (key.clone(), self.oracle.value(key, seq)));
        let Some((closes, payload)) = payload else {
            self.ledger.timeline.write(rows);
            return self.ledger.locks.on_write(&record.effects);
        };
        let own = self.keys_at(seq);
        let (locks, timeline) = (&mut self.ledger.locks, &mut self.ledger.timeline);
        match payload {
            TransactionRecord::Prepare(prepare) => locks.on_prepare(seq, prepare),
            TransactionRecord::Decision(decision) => {
                timeline.decide(&locks.on_decision(record.request, decision)?);
                Ok(())
            }
            TransactionRecord::Resolve { attempt, verdict } => {
                timeline.resolve(rows);
                locks.on_resolve((attempt, closes), verdict, &own, &record.effects)
            }
            TransactionRecord::Forget { attempt, .. } => locks.on_forget(attempt, &own),
        }
    }

    /// Returns the keys that the selected shard's log covers at `seq`.
    pub(super) fn keys_at(&self, seq: Seq) -> KeyRange {
        let first =
            (self.configs.first()).map_or_else(|| self.range(), |config| config.range.clone());
        let changed = self.oracle.ends.range(..seq).next_back();
        KeyRange {
            start: first.start,
            end: changed.map_or(first.end, |(_, end)| end.clone()),
        }
    }

    /// Checks the outcomes of transactions. One with a version has run as a batch of one shard.
    pub(in crate::sim) fn check_transaction_replies(&mut self, replies: &[Reply]) {
        for Reply { to, result, found } in replies {
            let number = to.request;
            let (Some(Command::Transaction(transaction)), Some(began), Ok(outcome)) = (
                self.requests.get(&number),
                self.ledger.began.get(&number),
                result,
            ) else {
                continue;
            };
            self.ledger.completed.insert(number, *outcome);
            // Q4: such a condition may fail although it holds.
            if !transaction.turns().is_empty() && matches!(outcome, Outcome::ConditionFailed { .. })
            {
                continue;
            }
            let timeline = &self.ledger.timeline;
            if outcome.version().is_none_or(|version| version == Seq::ZERO)
                && !timeline.explains(*began, transaction, *outcome, found)
            {
                let what = format!(
                    "no state during request #{number} explains {outcome:?} and {found:?} for \
                     {transaction:?}"
                );
                self.report_across_shards(ONE_STATE, what);
            }
        }
    }

    /// Checks the response to a linearizable read that began at the moment `began`.
    pub(in crate::sim) fn check_decisions_shown(&mut self, began: usize, response: &ReadResponse) {
        let (range, values) = match response {
            ReadResponse::Row { key, row } => {
                let (start, end) = (key.clone(), Some(key_after(key)));
                let values = row.iter().map(|(value, _)| (key, value));
                (KeyRange { start, end }, values.collect())
            }
            ReadResponse::Page { range, rows } => {
                let values = rows.iter().map(|(key, row)| (key, &row.value));
                (range.clone(), values.collect())
            }
        };
        if let Some(key) = self.ledger.timeline.missed_decision(began, &range, &values) {
            let what = format!("{response:?} lacks a decided change of {key:?}");
            self.report_across_shards(SHOWS_DECISION, what);
        }
    }

    /// Checks that the transaction with this request number has got an outcome.
    pub(in crate::sim) fn check_completed(&mut self, request: u64) {
        if !self.ledger.completed.contains_key(&request) {
            self.report_across_shards(COMPLETES, format!("request #{request} has no outcome"));
        }
    }

    /// Checks that the conditions of the transaction with this request number have held.
    pub(in crate::sim) fn check_written(&mut self, request: u64) {
        let outcome = self.ledger.completed.get(&request);
        if !matches!(outcome, Some(Outcome::Written { .. })) {
            self.report_across_shards(WRITES, format!("request #{request} has got {outcome:?}"));
        }
    }

    /// Checks that nothing is left of any transaction.
    pub(in crate::sim) fn check_settled(&mut self) {
        if let Some(what) = self.unsettled() {
            self.report_across_shards(SETTLES, what);
        }
    }

    /// Describes a lock, decision or waiting request that a member of some chain still has.
    #[must_use]
    pub fn unsettled(&mut self) -> Option<String> {
        let on_member = |world: &mut Self| {
            world.chain()?.members.iter().find_map(|member| {
                let (n, shard) = (member.node.get(), world.shard());
                let node = world.nodes.get(&n)?;
                let status = node.replica.as_ref()?.transaction_status(world.clock(n));
                let stored = node.disk.state.transactions.len();
                let open = status.prepares + status.decisions + status.attempts + status.waiters;
                (open + stored > 0).then(|| {
                    format!("node {n} stores {stored} records of shard {shard}, and has {status:?}")
                })
            })
        };
        let mut shards = self.shards().into_iter();
        let found = shards.find_map(|shard| self.within(shard, on_member));
        found.or_else(|| (self.ledger.locks.any_held()).filter(|_| !self.ledger.is_void))
    }
}
