//! The oracle's check of rule D1: the head admits a write only if the disks of all members have
//! space for it.

use catena_proto::batch::{Batch, ChangeOp};
use catena_proto::internal::transaction::Transaction;
use catena_proto::message::Shortage;
use catena_proto::op::{Command, Expect, WriteOp};

use crate::replica::{Refusal, Replica};
use crate::sim::cluster::world::World;

impl World {
    /// Returns the members' disk space shortages if node `head` must already know them all, because
    /// it heads a chain whose members are running and linked, with no message in flight.
    pub(in crate::sim) fn settled_shortages(&self, head: u64) -> Option<Vec<Shortage>> {
        let running = |n: u64| {
            let node = self.nodes.get(&n).filter(|node| node.paused.is_none())?;
            node.replica.as_ref()
        };
        let chain = running(head)?.chain()?;
        let members = chain.members.iter().map(|m| running(m.node.get()));
        let members: Vec<&Replica> = members.collect::<Option<_>>()?;
        let is_settled = chain.members.first()?.node.get() == head
            && self.partitioned.is_empty()
            && self.links.values().all(|link| link.is_empty())
            && members.iter().all(|member| member.chain() == Some(chain))
            && members
                .windows(2)
                .all(|pair| pair[0].replicates_to(pair[1]));
        is_settled.then(|| members.iter().filter_map(|m| m.own_shortage()).collect())
    }

    /// Checks the head's immediate response to a request that is not a retry.
    pub(in crate::sim) fn check_admission(
        &mut self,
        head: u64,
        request: u64,
        shortages: &[Shortage],
    ) {
        let writes_value = match self.requests.get(&request) {
            Some(Command::Write { op, .. }) => !matches!(op, WriteOp::Delete),
            Some(Command::Batch(batch) | Command::Transaction(Transaction { batch, .. })) => {
                [&batch.changes, &batch.otherwise]
                    .into_iter()
                    .flatten()
                    .any(|change| !matches!(change.op, ChangeOp::Delete))
            }
            Some(Command::LoadRows(_)) => true,
            _ => false,
        };
        // Whether a batch of markers is admitted depends on the earlier ones.
        let may_pass = match self.requests.get(&request) {
            Some(Command::Batch(batch)) => declares_markers(batch),
            Some(Command::Transaction(transaction)) => declares_markers(&transaction.batch),
            _ => false,
        };
        let must_be_refused = writes_value && !may_pass;
        // A request that waits for a lock or for other shards is admitted later.
        let replica = self.nodes.get(&head).and_then(|node| node.replica.as_ref());
        let status = replica.map(|replica| replica.transaction_status(self.clock(head)));
        let may_wait = status.is_some_and(|status| status.attempts + status.waiters > 0);
        let response = self.replies.iter().rev().find(|(to, _)| *to == request);
        let refusal = response.and_then(|(_, result)| result.as_ref().err());
        let is_right = match refusal {
            Some(Refusal::ReadOnly { node }) => {
                writes_value && shortages.iter().any(|s| s.node == *node)
            }
            Some(Refusal::LogFull { node }) => {
                shortages.iter().any(|s| s.node == *node && s.log_full)
            }
            Some(_) => true,
            None => may_wait || shortages.iter().all(|s| !s.log_full && !must_be_refused),
        };
        if !is_right {
            let what = format!("request #{request} got {refusal:?} with shortages {shortages:?}");
            self.oracle
                .report_violation("D1: a full disk refuses new data and nothing else", what);
        }
    }
}

/// Returns true if a batch deletes a row that it requires to be absent.
fn declares_markers(batch: &Batch) -> bool {
    batch.changes.iter().any(|change| {
        let mut conditions = batch.conditions.iter();
        change.op == ChangeOp::Delete
            && conditions.any(|each| each.key == change.key && each.expect == Expect::Absent)
    })
}
