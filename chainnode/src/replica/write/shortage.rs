//! Admission of writes while a member is short of disk space (rule D1).
//!
//! Each member sends its own shortage, or a worse one from further down, up the chain with every
//! `Commit`. The head refuses what that member could not store, so the chain does not fill with
//! records that cannot commit and that deletes would have to wait behind.
//!
//! Each member also reports the head node's share of the room in its reserve (`space_need`). It
//! measures that on its disk (`crate::space::disk`), so the bound outlives a restart or a new head.

use std::cmp::Reverse;

use catena_proto::ids::NodeId;
use catena_proto::message::Shortage;

use super::growth::{KnownRows, Proposal};
use super::preread::PrereadRows;
use super::space_need::{SpaceNeed, need_of};
use crate::replica::Writer;
use crate::replica::{Mutant, Refusal, Replica};

/// A replica's knowledge of full disks in its chain.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::replica) struct Shortages {
    /// True if this node has no space for more data.
    disk_full: bool,
    /// True if this node's log has no space for any record.
    log_full: bool,
    /// The bytes of records after which this node needs its remaining space for flushes and
    /// compactions, or `None` if the disk has not been measured.
    reserve_room_bytes: Option<u64>,
    /// The successor's latest report. It outlives the link, so a member that restarts on a full
    /// disk does not return to a backlog of writes.
    downstream: Option<Shortage>,
    /// The bytes that this node's other heads have in flight to full disks.
    other_shards_bytes: usize,
}

impl Shortages {
    pub(in crate::replica) const fn set_disk_full(&mut self, is_full: bool) {
        self.disk_full = is_full;
    }

    pub(in crate::replica) const fn set_log_full(&mut self, is_full: bool) {
        self.log_full = is_full;
    }

    pub(in crate::replica) const fn set_reserve_room(&mut self, bytes: u64) {
        self.reserve_room_bytes = Some(bytes);
    }

    pub(in crate::replica) const fn set_other_shards_bytes(&mut self, bytes: usize) {
        self.other_shards_bytes = bytes;
    }

    pub(in crate::replica) const fn other_shards_bytes(&self) -> usize {
        self.other_shards_bytes
    }

    pub(in crate::replica) const fn on_commit(&mut self, downstream: Option<Shortage>) {
        self.downstream = downstream;
    }
}

impl Replica {
    /// Returns this node's own disk space shortage, if its disk or log is full.
    #[must_use]
    pub fn own_shortage(&self) -> Option<Shortage> {
        let Shortages {
            disk_full,
            log_full,
            reserve_room_bytes,
            ..
        } = self.shortages;
        let reserve_room_bytes = reserve_room_bytes.unwrap_or(u64::MAX);
        (disk_full || log_full).then_some(Shortage {
            node: self.id.node,
            log_full,
            accepts_markers: reserve_room_bytes > 0,
            reserve_room_bytes,
        })
    }

    /// Returns the worst disk space shortage among the members from this one to the tail. Of equal
    /// shortages, returns the nearest.
    pub(in crate::replica) fn shortage(&self) -> Option<Shortage> {
        let downstream = self.shortages.downstream.filter(|shortage| {
            self.is_downstream(shortage.node) && !self.has_mutant(Mutant::FullMemberIgnored)
        });
        let severity =
            |shortage: Shortage| (shortage.log_full, Reverse(shortage.reserve_room_bytes));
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
    /// Refuses a command for which a member or a quota has no space.
    pub(in crate::replica) fn check_space(
        &mut self,
        proposal: Proposal<'_>,
        prior: Option<&PrereadRows>,
    ) -> Result<(), Refusal> {
        self.check_disks(proposal, prior)?;
        self.check_quotas(proposal, prior)
    }

    fn check_disks(
        &self,
        proposal: Proposal<'_>,
        prior: Option<&PrereadRows>,
    ) -> Result<(), Refusal> {
        let Some(shortage) = self.shortage else {
            return Ok(());
        };
        let rows = KnownRows {
            current: &|key| self.current(key, prior),
            has_replaced_rows: false,
            unread_bytes: &|_| 0,
            counts: &|_| true,
            stamps: self.stamps,
        };
        let has_room = match need_of(proposal, &rows, self.mutant)? {
            SpaceNeed::Nothing => !self.mutant.is(Mutant::FullDiskRefusesDeletes),
            SpaceNeed::Reserve(bytes) => {
                // The member may not have counted the records that are on their way to it.
                let logged_bytes = (self.uncommitted_bytes + self.batch.bytes()) as u64;
                bytes.saturating_add(logged_bytes) <= shortage.reserve_room_bytes
                    || self.mutant.is(Mutant::MarkersNotBounded)
            }
            SpaceNeed::Data => false,
        };
        let node = shortage.node;
        has_room.then_some(()).ok_or(Refusal::ReadOnly { node })
    }
}
