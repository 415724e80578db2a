//! The part of a replica with which a head turns requests into the records of one step.
//!
//! `write`, `session` and `transaction` add their methods to [`Writer`]. None of them can change
//! the log, the metadata, the epoch or a link, so the facts that it copies hold for the whole step.

use catena_proto::ids::{Seq, ShardId};
use catena_proto::level::Level;
use catena_proto::message::Shortage;
use catena_proto::time::Mono;

use super::epoch::in_force::InForce;
use super::expiry::Expiry;
use super::log::overlay::Overlay;
use super::mutant::ActiveMutant;
use super::read::point::ReadPoint;
use super::session::eviction::Eviction;
use super::session::sessions::Sessions;
use super::transaction::Transactions;
use super::transaction::tenure::Tenure;
use super::write::record_batch::RecordBatch;
use super::write::sealed::SealedValues;
use super::write::stamps::Stamps;
use super::write::waiters::Waiters;
use super::{MemoryBudget, Outputs, Refusal, Replica};
use crate::quota::Allowances;

/// The records of one step, the facts by which they are decided, and the state that they change.
pub(super) struct Writer<'a> {
    pub(super) batch: RecordBatch,
    pub(super) tenure: Tenure,
    /// The end of the log, without `batch`.
    pub(super) appended: Seq,
    pub(super) commit: Seq,
    pub(super) applied: Seq,
    pub(super) acknowledgeable: Option<Seq>,
    /// The reason why no write could be accepted when the step began.
    pub(super) refusal: Option<Refusal>,
    pub(super) floor_refusal: Option<Refusal>,
    /// Set if the head is below its floor, and its lease lets it read (F2).
    pub(super) read_point: Option<ReadPoint>,
    pub(super) shortage: Option<Shortage>,
    /// The size of the records after `commit`, without `batch`, and of those of this node's other
    /// heads. It is 0 without a `shortage`.
    pub(super) uncommitted_bytes: usize,
    pub(super) eviction: Eviction,
    pub(super) full_value_max: usize,
    pub(super) has_unlogged_split: bool,
    pub(super) is_draining: bool,
    pub(super) shard: ShardId,
    pub(super) config: &'a InForce,
    pub(super) memory: MemoryBudget,
    pub(super) level: Level,
    pub(super) sealed: SealedValues,
    pub(super) mutant: ActiveMutant,
    pub(super) sessions: &'a mut Sessions,
    pub(super) overlay: &'a mut Overlay,
    pub(super) expiry: &'a mut Expiry,
    pub(super) stamps: &'a mut Stamps,
    pub(super) allowances: &'a mut Allowances,
    pub(super) waiters: &'a mut Waiters,
    pub(super) transactions: &'a mut Transactions,
}

impl Replica {
    /// Lets `work` add records, and appends them together. They share their groups, and so their
    /// frames and syncs.
    pub(super) fn write(
        &mut self,
        now: Mono,
        out: &mut Outputs,
        work: impl FnOnce(&mut Writer<'_>, &mut Outputs),
    ) {
        self.skip_to_version_target(now, out);
        let floor_refusal = self.floor_refusal();
        let may_read = floor_refusal.is_some() && self.read_view().admit(now).is_ok();
        let shortage = self.shortage();
        let mut writer = Writer {
            batch: self.begin_batch(self.clock.at(now)),
            tenure: self.tenure(),
            appended: self.last(),
            commit: self.commit(),
            applied: self.applied(),
            acknowledgeable: self.acknowledgeable(),
            refusal: self.write_refusal(),
            floor_refusal,
            read_point: may_read.then(|| self.read_point()),
            shortage,
            uncommitted_bytes: shortage.map_or(0, |_| {
                self.log.bytes_after(self.commit()) + self.shortages.other_shards_bytes()
            }),
            eviction: self.eviction(),
            full_value_max: self.full_value_max(),
            has_unlogged_split: self.has_unlogged_split(),
            is_draining: self.is_draining(),
            shard: self.id.shard,
            config: &self.config,
            memory: self.memory,
            level: self.level,
            sealed: self.sealed,
            mutant: self.mutant,
            sessions: &mut self.sessions,
            overlay: &mut self.overlay,
            expiry: &mut self.expiry,
            stamps: &mut self.stamps,
            allowances: &mut self.allowances,
            waiters: &mut self.waiters,
            transactions: &mut self.transactions,
        };
        work(&mut writer, out);
        let batch = writer.batch;
        // A step that adds no record must not move the log time of the newest one.
        if batch.next > self.last().next() {
            self.mutant.require(
                || self.head_refusal().is_none(),
                "S1, J2: only a head that serves logs the records of requests",
            );
            self.clock.tick(now);
        }
        self.append_batch(batch, out);
    }
}
