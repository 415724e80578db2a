//! A model of the data and the requests of a cluster, from which its nodes' load reports follow.
//!
//! The loop is closed: clients send as much as the busiest node can serve, so every split and move
//! changes the rates that the controllers see next. The model's costs differ from theirs on purpose.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ClusterConfig, KeyRange};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::load::{NodeLoad, REQUEST_SAMPLES_MAX, RequestSpan, SIZE_SAMPLES_MAX, ShardLoad};
use catena_proto::rng::Rng;
use catena_proto::stats::{LATENCY_BUCKETS, Latencies, RequestStats};

/// The number of keys. The key with the number 123456 is `user/1/23456`.
pub(crate) const KEYS: u64 = 1_000_000;
/// The number of the key that [`Traffic::hot_share`] goes to.
const HOT_KEY: u64 = 424_242;
/// The number of the key that all batches share.
const TOTAL: u64 = KEYS - 1;
/// The cost of a read, where a write costs each member 1.
const READ_COST: f64 = 0.4;
/// The number of clients, whose requests queue when the nodes are saturated.
const CLIENTS: f64 = 64.0;
/// The latency of a request that does not queue, in seconds.
const LATENCY_S: f64 = 0.001;

fn key(no: u64) -> Bytes {
    format!("user/{}/{:05}", no / 100_000, no % 100_000).into()
}

/// Returns the numbers of the keys in `range`.
fn numbers(range: &KeyRange) -> Range<u64> {
    let first_from = |bound: &Bytes| {
        let (mut low, mut high) = (0, KEYS);
        while low < high {
            let middle = low.midpoint(high);
            if key(middle) < *bound {
                low = middle + 1
            } else {
                high = middle
            }
        }
        low
    };
    first_from(&range.start)..range.end.as_ref().map_or(KEYS, first_from)
}

#[derive(Clone, Debug)]
pub(crate) struct Traffic {
    /// The work that a node can do per second; 0 for no requests.
    pub(crate) capacity: f64,
    /// The requests per second that the clients send at most.
    pub(crate) demand: f64,
    /// The share of the requests that are batches which also write the key [`TOTAL`].
    pub(crate) batch_share: f64,
    /// The cost of a write for the head.
    pub(crate) head_cost: f64,
    pub(crate) read_share: f64,
    /// The share of the requests that go to one key.
    pub(crate) hot_share: f64,
    /// The keys over which the other requests are spread.
    pub(crate) requested: Range<u64>,
    /// The number of keys per second by which `requested` moves up.
    pub(crate) drift: u64,
    /// The size of the data, which is spread over all keys.
    pub(crate) bytes: u64,
    /// The further size of every shard, whatever its keys.
    pub(crate) shard_bytes: u64,
    /// If it is not zero, the data is only in the keys that `requested` has passed in this time.
    pub(crate) ttl_s: u64,
    /// The power with which the requests crowd at the start of `requested`; 1 for none.
    pub(crate) skew: i32,
    /// The factor by which requests cost more once their keys are in several shards, for a reason
    /// that no sample shows.
    pub(crate) split_cost: f64,
    /// The factor by which all work costs more on each node that is weaker than the others.
    pub(crate) weak: BTreeMap<NodeId, f64>,
    /// The largest relative error of a reported rate. That of a size is a quarter of it.
    pub(crate) noise: f64,
    /// The size of each disk that is not huge.
    pub(crate) disks: BTreeMap<NodeId, u64>,
    /// The time of the last batch that cannot span shards, which the heads report.
    pub(crate) single_shard_batch_ms: Option<u64>,
    /// A shard with an overdue lock, and the home of that transaction.
    pub(crate) overdue_lock: Option<(ShardId, ShardId)>,
    pub(crate) rng: Rng,
    /// The numbers of the keys of each range, which are slow to find.
    ranges: BTreeMap<KeyRange, Range<u64>>,
    /// The time of each node's last report, and its requests by latency until then.
    served: BTreeMap<NodeId, (u64, [u64; LATENCY_BUCKETS])>,
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            capacity: 0.0,
            demand: f64::INFINITY,
            batch_share: 0.0,
            head_cost: 1.8,
            read_share: 0.0,
            hot_share: 0.0,
            requested: 0..KEYS,
            drift: 0,
            bytes: 0,
            shard_bytes: 0,
            ttl_s: 0,
            skew: 1,
            split_cost: 1.0,
            weak: BTreeMap::new(),
            noise: 0.0,
            disks: BTreeMap::new(),
            single_shard_batch_ms: None,
            overdue_lock: None,
            rng: Rng::new(1),
            ranges: BTreeMap::new(),
            served: BTreeMap::new(),
        }
    }
}

impl Traffic {
    fn keys_of(&mut self, chain: &ChainConfig) -> Range<u64> {
        let known = self.ranges.entry(chain.range.clone());
        known.or_insert_with_key(numbers).clone()
    }

    fn requested_at(&self, now_ms: u64) -> Range<u64> {
        let moved = self.drift * now_ms / 1_000;
        self.requested.start + moved..self.requested.end + moved
    }

    /// Returns the share of the spread requests that go to the keys below `no`.
    fn share_below(&self, no: u64, now_ms: u64) -> f64 {
        let Range { start, end } = self.requested_at(now_ms);
        let position = (no.clamp(start, end) - start) as f64 / (end - start) as f64;
        position.powf(1.0 / f64::from(self.skew))
    }

    /// Returns the requested keys among `keys`, their share of all requests, and the hot key's.
    fn demand(&self, keys: &Range<u64>, now_ms: u64) -> (Range<u64>, f64, f64) {
        let Range { start, end } = self.requested_at(now_ms);
        let inside = keys.start.max(start)..keys.end.min(end);
        let spread = self.share_below(keys.end, now_ms) - self.share_below(keys.start, now_ms);
        let hot = self.hot_share * f64::from(keys.contains(&HOT_KEY));
        (inside, spread * (1.0 - self.hot_share), hot)
    }

    /// Returns the requests per second that the busiest node allows.
    pub(crate) fn throughput(&mut self, config: &ClusterConfig, now_ms: u64) -> f64 {
        let highest = self
            .costs(config, now_ms)
            .into_values()
            .fold(1e-9, f64::max);
        self.demand.min(self.capacity / highest)
    }

    /// Returns the work that the average request gives each node.
    fn costs(&mut self, config: &ClusterConfig, now_ms: u64) -> BTreeMap<NodeId, f64> {
        let mut costs: BTreeMap<NodeId, f64> = BTreeMap::new();
        let factor = self.cost_factor(config);
        for chain in config.chains.values() {
            let keys = self.keys_of(chain);
            let (_, spread, hot) = self.demand(&keys, now_ms);
            let read = self.read_share * READ_COST / chain.members.len() as f64;
            for (position, member) in chain.members.iter().enumerate() {
                let write = if position == 0 { self.head_cost } else { 1.0 };
                let cost = (spread + hot) * ((1.0 - self.read_share) * write + read);
                let weakness = self.weak.get(&member.node).unwrap_or(&1.0);
                *costs.entry(member.node).or_default() += cost * factor * weakness;
            }
        }
        costs
    }

    fn cost_factor(&self, config: &ClusterConfig) -> f64 {
        if config.chains.len() > 1 {
            self.split_cost
        } else {
            1.0
        }
    }

    /// Returns the keys of `chain` that hold data, and their size.
    fn stored(&mut self, chain: &ChainConfig, now_ms: u64) -> (Range<u64>, u64) {
        let (newest, count) = match self.ttl_s {
            0 => (KEYS, KEYS),
            ttl_s => (self.requested_at(now_ms).start, self.drift * ttl_s),
        };
        let keys = self.keys_of(chain);
        let keys = keys.start.max(newest.saturating_sub(count))..keys.end.min(newest);
        let bytes = self.bytes / count * keys.end.saturating_sub(keys.start);
        (keys, bytes + self.shard_bytes)
    }

    pub(crate) fn bytes_of(&mut self, chain: &ChainConfig, now_ms: u64) -> u64 {
        self.stored(chain, now_ms).1
    }

    /// Returns the cumulative statistics of `node`, which has just measured `load`.
    pub(crate) fn stats(
        &mut self,
        config: &ClusterConfig,
        (node, load): (NodeId, &NodeLoad),
        now_ms: u64,
    ) -> RequestStats {
        if self.capacity == 0.0 {
            return RequestStats::default();
        }
        let throughput = self.throughput(config, now_ms);
        let latency = Duration::from_secs_f64(if throughput < self.demand {
            CLIENTS / throughput
        } else {
            LATENCY_S * self.cost_factor(config)
        });
        let rate: u64 = load.shards.iter().map(|shard| shard.writes_per_s).sum();
        let (at_ms, counts) = self
            .served
            .entry(node)
            .or_insert((now_ms, [0; LATENCY_BUCKETS]));
        let requests = rate * (now_ms - std::mem::replace(at_ms, now_ms)) / 1_000;
        for quarters in 3..=6 {
            counts[Latencies::bucket(latency * quarters / 4)] += requests / 4;
        }
        RequestStats {
            writes: Latencies::new(*counts),
            ..RequestStats::default()
        }
    }

    /// Returns the load that `node` reports for its chains in `config`.
    pub(crate) fn report(&mut self, config: &ClusterConfig, node: NodeId, now_ms: u64) -> NodeLoad {
        if self.capacity == 0.0 && self.bytes + self.shard_bytes == 0 {
            return NodeLoad::default();
        }
        let throughput = self.throughput(config, now_ms);
        let chains = config.chains.values();
        let own = chains.filter(|chain| chain.position(node).is_some());
        let shards: Vec<ShardLoad> = own
            .map(|chain| self.shard(chain, chain.position(node) == Some(0), throughput, now_ms))
            .collect();
        let disk_total_bytes = self.disks.get(&node).copied().unwrap_or(1 << 50);
        let held: u64 = shards.iter().map(|shard| shard.bytes).sum();
        let cost = self.costs(config, now_ms).remove(&node).unwrap_or(0.0);
        NodeLoad {
            utilization_percent: Some((100.0 * cost * throughput / self.capacity).round() as u32),
            disk_free_bytes: disk_total_bytes.saturating_sub(held),
            disk_total_bytes,
            shards,
        }
    }

    fn shard(&mut self, chain: &ChainConfig, is_head: bool, rate: f64, now_ms: u64) -> ShardLoad {
        let keys = self.keys_of(chain);
        let (requested, spread, hot) = self.demand(&keys, now_ms);
        let rate = rate * (spread + hot);
        let ((stored, bytes), reads) = (self.stored(chain, now_ms), rate * self.read_share);
        let mut load = ShardLoad {
            shard: chain.shard,
            bytes: self.noisy(bytes as f64, self.noise / 4.0),
            reads_per_s: self.noisy(reads / chain.members.len() as f64, self.noise),
            ..ShardLoad::default()
        };
        if !is_head {
            return load;
        }
        let age = |at_ms| Duration::from_millis(now_ms - at_ms);
        load.single_shard_batch_age = self.single_shard_batch_ms.map(age);
        let lock = self.overdue_lock.filter(|(shard, _)| *shard == chain.shard);
        load.blocking_shard = lock.map(|(_, home)| home);
        load.writes_per_s = self.noisy(rate - reads, self.noise);
        if bytes > 0 {
            let parts = SIZE_SAMPLES_MAX as u64 + 1;
            let bound = |part| key(stored.start + (stored.end - stored.start) * part / parts);
            load.size_samples = (1..parts).map(bound).collect();
        }
        for _ in 0..REQUEST_SAMPLES_MAX * usize::from(rate > 0.0) {
            let no = if self.fraction() * (spread + hot) < hot {
                HOT_KEY
            } else {
                self.draw(&requested, now_ms)
            };
            load.request_samples.push(key(no));
        }
        let batches = (self.batch_share * load.request_samples.len() as f64) as usize;
        let with_total = |first: &Bytes| RequestSpan {
            first: first.clone(),
            last: key(TOTAL),
        };
        if keys.contains(&TOTAL) {
            load.request_spans = load.request_samples[..batches]
                .iter()
                .map(with_total)
                .collect();
        }
        load
    }

    /// Returns the key of a request among `keys`.
    fn draw(&mut self, keys: &Range<u64>, now_ms: u64) -> u64 {
        if self.skew == 1 {
            return keys.start + self.rng.below(keys.end - keys.start);
        }
        let [low, high] = [keys.start, keys.end].map(|no| self.share_below(no, now_ms));
        let position = (low + (high - low) * self.fraction()).powi(self.skew);
        let Range { start, end } = self.requested_at(now_ms);
        (start + (position * (end - start) as f64) as u64).clamp(keys.start, keys.end - 1)
    }

    fn fraction(&mut self) -> f64 {
        self.rng.below(1 << 20) as f64 / f64::from(1 << 20)
    }

    fn noisy(&mut self, value: f64, noise: f64) -> u64 {
        (value * (1.0 + noise * (2.0 * self.fraction() - 1.0))) as u64
    }
}
