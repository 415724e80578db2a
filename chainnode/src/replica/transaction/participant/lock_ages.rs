//! The ages of the locks in a head's shard, which time its queries (rule T8) and show when a lock
//! is stuck (Q6). No age decides an outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::Seq;
use catena_proto::time::Mono;
use catena_proto::transaction::TransactionBody;

use super::{PREPARE_WAIT, REPEAT_EVERY};
use crate::replica::mutant::ActiveMutant;
use crate::replica::transaction::io::TransactionOutput;
use crate::replica::transaction::queue::{Blocker, Queue};
use crate::replica::transaction::table::Table;
use crate::replica::{Mutant, Outputs};

/// Age of a lock at which its home is first asked for the verdict. Most locks are resolved long
/// before.
const QUERY_AFTER: Duration = Duration::from_millis(200);
/// Age of a lock at which its home is more likely blocked than busy. No prepare waits longer.
const STUCK_AFTER: Duration = PREPARE_WAIT;

/// The open prepares that this head has seen at a tick, by their positions.
#[derive(Clone, Debug, Default)]
pub(in crate::replica::transaction) struct LockAges(BTreeMap<Seq, LockAge>);

#[derive(Clone, Copy, Debug)]
struct LockAge {
    since: Mono,
    query_at: Mono,
}

impl LockAges {
    /// T8: asks the coordinator of each lock older than [`QUERY_AFTER`] whether its transaction
    /// committed. Q6: marks each lock older than [`STUCK_AFTER`] as stuck.
    pub(in crate::replica::transaction) fn poll(
        &mut self,
        now: Mono,
        table: &Table,
        queue: &mut Queue,
        mutant: ActiveMutant,
        out: &mut Outputs,
    ) {
        let may_be_stuck = !mutant.is(Mutant::StallSpreads);

        for seq in table.prepares().filter(|seq| table.is_open(*seq)) {
            let Some(prepare) = table.prepare_at(seq) else {
                continue;
            };
            // The age counts from the first tick that sees the lock, so a new head handles the
            // prepares that it inherits like its own.
            let age = self.0.entry(seq).or_insert(LockAge {
                since: now,
                query_at: now.plus(QUERY_AFTER),
            });
            if now.since(age.since) >= STUCK_AFTER && may_be_stuck {
                queue.mark_stuck(Blocker::Prepare(seq), &prepare.locks);
            }
            // T8: a participant that has voted must not release its locks by a timeout, because the
            // home may have committed. It can only keep asking.
            if now < age.query_at {
                continue;
            }
            let (attempt, home) = (prepare.attempt, prepare.home.clone());
            // An earlier query got no verdict, so the home may have another head by now.
            if now.since(age.since) > REPEAT_EVERY {
                out.transactions
                    .push(TransactionOutput::Locate(home.clone()));
            }
            age.query_at = now.plus(REPEAT_EVERY);
            out.transactions.push(TransactionOutput::Send {
                key: home.clone(),
                body: TransactionBody::Query { attempt, home },
            });
        }
    }

    /// Forgets the prepare at `seq`, because its resolve is in the log.
    pub(super) fn remove(&mut self, seq: Seq) {
        self.0.remove(&seq);
    }

    /// Returns the age of the oldest lock, and the home key of its transaction.
    pub(in crate::replica::transaction) fn oldest(
        &self,
        now: Mono,
        table: &Table,
    ) -> Option<(Duration, Bytes)> {
        let (seq, age) = self.0.first_key_value()?;
        let home = table.prepare_at(*seq)?.home.clone();
        Some((now.since(age.since), home))
    }
}
