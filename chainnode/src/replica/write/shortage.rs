//! Admission of writes while a member is short of disk space (rule D1).
//!
//! Each member sends its own shortage, or a worse one from further down, up the chain with every
//! `Commit`. The head refuses what that member could not store, so the chain does not fill with
//! records that cannot commit and that deletes would have to wait behind.
//!
//! Each member also reports the head node's share of the room in its reserve ([`SpaceNeed`]). It
//! measures that on its disk (`crate::space::disk`), so the bound outlives a restart or a new head.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::message::Shortage;
use catena_proto::op::{Command, Expect, WriteOp};
use catena_proto::transaction::Transaction;
use catena_proto::turn::{Reserve, is_stamp};

use super::batch::first_failed;
use super::growth::{KnownRows, Proposal, Sizes};
use super::preread::PrereadRows;
use crate::replica::mutant::ActiveMutant;
use crate::replica::{Input, Mutant, Refusal, Replica, Writer};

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
            crate::replica::session::RequestStatus::Done(_)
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

/// The largest value whose renewal needs no disk space. Its old version stays until a compaction,
/// so the limit admits the token of a Redis lock, and not the entries of a cache.
const RENEWAL_BYTES_MAX: usize = 512;
/// The same limit for the only change of a batch that compares the value. It exceeds the largest
/// row of a native lock.
const COMPARED_RENEWAL_BYTES_MAX: usize = 8 << 10;
/// The largest value of a marker.
const MARKER_BYTES_MAX: usize = 64;
/// The markers in a batch that need no room, because their rows must exist. A layer writes a few
/// rows of its own when it removes data, and that must work when the room for markers is used up.
const FREE_OVERWRITES_MAX: usize = 2;
/// The values that a freeing batch may write without the reserve, if it does not grow: the header of
/// a queue, and a small job that moves.
const FREEING_BYTES_MAX: u64 = 8 << 10;
/// The last part of the reserve, which only freeing batches may use. Markers, growing batches
/// and further pops therefore cannot take the room in which a worker records a job that it has popped.
const KEPT_BYTES: u64 = 384 << 10;
/// The bytes that a change takes in a record, beside its key and value.
const CHANGE_BYTES: u64 = 8;

/// The disk space that a command needs (rule D1). Unlike a quota, a disk holds a replaced row until
/// a compaction, so it counts what is written as well as the growth.
///
/// A *renewal* sets the TTL of a row that exists, and does not make its value longer. It is judged
/// by the rows that the head has read for the batch anyway, so a put without a condition on its key
/// is never one.
///
/// A layer that keeps a history, such as the listener for etcd clients, must add rows in order to
/// delete. So must a worker that drains a queue. Both declare their batches, which may then use a
/// bounded reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpaceNeed {
    /// The command only deletes rows, or replaces small ones.
    Nothing,
    /// A declared batch is a worker's step, or puts *markers*: small rows that stand for deletions.
    /// It needs this many bytes of room in the reserve.
    Reserve(u64),
    Data,
}

pub(super) fn need_of(
    proposal: Proposal<'_>,
    rows: &KnownRows<'_, '_>,
    mutant: ActiveMutant,
) -> Result<SpaceNeed, Refusal> {
    let adds_data = match (proposal, proposal.batch()) {
        (_, Some(batch)) => !only_deletes_and_renews(batch, rows, mutant)?,
        (Proposal::Command(Command::Write { op, .. }), _) => *op != WriteOp::Delete,
        (Proposal::Command(Command::LoadRows(rows)), _) => !rows.is_empty(),
        (Proposal::Command(Command::MirrorRows(mirror)), _) => {
            mirror.rows.iter().any(|change| change.row.is_some())
        }
        _ => false,
    };
    let whole = proposal.transaction();
    let reserve_with = |kept_bytes: u64| {
        let mut bytes = kept_bytes;
        proposal.each_row(|key, row_bytes| {
            bytes = bytes.saturating_add(row_bytes.max(key.len() as u64) + CHANGE_BYTES);
        });
        SpaceNeed::Reserve(bytes)
    };
    if let Some(Reserve::Taking(bytes)) = whole.and_then(Transaction::reserve) {
        return Ok(reserve_with(bytes.saturating_add(KEPT_BYTES)));
    }
    if !adds_data {
        return Ok(SpaceNeed::Nothing);
    }
    let Some(whole) = whole else {
        return Ok(SpaceNeed::Data);
    };
    let is_free = |sizes: Sizes| match sizes.growth_bytes() {
        0 => sizes.value_bytes <= FREEING_BYTES_MAX,
        // A header may grow a little while another shard deletes its elements.
        _ => {
            let only_replaces = !sizes.creates_row || mutant.is(Mutant::FreeingCreatesRows);
            only_replaces && sizes.value_bytes <= RENEWAL_BYTES_MAX as u64
        }
    };
    Ok(match whole.reserve() {
        Some(Reserve::Freeing) if rows.sizes_of(&whole.batch)?.into_iter().all(is_free) => {
            SpaceNeed::Nothing
        }
        Some(Reserve::Growing) => reserve_with(KEPT_BYTES),
        Some(_) => reserve_with(0),
        // Ordinary small writes must not use up the reserve.
        None if !whole.has_markers() => SpaceNeed::Data,
        None => match new_markers(&whole.batch) {
            Some(0) => SpaceNeed::Nothing,
            Some(_) if mutant.is(Mutant::ReserveNotKept) => reserve_with(0),
            Some(_) => reserve_with(KEPT_BYTES),
            None => SpaceNeed::Data,
        },
    })
}

fn only_deletes_and_renews(
    batch: &Batch,
    rows: &KnownRows<'_, '_>,
    mutant: ActiveMutant,
) -> Result<bool, Refusal> {
    let present = required_keys(batch);
    let may_renew = |change: &Change, is_guarded: bool| match change.op {
        ChangeOp::SetTtl { .. } => true,
        ChangeOp::Put { ttl: Some(_), .. } => is_guarded && present.contains(&change.key),
        _ => false,
    };
    let writes = |change: &&Change| change.op != ChangeOp::Delete;
    let [then, otherwise] =
        [&batch.changes, &batch.otherwise].map(|changes| changes.iter().filter(writes));
    if !then.clone().all(|change| may_renew(change, true))
        || !otherwise.clone().all(|change| may_renew(change, false))
    {
        return Ok(false);
    }
    // A holder that has lost its lock must learn that from the failed condition. A condition in
    // another shard can still select the second branch.
    let holds = first_failed(&batch.conditions, rows.stamps, rows.current)?.is_none();
    let bytes_max = renewal_bytes_max(batch);
    for Change { key, op } in then.filter(|_| holds).chain(otherwise) {
        let old_bytes = (rows.current)(key)?.map_or(0, |row| row.bytes());
        let new_bytes = match op {
            ChangeOp::Put { value, .. } => value.len(),
            _ => old_bytes,
        };
        if new_bytes > bytes_max || (new_bytes > old_bytes && !mutant.is(Mutant::RenewalGrowsRow)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the largest value that `batch` can renew without disk space.
fn renewal_bytes_max(batch: &Batch) -> usize {
    let ([change], []) = (&batch.changes[..], &batch.otherwise[..]) else {
        return RENEWAL_BYTES_MAX;
    };
    let compares = |condition: &Condition| {
        condition.key == change.key && matches!(condition.expect, Expect::Value(_))
    };
    if batch.conditions.iter().any(compares) {
        COMPARED_RENEWAL_BYTES_MAX
    } else {
        RENEWAL_BYTES_MAX
    }
}

/// Returns the keys that a batch requires to exist.
pub(super) fn required_keys(batch: &Batch) -> BTreeSet<&Bytes> {
    let requires_row = |condition: &&Condition| match condition.expect {
        Expect::Absent => false,
        Expect::Version(version) => !is_stamp(version),
        Expect::Present | Expect::Value(_) => true,
    };
    let conditions = batch.conditions.iter().filter(requires_row);
    conditions.map(|condition| &condition.key).collect()
}

/// Returns the number of markers in a batch that need room, or `None` if it has other changes than
/// deletes and small puts.
pub(super) fn new_markers(batch: &Batch) -> Option<usize> {
    let is_allowed = |change: &Change| match &change.op {
        ChangeOp::Put { value, ttl } => value.len() <= MARKER_BYTES_MAX && ttl.is_none(),
        op => *op == ChangeOp::Delete,
    };
    if !batch.otherwise.is_empty() || !batch.changes.iter().all(is_allowed) {
        return None;
    }
    let present = required_keys(batch);
    let puts = batch
        .changes
        .iter()
        .filter(|change| change.op != ChangeOp::Delete);
    let overwrites = puts.clone().filter(|put| present.contains(&put.key));
    Some(puts.count() - overwrites.take(FREE_OVERWRITES_MAX).count())
}

/// The uncommitted bytes of each head replica whose chain has a full disk. It is usually empty.
///
/// A member gives each head node one share of its reserve, whatever the number of their shards.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    /// The bytes of a shard, and the members that will store them.
    by_shard: BTreeMap<ShardId, (usize, Vec<NodeId>)>,
    by_member: BTreeMap<NodeId, usize>,
}

/// Returns the members whose disks may be full, if `replica` is a head that knows of one.
fn full_members(replica: &Replica) -> Vec<NodeId> {
    let chain = replica.shortage().and_then(|_| replica.chain());
    let members = chain
        .iter()
        .filter(|_| replica.is_head())
        .flat_map(|chain| &chain.members);
    // The others report only the worst shortage among them.
    let may_be_full = |node: &NodeId| *node != replica.id.node || replica.own_shortage().is_some();
    members
        .map(|member| member.node)
        .filter(may_be_full)
        .collect()
}

impl InFlight {
    /// Takes `replica` out of the sums. Returns the input that it needs before its next one, if any.
    pub(crate) fn before_step(&mut self, replica: &Replica) -> Option<Input> {
        if self.by_shard.is_empty() && replica.shortages.other_shards_bytes() == 0 {
            return None;
        }
        let (own_bytes, members) = self.by_shard.remove(&replica.id.shard).unwrap_or_default();
        for node in members {
            *self.by_member.entry(node).or_default() -= own_bytes;
        }
        self.by_member.retain(|_, bytes| *bytes > 0);
        let sums = full_members(replica).into_iter();
        let most = sums.filter_map(|node| self.by_member.get(&node)).max();
        let bytes = most.copied().unwrap_or(0);
        (bytes != replica.shortages.other_shards_bytes())
            .then_some(Input::OtherShardsInFlight(bytes))
    }

    /// Adds `replica` to the sums again.
    pub(crate) fn after_step(&mut self, replica: &Replica) {
        let members = full_members(replica);
        if !members.is_empty() {
            let bytes = replica.log.bytes_after(replica.commit());
            for node in &members {
                *self.by_member.entry(*node).or_default() += bytes;
            }
            self.by_shard.insert(replica.id.shard, (bytes, members));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use catena_proto::ids::Seq;
    use catena_proto::markers;
    use catena_proto::turn::stamp_from;

    use super::*;
    use crate::replica::write::decide::{CurrentRow, ValueRef};
    use crate::replica::write::stamps::Stamps;

    const TTL: Option<Duration> = Some(Duration::from_secs(5));
    const VERSION: Seq = Seq::new(3);

    /// Returns the need of a command if each key has the value `stored`.
    fn need_with(command: &Command, stored: Option<&Bytes>) -> SpaceNeed {
        let current = |_: &Bytes| {
            Ok(stored.map(|value| CurrentRow {
                value: ValueRef::Full(std::borrow::Cow::Borrowed(value)),
                version: VERSION,
                expires: None,
            }))
        };
        let rows = KnownRows {
            current: &current,
            has_replaced_rows: false,
            unread_bytes: &|_| 0,
            counts: &|_| true,
            stamps: &Stamps::default(),
        };
        need_of(Proposal::Command(command), &rows, ActiveMutant::default())
            .expect("all rows are known")
    }

    fn space_need(command: &Command) -> SpaceNeed {
        need_with(command, None)
    }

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
        let bytes = KEPT_BYTES + 2 * CHANGE_BYTES + "kflag".len() as u64;
        assert_eq!(
            space_need(&marker),
            SpaceNeed::Reserve(bytes + MARKER_BYTES_MAX as u64)
        );
        let overwriting = marking(0, &[declared[0].clone(), ("k", Expect::Present)]);
        assert_eq!(space_need(&overwriting), SpaceNeed::Nothing);
        let stamp = ("k", Expect::Version(stamp_from(7)));
        let creating = marking(0, &[declared[0].clone(), stamp]);
        assert_eq!(space_need(&creating), SpaceNeed::Reserve(bytes));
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

    fn value(bytes: usize) -> Bytes {
        vec![0; bytes].into()
    }

    fn put(bytes: usize, ttl: Option<Duration>) -> ChangeOp {
        let value = value(bytes);
        ChangeOp::Put { value, ttl }
    }

    fn changing(expect: Option<Expect>, op: ChangeOp) -> Batch {
        let key = || Bytes::from("k");
        Batch {
            conditions: Vec::from_iter(expect.map(|expect| Condition { key: key(), expect })),
            changes: vec![Change { key: key(), op }],
            ..Batch::default()
        }
    }

    #[test]
    fn only_a_change_that_cannot_grow_its_row_is_a_renewal() {
        use SpaceNeed::{Data, Nothing};
        let (small, large) = (RENEWAL_BYTES_MAX, COMPARED_RENEWAL_BYTES_MAX);
        let equals = |bytes| Some(Expect::Value(value(bytes)));
        let at = |version| Some(Expect::Version(version));
        let set_ttl = || ChangeOp::SetTtl { ttl: TTL };
        for (stored, expect, op, expected) in [
            // A native lock, and one that was lost.
            (Some(large), equals(large), put(large, TTL), Nothing),
            (Some(5), equals(9), put(9, TTL), Nothing),
            (None, equals(9), put(9, TTL), Nothing),
            // A waiter, or an etcd lease.
            (Some(0), Some(Expect::Present), put(0, TTL), Nothing),
            // Redis locks.
            (Some(small), at(VERSION), set_ttl(), Nothing),
            (Some(9), at(VERSION), put(9, TTL), Nothing),
            (None, None, set_ttl(), Nothing),
            (Some(small + 1), None, set_ttl(), Data),
            (Some(large), at(VERSION), put(large, TTL), Data),
            (Some(large + 1), equals(large + 1), set_ttl(), Data),
            (Some(9), equals(9), put(10, TTL), Data),
            (Some(9), equals(9), put(9, None), Data),
            (Some(9), None, put(9, TTL), Data),
            (None, Some(Expect::Absent), put(0, TTL), Data),
            (None, at(stamp_from(7)), put(0, TTL), Data),
        ] {
            let command = Command::Batch(changing(expect, op));
            let need = need_with(&command, stored.map(value).as_ref());
            assert_eq!(need, expected, "{command:?} on {stored:?}");
        }
    }

    #[test]
    fn a_renewal_excuses_no_other_change() {
        let renewal = changing(Some(Expect::Present), put(0, TTL));
        let need = |batch| need_with(&Command::Batch(batch), Some(&value(0)));
        for (key, op, expected) in [
            ("other", ChangeOp::Delete, SpaceNeed::Nothing),
            ("other", put(0, TTL), SpaceNeed::Data),
        ] {
            let (mut batch, key) = (renewal.clone(), key.into());
            batch.changes.push(Change { key, op });
            assert_eq!(need(batch), expected);
        }
        let creating = Batch {
            otherwise: renewal.changes.clone(),
            ..renewal
        };
        assert_eq!(need(creating), SpaceNeed::Data);
    }
}
