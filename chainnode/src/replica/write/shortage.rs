//! Admission of writes while a member is short of disk space (rule D1).
//!
//! Each member sends its own shortage, or a worse one from further down, up the chain with every
//! `Commit`. The head refuses what that member could not store, so the chain does not fill with
//! records that cannot commit and that deletes would have to wait behind.
//!
//! A layer that keeps a history, such as the listener for etcd clients, deletes by putting a small
//! *marker*, and removes the data later. Each member reports whether it has room for markers. It
//! measures that on its disk (`crate::space`), so the bound covers all its shards and outlives a
//! restart or a new head.

use std::collections::BTreeSet;

use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::ids::NodeId;
use catena_proto::internal::turn::is_stamp;
use catena_proto::message::Shortage;
use catena_proto::op::{Command, Expect, WriteOp};

use crate::replica::writer::Writer;
use crate::replica::{Mutant, Refusal, Replica};

/// The largest value that a renewal may write on a full disk. It exceeds the largest row of a lock.
const RENEWAL_BYTES_MAX: usize = 8 << 10;
/// The largest value of a marker.
const MARKER_BYTES_MAX: usize = 64;
/// The markers in a batch that need no room, because their rows must exist. A layer writes a few
/// rows of its own when it removes data, and that must work when the room for markers is used up.
const FREE_OVERWRITES_MAX: usize = 2;

/// A replica's knowledge of full disks in its chain.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::replica) struct Shortages {
    /// True if this node has no space for more data.
    disk_full: bool,
    /// True if this node's log has no space for any record.
    log_full: bool,
    /// True if this node's remaining space is needed for flushes and compactions.
    reserve_spent: bool,
    /// The successor's latest report. It outlives the link, so a member that restarts on a full
    /// disk does not return to a backlog of writes.
    downstream: Option<Shortage>,
}

impl Shortages {
    pub(in crate::replica) const fn set_disk_full(&mut self, is_full: bool) {
        self.disk_full = is_full;
    }

    pub(in crate::replica) const fn set_log_full(&mut self, is_full: bool) {
        self.log_full = is_full;
    }

    pub(in crate::replica) const fn set_reserve_spent(&mut self, is_spent: bool) {
        self.reserve_spent = is_spent;
    }

    pub(in crate::replica) const fn on_commit(&mut self, downstream: Option<Shortage>) {
        self.downstream = downstream;
    }
}

/// The disk space that a command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SpaceNeed {
    /// The command only deletes rows, or overwrites small ones.
    Nothing,
    Markers,
    Data,
}

impl Replica {
    /// Returns this node's own disk space shortage, if its disk or log is full.
    #[must_use]
    pub fn own_shortage(&self) -> Option<Shortage> {
        let Shortages {
            disk_full,
            log_full,
            reserve_spent,
            ..
        } = self.shortages;
        (disk_full || log_full).then_some(Shortage {
            node: self.id.node,
            log_full,
            accepts_markers: !reserve_spent,
        })
    }

    /// Returns the worst disk space shortage among the members from this one to the tail. Of equal
    /// shortages, returns the nearest.
    pub(in crate::replica) fn shortage(&self) -> Option<Shortage> {
        let downstream = self.shortages.downstream.filter(|shortage| {
            self.is_downstream(shortage.node) && !self.has_mutant(Mutant::FullMemberIgnored)
        });
        let severity = |shortage: Shortage| (shortage.log_full, !shortage.accepts_markers);
        match (self.own_shortage(), downstream) {
            (Some(own), Some(other)) if severity(other) > severity(own) => Some(other),
            (own, other) => own.or(other),
        }
    }

    /// Returns true if a request was executed before, so that a full disk does not refuse its
    /// retry.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn has_executed(&self, id: catena_proto::op::RequestId) -> bool {
        matches!(
            self.sessions.lookup(id),
            crate::replica::session::sessions::RequestStatus::Done(_)
        )
    }

    fn is_downstream(&self, node: NodeId) -> bool {
        let position = |node| self.chain()?.position(node);
        position(self.id.node).is_some_and(|own| position(node) > Some(own))
    }
}

impl Writer<'_> {
    /// Refuses a command for which a member has no space.
    pub(super) fn check_space(&self, command: &Command) -> Result<(), Refusal> {
        let Some(shortage) = self.shortage else {
            return Ok(());
        };
        self.check_space_for(match space_need(command) {
            SpaceNeed::Nothing => false,
            SpaceNeed::Markers if self.mutant.is(Mutant::MarkersNotBounded) => false,
            SpaceNeed::Markers => !shortage.accepts_markers,
            SpaceNeed::Data => true,
        })
    }

    /// Like [`Self::check_space`], for any write.
    pub(in crate::replica) fn check_space_for(&self, adds_data: bool) -> Result<(), Refusal> {
        match self.shortage {
            Some(Shortage { node, .. })
                if adds_data || self.mutant.is(Mutant::FullDiskRefusesDeletes) =>
            {
                Err(Refusal::ReadOnly { node })
            }
            _ => Ok(()),
        }
    }
}

fn space_need(command: &Command) -> SpaceNeed {
    if !adds_data(command) {
        return SpaceNeed::Nothing;
    }
    // Ordinary small writes must not use up the room for markers.
    let markers = match command {
        Command::Transaction(whole) if whole.has_markers() => new_markers(&whole.batch),
        _ => None,
    };
    match markers {
        Some(0) => SpaceNeed::Nothing,
        Some(_) => SpaceNeed::Markers,
        None => SpaceNeed::Data,
    }
}

/// Returns true if a command can add data. A new TTL counts, because it rewrites a row of any size.
fn adds_data(command: &Command) -> bool {
    match command {
        Command::Write { op, .. } => *op != WriteOp::Delete,
        Command::Batch(batch) => batch_adds_data(batch),
        Command::Transaction(transaction) => batch_adds_data(&transaction.batch),
        Command::LoadRows(_) => true,
        Command::OpenSession
        | Command::CloseSession(_)
        | Command::RaiseVersions(_)
        | Command::Turn(_) => false,
    }
}

pub(in crate::replica) fn batch_adds_data(batch: &Batch) -> bool {
    let mut changes = batch.changes.iter().chain(&batch.otherwise);
    changes.any(|change| change.op != ChangeOp::Delete) && !is_renewal(batch)
}

/// Returns true if a batch only puts one small row again with a TTL, and cannot make it larger.
/// Locks and etcd leases are renewed so, and expiry goes on while a disk is full.
fn is_renewal(batch: &Batch) -> bool {
    let ([Change { key, op }], []) = (&batch.changes[..], &batch.otherwise[..]) else {
        return false;
    };
    let ChangeOp::Put { value, ttl } = op else {
        return false;
    };
    let keeps_size = |condition: &Condition| match &condition.expect {
        _ if condition.key != key => false,
        Expect::Value(old) => old == value,
        Expect::Present => value.is_empty(),
        Expect::Version(_) | Expect::Absent => false,
    };
    ttl.is_some() && value.len() <= RENEWAL_BYTES_MAX && batch.conditions.iter().any(keeps_size)
}

/// Returns the number of markers in a batch that need room, or `None` if it has other changes than
/// deletes and small puts.
fn new_markers(batch: &Batch) -> Option<usize> {
    let is_allowed = |change: &Change| match &change.op {
        ChangeOp::Put { value, ttl } => value.len() <= MARKER_BYTES_MAX && ttl.is_none(),
        op => *op == ChangeOp::Delete,
    };
    if !batch.otherwise.is_empty() || !batch.changes.iter().all(is_allowed) {
        return None;
    }
    let mut present = BTreeSet::new();
    for Condition { key, expect } in &batch.conditions {
        match expect {
            Expect::Absent => continue,
            Expect::Version(version) if is_stamp(*version) => continue,
            Expect::Present | Expect::Version(_) | Expect::Value(_) => present.insert(key),
        };
    }
    let puts = batch
        .changes
        .iter()
        .filter(|change| change.op != ChangeOp::Delete);
    let overwrites = puts.clone().filter(|put| present.contains(&put.key));
    Some(puts.count() - overwrites.take(FREE_OVERWRITES_MAX).count())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use catena_proto::internal::markers;
    use catena_proto::internal::turn::stamp_from;

    use super::*;

    /// Returns a batch that puts `k`, deletes `flag`, and has these conditions.
    fn marking(value_bytes: usize, conditions: &[(&'static str, Expect)]) -> Command {
        let condition = |(key, expect): &(&'static str, Expect)| Condition {
            key: (*key).into(),
            expect: expect.clone(),
        };
        let put = ChangeOp::Put {
            value: vec![0; value_bytes].into(),
            ttl: None,
        };
        let changes = [("k", put), ("flag", ChangeOp::Delete)];
        let change = |(key, op): (&'static str, ChangeOp)| Change {
            key: key.into(),
            op,
        };
        let batch = Batch {
            conditions: conditions.iter().map(condition).collect(),
            changes: changes.map(change).into(),
            ..Batch::default()
        };
        markers::parse_batch(batch)
    }

    #[test]
    fn only_small_puts_in_a_declared_batch_are_markers() {
        let declared = [("flag", Expect::Absent)];
        let marker = marking(MARKER_BYTES_MAX, &declared);
        assert_eq!(space_need(&marker), SpaceNeed::Markers);
        let overwriting = marking(0, &[declared[0].clone(), ("k", Expect::Present)]);
        assert_eq!(space_need(&overwriting), SpaceNeed::Nothing);
        let stamp = ("k", Expect::Version(stamp_from(7)));
        let creating = marking(0, &[declared[0].clone(), stamp]);
        assert_eq!(space_need(&creating), SpaceNeed::Markers);
        for other in [
            marking(MARKER_BYTES_MAX + 1, &declared),
            marking(0, &[]),
            marking(0, &[("flag", Expect::Present), ("k", Expect::Absent)]),
        ] {
            assert_eq!(space_need(&other), SpaceNeed::Data);
        }
    }

    #[test]
    fn only_a_few_overwrites_in_a_batch_are_free() {
        let Command::Batch(mut batch) = marking(0, &[]) else {
            unreachable!("it is a batch");
        };
        let put = batch.changes.remove(0).op;
        for key in (0..100).map(|number| Bytes::from(vec![number])) {
            let (expect, op) = (Expect::Present, put.clone());
            batch.changes.push(Change {
                key: key.clone(),
                op,
            });
            batch.conditions.push(Condition { key, expect });
        }
        assert_eq!(new_markers(&batch), Some(98));
    }

    #[test]
    fn only_a_put_that_cannot_grow_its_row_is_a_renewal() {
        let adds = |(checked, expect): (&'static str, Expect), value: &Bytes, has_ttl: bool| {
            let ttl = has_ttl.then_some(Duration::from_secs(5));
            let (key, value) = (checked.into(), value.clone());
            batch_adds_data(&Batch {
                conditions: vec![Condition { key, expect }],
                changes: vec![Change {
                    key: "k".into(),
                    op: ChangeOp::Put { value, ttl },
                }],
                ..Batch::default()
            })
        };
        let (empty, small) = (&Bytes::new(), &Bytes::from("holder"));
        let large = &Bytes::from(vec![0; RENEWAL_BYTES_MAX + 1]);
        let equals = |value: &Bytes| Expect::Value(value.clone());
        assert!(!adds(("k", equals(small)), small, true));
        assert!(!adds(("k", Expect::Present), empty, true));
        assert!(adds(("k", equals(small)), small, false));
        assert!(adds(("k", equals(empty)), small, true));
        assert!(adds(("k", equals(large)), large, true));
        assert!(adds(("k", Expect::Present), small, true));
        assert!(adds(("k", Expect::Absent), empty, true));
        assert!(adds(("other", equals(small)), small, true));
    }
}
