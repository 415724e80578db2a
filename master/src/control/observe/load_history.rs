//! The smoothed size and request rates of each shard, with the sampled keys of recent reports.
//!
//! One report is too noisy to act on: its rates vary by tens of percent, and it has few samples.
//! Placement and scaling therefore read only this history, which takes one reading per second.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::iter::repeat;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ClusterConfig, Member};
use catena_proto::ids::{Epoch, ShardId};
use catena_proto::load::{NodeLoad, RequestSpan, ShardLoad};
use catena_proto::range::KeyRange;
use catena_proto::time::Mono;

use super::{Observed, ObservedNode};

/// The minimum interval between readings. Nodes report every second, with some jitter.
pub(super) const READING_INTERVAL: Duration = Duration::from_millis(900);
/// The time after a reconfiguration for which a chain's rates are ignored. Writes have paused, and
/// a new head or member has only begun to count.
const RATES_IGNORED_FOR: Duration = Duration::from_secs(4);
/// The number of readings that the moving average spans, which reduces their noise to a quarter.
const READINGS_AVERAGED: u32 = 8;
/// The largest factor by which one reading of the other shards changes a shard that has none. A
/// burst on one of them is weak evidence.
const TREND_MAX: f64 = 1.25;
/// The share of a shard's rate that the others must have, so that their trend is more than noise.
const TREND_SHARE_MIN: f64 = 0.25;
/// The number of readings after which a shard counts as measured.
const READINGS_MIN: u32 = 3;
/// The number of request samples kept per shard. Their median has a standard error of 1.6 %.
const POOLED_SAMPLES_MAX: usize = 1_024;
/// The time after which samples are dropped if the head has sent no new ones.
const SAMPLES_KEPT_FOR: Duration = Duration::from_secs(30);
/// The number of busiest shards that keep request samples, which bounds those to 48 MiB.
const BUSIEST_SAMPLED_MAX: usize = 64;
/// The number of largest shards that keep size samples, which bounds those to 4 MiB.
const LARGEST_SAMPLED_MAX: usize = 1_024;

/// The size and the request rates of a shard, or of a part of it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Weight {
    pub(crate) bytes: f64,
    pub(crate) writes_per_s: f64,
    pub(crate) reads_per_s: f64,
}

impl Weight {
    pub(crate) fn requests_per_s(&self) -> f64 {
        self.writes_per_s + self.reads_per_s
    }
}

/// The keys of a shard's recent requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestSamples {
    by_age: VecDeque<Bytes>,
    /// The span of each of those requests that has several keys.
    spans: VecDeque<Option<RequestSpan>>,
    /// The keys in order. Most shards never need them, and a hot one does in every round.
    sorted: OnceLock<Vec<Bytes>>,
    /// The first and the last keys of the spans, each in order.
    bounds: OnceLock<[Vec<Bytes>; 2]>,
}

impl RequestSamples {
    /// Returns the keys, oldest first.
    pub(crate) const fn by_age(&self) -> &VecDeque<Bytes> {
        &self.by_age
    }

    pub(crate) fn sorted(&self) -> &[Bytes] {
        self.sorted.get_or_init(|| {
            let mut sorted: Vec<Bytes> = self.by_age.iter().cloned().collect();
            sorted.sort_unstable();
            sorted
        })
    }

    /// Returns the sampled key and the span of each batch with several keys.
    pub(crate) fn batches(&self) -> impl Iterator<Item = (&Bytes, &RequestSpan)> {
        let samples = self.by_age.iter().zip(&self.spans);
        samples.filter_map(|(key, span)| Some((key, span.as_ref()?)))
    }

    /// Returns the first and the last keys of those batches, each in order.
    pub(crate) fn bounds(&self) -> &[Vec<Bytes>; 2] {
        self.bounds.get_or_init(|| {
            let spans = self.batches().map(|(_, span)| span.clone());
            let (mut firsts, mut lasts): (Vec<_>, Vec<_>) =
                spans.map(|span| (span.first, span.last)).unzip();
            firsts.sort_unstable();
            lasts.sort_unstable();
            [firsts, lasts]
        })
    }

    /// Returns the number of batches that have keys on both sides of `cut`.
    pub(crate) fn count_divided_by(&self, cut: &Bytes) -> usize {
        let below = |keys: &Vec<Bytes>| keys.partition_point(|key| key < cut);
        let [begun, ended] = self.bounds().each_ref().map(below);
        begun - ended
    }

    fn add(&mut self, samples: impl IntoIterator<Item = (Bytes, Option<RequestSpan>)>) {
        for (key, span) in samples {
            if self.by_age.len() == POOLED_SAMPLES_MAX {
                self.by_age.pop_front();
                self.spans.pop_front();
            }
            self.by_age.push_back(key);
            self.spans.push_back(span);
        }
        self.sorted.take();
        self.bounds.take();
    }
}

impl FromIterator<(Bytes, Option<RequestSpan>)> for RequestSamples {
    fn from_iter<I: IntoIterator<Item = (Bytes, Option<RequestSpan>)>>(all: I) -> Self {
        let mut samples = Self::default();
        samples.add(all);
        samples
    }
}

/// The history of one shard in its current key range.
#[derive(Clone, Debug)]
pub(crate) struct ShardHistory {
    range: KeyRange,
    epoch: Epoch,
    epoch_since: Mono,
    /// The number of readings of the rates, up to [`READINGS_AVERAGED`].
    readings: u32,
    /// The number of readings in the moving average, including those of the parent shard. The
    /// halves of a split continue the parent's average, so that it covers the same time as the
    /// averages of other shards.
    averaged: u32,
    /// The moving average. After a split, it starts from an estimate.
    pub(crate) weight: Weight,
    /// Sorted keys that divide the data into parts of equal size.
    pub(crate) size_samples: Vec<Bytes>,
    pub(crate) request_samples: RequestSamples,
    sized_at: Mono,
    sampled_at: Mono,
}

impl ShardHistory {
    fn new(chain: &ChainConfig, now: Mono) -> Self {
        Self {
            range: chain.range.clone(),
            epoch: chain.epoch,
            epoch_since: now,
            readings: 0,
            averaged: 0,
            weight: Weight::default(),
            size_samples: Vec::new(),
            request_samples: RequestSamples::default(),
            sized_at: now,
            sampled_at: now,
        }
    }

    /// Returns true if the weight rests on enough readings to act on.
    pub(crate) const fn is_measured(&self) -> bool {
        self.readings >= READINGS_MIN
    }

    /// Estimates the weight of the keys in `range` from the samples. Without any, it is half.
    pub(crate) fn weight_of(&self, range: &KeyRange) -> Weight {
        let share = |sorted: &[Bytes]| {
            let rest = &sorted[sorted.partition_point(|key| *key < range.start)..];
            let inside = rest.partition_point(|key| range.contains(key));
            (!sorted.is_empty()).then(|| inside as f64 / sorted.len() as f64)
        };
        let of_requests = share(self.request_samples.sorted());
        let of_bytes = share(&self.size_samples);
        let requests = of_requests.or(of_bytes).unwrap_or(0.5);
        Weight {
            bytes: self.weight.bytes * of_bytes.unwrap_or(requests),
            writes_per_s: self.weight.writes_per_s * requests,
            reads_per_s: self.weight.reads_per_s * requests,
        }
    }

    /// Starts the history of `chain`, which a split has made from this shard.
    fn part(&self, chain: &ChainConfig, now: Mono) -> Self {
        let RequestSamples { by_age, spans, .. } = &self.request_samples;
        let samples = by_age.iter().cloned().zip(spans.iter().cloned());
        let inside = samples.filter(|(key, _)| chain.range.contains(key));
        Self {
            weight: self.weight_of(&chain.range),
            averaged: self.averaged,
            request_samples: inside.collect(),
            ..Self::new(chain, now)
        }
    }

    /// Returns true just after a reconfiguration.
    fn ignores_rates(&self, now: Mono) -> bool {
        now.since(self.epoch_since) < RATES_IGNORED_FOR
    }

    fn read(&mut self, load: &ShardLoad, now: Mono) {
        self.weight.bytes = load.bytes as f64;
        if !self.ignores_rates(now) {
            self.readings = READINGS_AVERAGED.min(self.readings + 1);
            self.averaged = READINGS_AVERAGED.min(self.averaged + 1);
            // The divisor grows with the first readings, so that a new shard's average does not
            // have to climb from zero.
            let readings = f64::from(self.averaged);
            let average = |held: &mut f64, rate: u64| {
                *held += (rate as f64 - *held) / readings;
                // The average would otherwise never reach zero.
                if rate == 0 && *held < 1.0 {
                    *held = 0.0;
                }
            };
            average(&mut self.weight.writes_per_s, load.writes_per_s);
            average(&mut self.weight.reads_per_s, load.reads_per_s);
        }
        let mut by_size = load.size_samples.clone();
        by_size.retain(|key| self.range.contains(key));
        // Size samples describe all the data, so newer ones replace older ones. Request samples are
        // pooled instead, because one report has too few.
        if !by_size.is_empty() {
            by_size.sort();
            (self.size_samples, self.sized_at) = (by_size, now);
        }
        let spans = load.request_spans.iter().cloned().map(Some);
        let requested = load
            .request_samples
            .iter()
            .cloned()
            .zip(spans.chain(repeat(None)));
        let requested = Vec::from_iter(requested.filter(|(key, _)| self.range.contains(key)));
        if !requested.is_empty() {
            self.request_samples.add(requested);
            self.sampled_at = now;
        }
    }
}

/// The histories of all shards in this leader's term.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadHistory {
    read_at: Option<Mono>,
    shards: BTreeMap<ShardId, ShardHistory>,
    /// The weights that are not zero. They are shared, since every round needs them.
    weights: Arc<BTreeMap<ShardId, Weight>>,
}

impl LoadHistory {
    pub(crate) fn shard(&self, shard: ShardId) -> Option<&ShardHistory> {
        self.shards.get(&shard)
    }

    /// Returns the weights of the shards that have data or requests.
    pub(crate) const fn weights(&self) -> &Arc<BTreeMap<ShardId, Weight>> {
        &self.weights
    }

    /// Returns the mean size of the shards whose size is known, in bytes.
    pub(crate) fn mean_bytes(&self) -> f64 {
        let is_known = |it: &&ShardHistory| it.readings > 0 || it.weight.bytes > 0.0;
        let known = self.shards.values().filter(is_known);
        let bytes: f64 = known.clone().map(|it| it.weight.bytes).sum();
        bytes / known.count().max(1) as f64
    }

    /// Takes a reading of every shard if one is due, and follows splits at once.
    pub(super) fn record(
        &mut self,
        config: &ClusterConfig,
        now: Mono,
        load_of: impl Fn(&ChainConfig) -> Option<ShardLoad>,
    ) {
        let is_due = self
            .read_at
            .is_none_or(|at| now.since(at) >= READING_INTERVAL);
        // Without this, the parent of a split would keep the weight of both halves until the next
        // reading.
        if !is_due && self.shards.len() == config.chains.len() {
            return;
        }
        self.follow(config, now);
        if is_due {
            self.read_at = Some(now);
            self.read(config, now, load_of);
            self.drop_samples(now);
        }
        let weights = self
            .shards
            .iter()
            .map(|(shard, history)| (*shard, history.weight));
        self.weights = Arc::new(
            weights
                .filter(|(_, weight)| *weight != Weight::default())
                .collect(),
        );
    }

    /// Takes a reading of each shard. One whose rates are ignored follows the trend of the others.
    ///
    /// Clients often use many shards, whose rates then rise and fall together. A move is a series
    /// of reconfigurations, and slows those clients down. If the moving shard kept its old rate, it
    /// would look much busier than the others, and afterwards much less busy.
    fn read(
        &mut self,
        config: &ClusterConfig,
        now: Mono,
        load_of: impl Fn(&ChainConfig) -> Option<ShardLoad>,
    ) {
        let (mut before, mut after) = (0.0, 0.0);
        for chain in config.chains.values() {
            if let Some((history, load)) = self.shards.get_mut(&chain.shard).zip(load_of(chain)) {
                let rate = history.weight.requests_per_s();
                history.read(&load, now);
                if !history.ignores_rates(now) {
                    before += rate;
                    after += history.weight.requests_per_s();
                }
            }
        }
        if before == 0.0 {
            return;
        }
        let trend = (after / before).clamp(1.0 / TREND_MAX, TREND_MAX);
        for history in self.shards.values_mut() {
            let is_comparable = before >= TREND_SHARE_MIN * history.weight.requests_per_s();
            if history.ignores_rates(now) && is_comparable {
                history.weight.writes_per_s *= trend;
                history.weight.reads_per_s *= trend;
            }
        }
    }

    /// Gives each chain of `config` a history. The halves of a split share that of their parent.
    fn follow(&mut self, config: &ClusterConfig, now: Mono) {
        let mut parents = Vec::new();
        self.shards.retain(|shard, history| {
            let chain = config.chains.get(shard);
            let Some(chain) = chain.filter(|chain| chain.range == history.range) else {
                parents.push(history.clone());
                return false;
            };
            if chain.epoch != history.epoch {
                (history.epoch, history.epoch_since) = (chain.epoch, now);
            }
            true
        });
        if self.shards.len() == config.chains.len() {
            return;
        }
        for chain in config.chains.values() {
            self.shards.entry(chain.shard).or_insert_with(|| {
                let mut parents = parents.iter();
                match parents.find(|parent| parent.range.contains(&chain.range.start)) {
                    Some(parent) => parent.part(chain, now),
                    None => ShardHistory::new(chain, now),
                }
            });
        }
    }

    /// Drops outdated samples, and those of all but the busiest and the largest shards.
    fn drop_samples(&mut self, now: Mono) {
        let sampled = self.shards.values_mut();
        let mut sampled: Vec<&mut ShardHistory> = sampled
            .filter(|history| {
                !(history.size_samples.is_empty() && history.request_samples.by_age.is_empty())
            })
            .collect();
        sampled.sort_by_key(|history| Reverse(history.weight.requests_per_s() as u64));
        for (rank, history) in sampled.iter_mut().enumerate() {
            if rank >= BUSIEST_SAMPLED_MAX || now.since(history.sampled_at) > SAMPLES_KEPT_FOR {
                history.request_samples = RequestSamples::default();
            }
        }
        sampled.sort_by_key(|history| Reverse(history.weight.bytes as u64));
        for (rank, history) in sampled.iter_mut().enumerate() {
            if rank >= LARGEST_SAMPLED_MAX || now.since(history.sized_at) > SAMPLES_KEPT_FOR {
                history.size_samples = Vec::new();
            }
        }
    }
}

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
    use catena_proto::config::ChainPhase;
    use catena_proto::ids::{ClusterId, DiskId, Incarnation, NodeId};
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
