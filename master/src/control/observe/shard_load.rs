//! The size and load of a shard, combined from the newest reports of its members.

use catena_proto::config::{ChainConfig, Member};
use catena_proto::load::{NodeLoad, ShardLoad};
use catena_proto::time::Mono;

use super::{Observed, ObservedNode};

impl ObservedNode {
    /// Returns the disk space and the replicas' load in the newest report.
    #[must_use]
    pub fn load(&self) -> Option<&NodeLoad> {
        self.last.as_ref().map(|seen| &seen.report.load)
    }
}

impl Observed {
    /// Returns the size on the largest member, the reads of all members, and the head's writes and
    /// samples.
    ///
    /// Only reports from the chain's epoch count, since an earlier epoch may have had a wider key
    /// range. Returns `None` until the head has sent one.
    #[must_use]
    pub fn shard_load(&self, chain: &ChainConfig) -> Option<ShardLoad> {
        let (head, others) = chain.members.split_first()?;
        let mut total = self.member_load(chain, head)?.clone();
        for load in others
            .iter()
            .filter_map(|member| self.member_load(chain, member))
        {
            // All members have the same rows and take the same writes, but each serves its own
            // reads.
            total.bytes = total.bytes.max(load.bytes);
            total.reads_per_s = total.reads_per_s.saturating_add(load.reads_per_s);
        }
        Some(total)
    }

    /// Like [`Self::shard_load`], but only if every member has just reported its part.
    pub(crate) fn current_shard_load(&self, chain: &ChainConfig, now: Mono) -> Option<ShardLoad> {
        let is_current = |member: &Member| {
            self.is_reporting(member.node, now) && self.member_load(chain, member).is_some()
        };
        let is_complete = chain.members.iter().all(is_current);
        self.shard_load(chain).filter(|_| is_complete)
    }

    /// Returns the highest utilization that a member of `chain` has reported, in percent.
    pub(crate) fn utilization_percent(&self, chain: &ChainConfig) -> Option<u32> {
        let nodes = chain
            .members
            .iter()
            .filter_map(|member| self.node(member.node));
        nodes
            .filter_map(|seen| seen.load()?.utilization_percent)
            .max()
    }

    fn member_load(&self, chain: &ChainConfig, member: &Member) -> Option<&ShardLoad> {
        let seen = self.node(member.node)?;
        let load = seen.load()?.shard(chain.shard)?;
        let is_current = seen.is_connected()
            && seen.disk == member.disk
            && seen.replica(chain.shard)?.epoch == chain.epoch;
        is_current.then_some(load)
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{ChainPhase, KeyRange};
    use catena_proto::ids::{ClusterId, DiskId, Epoch, Incarnation, NodeId, ShardId};
    use catena_proto::level::ProtocolRange;
    use catena_proto::quota::QuotaUse;
    use catena_proto::report::{NodeOpen, ReplicaReport, ReplicaRole, Report};

    use super::*;

    const SHARD: ShardId = ShardId::new(1);

    fn member(no: u64) -> Member {
        Member {
            node: NodeId::new(no),
            disk: DiskId::new(no.into()),
            joined_epoch: Epoch::new(1),
        }
    }

    /// Subscribes node `no`, which reports `amount` bytes, writes and reads in `epoch`.
    fn report(observed: &mut Observed, no: u64, epoch: u64, amount: u64) {
        let Member {
            node,
            disk,
            joined_epoch,
        } = member(no);
        let open = NodeOpen {
            cluster: ClusterId::new(1),
            node,
            disk,
            incarnation: Incarnation::new(epoch),
            addr: String::new(),
            http: String::new(),
            zone: String::new(),
            position: Default::default(),
            speaks: ProtocolRange::of_this_build("test"),
        };
        let replica = ReplicaReport {
            shard: SHARD,
            epoch: Epoch::new(epoch),
            joined_epoch,
            standing: ReplicaRole::Outside,
            synced: true,
            in_sync: true,
            last: Default::default(),
            durable: Default::default(),
            commit: Default::default(),
            applied: Default::default(),
            fenced: false,
            serving_reads: true,
            data_range: None,
            copied_bytes: None,
            is_merging: false,
            is_handing_over: false,
            last_epoch: Default::default(),
            data: Default::default(),
            detached_at: None,
            copying: false,
            why: String::new(),
        };
        let load = ShardLoad {
            shard: SHARD,
            bytes: amount,
            writes_per_s: amount,
            reads_per_s: amount,
            ..ShardLoad::default()
        };
        let report = Report {
            health: None,
            no: 1,
            acked: open.position,
            effective: open.position,
            config_source: String::new(),
            replicas: vec![replica],
            links: Vec::new(),
            read_only: false,
            uptime: Default::default(),
            alarms: Vec::new(),
            figures: Default::default(),
            settings: Default::default(),
            leaving: false,
            forwarded: Vec::new(),
            history_sources: Vec::new(),
            etcd_listener: None,
            quota_use: QuotaUse::default(),
            load: NodeLoad {
                shards: vec![load],
                ..NodeLoad::default()
            },
        };
        observed.on_open(Mono::default(), &open);
        observed.on_report(Mono::default(), node, report);
    }

    #[test]
    fn only_connected_members_in_the_epoch_of_the_chain_count() {
        let chain = ChainConfig {
            shard: SHARD,
            epoch: Epoch::new(3),
            range: KeyRange::all(),
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            version_target: Default::default(),
            members: (1..=3).map(member).collect(),
        };
        let totals = |observed: &Observed| {
            let load = observed.shard_load(&chain)?;
            Some([load.bytes, load.writes_per_s, load.reads_per_s])
        };
        let mut observed = Observed::new(Mono::default());
        for (no, epoch, amount) in [(1, 2, 900), (2, 3, 20), (3, 2, 900)] {
            report(&mut observed, no, epoch, amount);
        }
        assert_eq!(totals(&observed), None);
        report(&mut observed, 1, 3, 10);
        assert_eq!(totals(&observed), Some([20, 10, 30]));
        observed.on_closed(Mono::default(), NodeId::new(2));
        assert_eq!(totals(&observed), Some([10, 10, 10]));
    }
}
