//! Admission of writes while a member is short of disk space (rule D1).
//!
//! Each member sends its own shortage, or a worse one from further down, up the chain with every
//! `Commit`. The head refuses what that member could not store, so the chain does not fill with
//! records that cannot commit and that deletes would have to wait behind.
//!
//! A layer that keeps a history, such as the listener for etcd clients, deletes by putting a small
//! *marker*, and removes the data later. The head admits a bounded amount of such markers.

use std::collections::BTreeSet;

use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::ids::NodeId;
use catena_proto::message::Shortage;
use catena_proto::op::{Command, Expect, WriteOp};
use catena_proto::record::{Effect, NewValue};

use crate::replica::{Mutant, Refusal, Replica};

/// The largest value that a renewal may write on a full disk. It exceeds the largest row of a lock.
const RENEWAL_BYTES_MAX: usize = 8 << 10;
/// The largest value of a marker. Each counts with this size.
const MARKER_BYTES_MAX: usize = 64;
/// The markers that a head admits during one shortage, beyond the rows that are deleted. The
/// largest batch fits, and a log that cannot be trimmed has room for the deletes that follow.
const MARKERS_BYTES_MAX: usize = 8 << 20;
/// The puts of a batch of markers that do not count, because their rows must exist. A layer needs a
/// few for its own rows. Without a limit, batches of any size could pass again and again.
const FREE_OVERWRITES_MAX: usize = 2;

/// A replica's knowledge of full disks in its chain.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::replica) struct Shortages {
    /// True if this node has no space for more data.
    pub(in crate::replica) disk_full: bool,
    /// True if this node's log has no space for any record.
    pub(in crate::replica) log_full: bool,
    /// The successor's latest report. It outlives the link, so a member that restarts on a full
    /// disk does not return to a backlog of writes.
    pub(in crate::replica) downstream: Option<Shortage>,
    /// The markers that this replica has admitted as the head, less the rows deleted since.
    markers_bytes: usize,
    /// The simulation's replacement for [`MARKERS_BYTES_MAX`].
    markers_bytes_max: Option<usize>,
}

impl Shortages {
    /// Returns the size of a command's markers, or `None` if it is no batch of markers or exceeds
    /// what is left for them.
    fn admit_markers(&self, command: &Command) -> Option<usize> {
        let bytes = match command {
            Command::Batch(batch) => markers_bytes(batch),
            Command::Transaction(transaction) => markers_bytes(&transaction.batch),
            _ => None,
        };
        let bytes_max = self.markers_bytes_max.unwrap_or(MARKERS_BYTES_MAX);
        bytes.filter(|bytes| self.markers_bytes + bytes <= bytes_max)
    }

    /// Accounts for a record, whose command was admitted with `markers_bytes`.
    pub(in crate::replica) fn on_record(&mut self, markers_bytes: usize, effects: &[Effect]) {
        // A batch whose condition fails has no effects.
        if self.markers_bytes + markers_bytes == 0 || effects.is_empty() {
            return;
        }
        let deleted = effects.iter().filter(|row| row.value == NewValue::Gone);
        let freed = deleted.map(|row| marker_bytes(&row.key)).sum();
        self.markers_bytes = (self.markers_bytes + markers_bytes).saturating_sub(freed);
    }
}

impl Replica {
    /// Returns this node's own disk space shortage, if its disk or log is full.
    #[must_use]
    pub fn own_shortage(&self) -> Option<Shortage> {
        let Shortages {
            disk_full,
            log_full,
            ..
        } = self.shortages;
        let node = self.id.node;
        (disk_full || log_full).then_some(Shortage { node, log_full })
    }

    /// Returns the worst disk space shortage among the members from this one to the tail. Of equal
    /// shortages, returns the nearest.
    pub(in crate::replica) fn shortage(&self) -> Option<Shortage> {
        let downstream = self.shortages.downstream.filter(|shortage| {
            self.is_downstream(shortage.node) && !self.has_mutant(Mutant::FullMemberIgnored)
        });
        match (self.own_shortage(), downstream) {
            (Some(own), Some(other)) if other.log_full && !own.log_full => Some(other),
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

    /// Lowers the amount of markers that this replica admits as the head.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) const fn limit_markers(&mut self, bytes_max: Option<usize>) {
        self.shortages.markers_bytes_max = bytes_max;
    }

    /// Returns the amount of markers that counts against the limit.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) const fn markers_bytes(&self) -> usize {
        self.shortages.markers_bytes
    }

    fn is_downstream(&self, node: NodeId) -> bool {
        let position = |node| self.chain()?.position(node);
        position(self.id.node).is_some_and(|own| position(node) > Some(own))
    }

    /// Refuses a command that adds data while a member's disk is full. Returns the size of the
    /// markers that it admits nevertheless.
    pub(in crate::replica) fn check_space(&mut self, command: &Command) -> Result<usize, Refusal> {
        if self.shortage().is_none() {
            self.shortages.markers_bytes = 0;
            return Ok(0);
        }
        let markers_bytes = self.shortages.admit_markers(command);
        self.check_space_for(markers_bytes.is_none() && adds_data(command))?;
        let counted = markers_bytes.filter(|_| !self.has_mutant(Mutant::MarkersNotCounted));
        Ok(counted.unwrap_or(0))
    }

    /// Like [`Self::check_space`], for any write.
    pub(in crate::replica) fn check_space_for(&self, adds_data: bool) -> Result<(), Refusal> {
        match self.shortage() {
            Some(Shortage { node, .. })
                if adds_data || self.has_mutant(Mutant::FullDiskRefusesDeletes) =>
            {
                Err(Refusal::ReadOnly { node })
            }
            _ => Ok(()),
        }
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

/// Returns the size with which a batch of markers counts, or `None` for any other batch.
///
/// Such a batch has only deletes and small puts, and declares itself by deleting a row that it
/// requires to be absent. Ordinary small writes would otherwise use up the room for markers.
fn markers_bytes(batch: &Batch) -> Option<usize> {
    let is_allowed = |change: &Change| match &change.op {
        ChangeOp::Put { value, ttl } => value.len() <= MARKER_BYTES_MAX && ttl.is_none(),
        op => *op == ChangeOp::Delete,
    };
    if !batch.otherwise.is_empty() || !batch.changes.iter().all(is_allowed) {
        return None;
    }
    let (mut absent, mut present) = (BTreeSet::new(), BTreeSet::new());
    for Condition { key, expect } in &batch.conditions {
        match expect {
            Expect::Absent => absent.insert(key),
            Expect::Present | Expect::Version(_) | Expect::Value(_) => present.insert(key),
        };
    }
    let (mut is_declared, mut bytes, mut free) = (false, 0, FREE_OVERWRITES_MAX);
    for Change { key, op } in &batch.changes {
        if *op == ChangeOp::Delete {
            is_declared |= absent.contains(key);
        } else if free > 0 && present.contains(key) {
            free -= 1;
        } else {
            bytes += marker_bytes(key);
        }
    }
    is_declared.then_some(bytes)
}

const fn marker_bytes(key: &[u8]) -> usize {
    key.len() + MARKER_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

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
        Command::Batch(batch)
    }

    #[test]
    fn declared_markers_are_admitted_up_to_a_limit_which_deletes_raise() {
        let declared = [("flag", Expect::Absent)];
        let marker = marking(MARKER_BYTES_MAX, &declared);
        let overwriting = marking(0, &[declared[0].clone(), ("k", Expect::Present)]);
        let effect = |value| Effect {
            key: "k".into(),
            value,
            expires: None,
        };
        let mut shortages = Shortages::default();
        for refused in [
            marking(MARKER_BYTES_MAX + 1, &declared),
            marking(0, &[]),
            marking(0, &[("flag", Expect::Present), ("k", Expect::Absent)]),
        ] {
            assert_eq!(shortages.admit_markers(&refused), None);
        }
        shortages.on_record(MARKERS_BYTES_MAX, &[]);
        for _ in 0..MARKERS_BYTES_MAX / marker_bytes(b"k") {
            let bytes = shortages.admit_markers(&marker).expect("room");
            shortages.on_record(bytes, &[effect(NewValue::Whole(Bytes::new()))]);
        }
        assert_eq!(shortages.admit_markers(&marker), None);
        assert_eq!(shortages.admit_markers(&overwriting), Some(0));
        shortages.on_record(0, &[effect(NewValue::Gone)]);
        assert!(shortages.admit_markers(&marker).is_some());
    }

    #[test]
    fn only_a_few_overwrites_in_a_batch_are_free() {
        let Command::Batch(mut batch) = marking(0, &[("flag", Expect::Absent)]) else {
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
        assert_eq!(markers_bytes(&batch), Some(98 * marker_bytes(b"k")));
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
