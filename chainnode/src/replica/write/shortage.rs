//! Admission of writes while a member is short of disk space (rule D1).
//!
//! Each member sends its own shortage, or a worse one from further down, up the chain with every
//! `Commit`. The head refuses what that member could not store, so the chain does not fill with
//! records that cannot commit and that deletes would have to wait behind.

use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::ids::NodeId;
use catena_proto::message::Shortage;
use catena_proto::op::{Command, Expect, WriteOp};

use crate::replica::{Mutant, Refusal, Replica};

/// The largest value that a renewal may write on a full disk. It exceeds the largest row of a lock.
const RENEWAL_BYTES_MAX: usize = 8 << 10;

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

    fn is_downstream(&self, node: NodeId) -> bool {
        let position = |node| self.chain()?.position(node);
        position(self.id.node).is_some_and(|own| position(node) > Some(own))
    }

    /// Refuses a command that adds data while a member's disk is full.
    pub(in crate::replica) fn check_space(&self, command: &Command) -> Result<(), Refusal> {
        self.shortage()
            .map_or(Ok(()), |_| self.check_space_for(adds_data(command)))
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;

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
