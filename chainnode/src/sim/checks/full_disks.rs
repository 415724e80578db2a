//! The oracle's check of rule D1: the head admits a write only if the disks of all members have
//! space for it.

use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::message::Shortage;
use catena_proto::op::{Command, Expect, WriteOp};
use catena_proto::transaction::{Transaction, batch_of};
use catena_proto::turn::Reserve;

use crate::replica::{Refusal, Replica};
use crate::sim::cluster::world::World;

/// The numbers of rule D1, which the oracle does not take from the code that it checks.
const MARKER_BYTES: usize = 64;
const RENEWAL_BYTES: usize = 512;
const FREE_OVERWRITES_MAX: usize = 2;
const KEPT_BYTES: u64 = 384 << 10;
/// The size up to which a batch fits into a tight reserve.
const SMALL_BATCH_BYTES: usize = 16 << 10;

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

    /// Returns true if a command does more than delete and renew rows, or `None` if that depends
    /// on more than the rows that node `head` has applied.
    pub(in crate::sim) fn adds_data(&self, head: u64, command: &Command) -> Option<bool> {
        let batch = match command {
            Command::Batch(batch) | Command::Transaction(Transaction { batch, .. }) => batch,
            Command::Write { op, .. } => return Some(*op != WriteOp::Delete),
            other => return Some(matches!(other, Command::LoadRows(_))),
        };
        let node = self.nodes.get(&head)?;
        let replica = node.replica.as_ref()?;
        let is_applied = replica.applied() == replica.last() && !replica.spans_shards(command);
        if reserve_of(command) == Some(Reserve::Freeing) {
            // Scripts have only small values, so the batch needs room only if it grows by a new row.
            let (
                [
                    Change {
                        key,
                        op: ChangeOp::PutKeepingTtl { .. },
                    },
                ],
                [],
                [],
            ) = (
                &batch.changes[..],
                &batch.conditions[..],
                &batch.otherwise[..],
            )
            else {
                return None;
            };
            return is_applied.then(|| node.disk.state.row(key).is_none());
        }
        let adds = |change: &Change| {
            let is_guard =
                |each: &Condition| each.key == change.key && each.expect != Expect::Absent;
            let new_bytes = match &change.op {
                ChangeOp::Delete => return Some(false),
                ChangeOp::SetTtl { .. } => None,
                ChangeOp::Put {
                    value,
                    ttl: Some(_),
                } if batch.conditions.iter().any(is_guard) => Some(value.len()),
                _ => return Some(true),
            };
            let is_decided = |each: &Condition| is_guard(each) && each.expect == Expect::Present;
            let is_known =
                is_applied && batch.otherwise.is_empty() && batch.conditions.iter().all(is_decided);
            let old_bytes = node.disk.state.row(&change.key).map(|row| row.value.len());
            let exceeds = |old: usize| new_bytes.unwrap_or(old) > old.min(RENEWAL_BYTES);
            is_known.then(|| old_bytes.is_some_and(exceeds))
        };
        let verdicts = Vec::from_iter(batch.changes.iter().chain(&batch.otherwise).map(adds));
        let does_add = verdicts.contains(&Some(true));
        (does_add || !verdicts.contains(&None)).then_some(does_add)
    }

    /// Checks the head's immediate response to a request that is not a retry.
    pub(in crate::sim) fn check_admission(
        &mut self,
        head: u64,
        request: u64,
        adds_data: bool,
        shortages: &[Shortage],
    ) {
        let replica = self.nodes.get(&head).and_then(|node| node.replica.as_ref());
        let is_local = |command: &&Command| replica.is_some_and(|head| !head.spans_shards(command));
        let batch = self.requests.get(&request).filter(is_local);
        let markers = batch.and_then(batch_of).and_then(new_markers);
        let reserve = self.requests.get(&request).and_then(reserve_of);
        // The oracle does not count bytes, on which the admission of these depends.
        if matches!(reserve, Some(Reserve::Taking(_)))
            || reserve.is_some()
                && (self.requests.get(&request).and_then(batch_of))
                    .is_some_and(|batch| batch.bytes() > SMALL_BATCH_BYTES)
        {
            return;
        }
        let refuses = |member: &Shortage| {
            let has_only_kept_room = member.reserve_room_bytes <= KEPT_BYTES;
            match (markers, reserve) {
                (Some(markers), _) => markers > 0 && has_only_kept_room,
                (None, Some(Reserve::Growing)) => adds_data && has_only_kept_room,
                (None, Some(_)) => adds_data && member.reserve_room_bytes == 0,
                (None, None) => adds_data,
            }
        };
        // A request that waits for a lock or for other shards is admitted later.
        let status = replica.map(|replica| replica.transaction_status(self.clock(head)));
        let may_wait = status.is_some_and(|status| status.attempts + status.waiters > 0);
        let response = self.replies.iter().rev().find(|(to, _)| *to == request);
        let refusal = response.and_then(|(_, result)| result.as_ref().err());
        let is_right = match refusal {
            Some(Refusal::ReadOnly { node }) => {
                shortages.iter().any(|s| s.node == *node && refuses(s))
            }
            Some(Refusal::LogFull { node }) => {
                shortages.iter().any(|s| s.node == *node && s.log_full)
            }
            Some(_) => true,
            None => may_wait || shortages.iter().all(|s| !s.log_full && !refuses(s)),
        };
        if !is_right {
            let what = format!("request #{request} got {refusal:?} with shortages {shortages:?}");
            self.oracle
                .report_violation("D1: a full disk refuses new data and nothing else", what);
        }
    }
}

fn reserve_of(command: &Command) -> Option<Reserve> {
    match command {
        Command::Transaction(whole) => whole.reserve(),
        _ => None,
    }
}

/// Returns the number of markers in a batch that need room, or `None` for any other batch.
fn new_markers(batch: &Batch) -> Option<usize> {
    let requires = |key: &[u8], is_absent: bool| {
        let mut conditions = batch.conditions.iter();
        conditions.any(|each| each.key == key && (each.expect == Expect::Absent) == is_absent)
    };
    let (mut created, mut overwritten, mut is_declared) = (0, 0_usize, false);
    for change in &batch.changes {
        match &change.op {
            ChangeOp::Delete => is_declared |= requires(&change.key, true),
            ChangeOp::Put { value, ttl: None } if value.len() <= MARKER_BYTES => {
                if requires(&change.key, false) {
                    overwritten += 1;
                } else {
                    created += 1;
                }
            }
            _ => return None,
        }
    }
    let counted = overwritten.saturating_sub(FREE_OVERWRITES_MAX);
    (is_declared && batch.otherwise.is_empty()).then_some(created + counted)
}
