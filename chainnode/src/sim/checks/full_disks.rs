//! The oracle's check of rule D1: the head admits a write only if the disks of all members have
//! space for it.

use catena_proto::batch::{Batch, ChangeOp};
use catena_proto::ids::Seq;
use catena_proto::internal::transaction::{Transaction, batch_of};
use catena_proto::message::Shortage;
use catena_proto::op::{Command, Expect, RequestId, WriteOp};
use catena_proto::record::NewValue;

use crate::replica::{Refusal, Replica};
use crate::sim::cluster::world::World;

/// The numbers of rule D1, which the oracle does not take from the code that it checks.
const MARKER_BYTES: usize = 64;
const MARKERS_BYTES_MAX: usize = 8 << 20;
const FREE_OVERWRITES_MAX: usize = 2;

/// A head's account of markers before a request. The oracle checks each change of it.
pub(in crate::sim) struct MarkerAccount {
    used_bytes: usize,
    /// The size of the request's markers, or `None` if it is no batch of markers.
    requested_bytes: Option<usize>,
    id: Option<RequestId>,
    last: Seq,
}

impl MarkerAccount {
    pub(in crate::sim) fn before(head: &Replica, id: Option<RequestId>, command: &Command) -> Self {
        let batch = batch_of(command).filter(|_| !head.spans_shards(command));
        Self {
            used_bytes: head.markers_bytes(),
            requested_bytes: batch.and_then(markers_bytes),
            id,
            last: head.last(),
        }
    }

    /// Returns the amount that must count now, if the head has logged only this request.
    fn expected_bytes(&self, head: &Replica) -> Option<usize> {
        let records = head.uncommitted_records().last()?.decode().ok()?;
        let (seq, record) = records.into_iter().last()?;
        if seq != self.last.next() || record.request != self.id {
            return None;
        }
        let added = self.requested_bytes.filter(|_| !record.effects.is_empty());
        let effects = record.effects.iter();
        let deleted = effects.filter(|row| row.value == NewValue::Gone);
        let freed = deleted.map(|row| row.key.len() + MARKER_BYTES).sum();
        Some((self.used_bytes + added.unwrap_or(0)).saturating_sub(freed))
    }
}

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
        markers: &MarkerAccount,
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
        let bytes_max = self.markers_bytes_max.unwrap_or(MARKERS_BYTES_MAX);
        let fits = |bytes| markers.used_bytes + bytes <= bytes_max;
        let must_be_refused = writes_value && !markers.requested_bytes.is_some_and(fits);
        // A request that waits for a lock or for other shards is admitted later.
        let replica = self.nodes.get(&head).and_then(|node| node.replica.as_ref());
        let status = replica.map(|replica| replica.transaction_status(self.clock(head)));
        let may_wait = status.is_some_and(|status| status.attempts + status.waiters > 0);
        let response = self.replies.iter().rev().find(|(to, _)| *to == request);
        let refusal = response.and_then(|(_, result)| result.as_ref().err());
        let is_right = match refusal {
            Some(Refusal::ReadOnly { node }) => {
                must_be_refused && shortages.iter().any(|s| s.node == *node)
            }
            Some(Refusal::LogFull { node }) => {
                shortages.iter().any(|s| s.node == *node && s.log_full)
            }
            Some(_) => true,
            None => may_wait || shortages.iter().all(|s| !s.log_full && !must_be_refused),
        };
        let is_logged = refusal.is_none() && !may_wait && !shortages.is_empty();
        let miscounted = replica.filter(|_| is_logged).and_then(|head| {
            let (found, expected) = (head.markers_bytes(), markers.expected_bytes(head)?);
            (found != expected).then(|| format!("{found} bytes count instead of {expected}"))
        });
        if !is_right {
            let what = format!("request #{request} got {refusal:?} with shortages {shortages:?}");
            self.oracle
                .report_violation("D1: a full disk refuses new data and nothing else", what);
        } else if let Some(what) = miscounted {
            let what = format!("after request #{request}, {what}");
            self.oracle
                .report_violation("D1: a full disk accepts a bounded amount of markers", what);
        }
    }
}

/// Returns the size with which a batch of markers counts, or `None` for any other batch.
fn markers_bytes(batch: &Batch) -> Option<usize> {
    let requires = |key: &[u8], is_absent: bool| {
        let mut conditions = batch.conditions.iter();
        conditions.any(|each| each.key == key && (each.expect == Expect::Absent) == is_absent)
    };
    let (mut created, mut overwritten, mut is_declared) = (0, Vec::new(), false);
    for change in &batch.changes {
        match &change.op {
            ChangeOp::Delete => is_declared |= requires(&change.key, true),
            ChangeOp::Put { value, ttl: None } if value.len() <= MARKER_BYTES => {
                let bytes = change.key.len() + MARKER_BYTES;
                if requires(&change.key, false) {
                    overwritten.push(bytes);
                } else {
                    created += bytes;
                }
            }
            _ => return None,
        }
    }
    let counted: usize = overwritten.iter().skip(FREE_OVERWRITES_MAX).sum();
    (is_declared && batch.otherwise.is_empty()).then_some(created + counted)
}
