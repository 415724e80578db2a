//! The request counts, sampled keys and last measured size of one replica.
//!
//! A batch of requests costs one atomic addition, and at most 64 requests a second copy their key.
//! Rates and sizes remember the key range for which they were measured, so neither half of a split
//! shard ever shows those of its parent.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::batch::Batch;
use catena_proto::config::{ClusterConfig, KeyRange};
use catena_proto::ids::Seq;
use catena_proto::keep_together::is_one_group;
use catena_proto::load::{REQUEST_SAMPLES_MAX, RequestSpan, SAMPLE_KEY_BYTES_MAX, ShardLoad};
use catena_proto::op::Command;
use catena_proto::rng;
use catena_proto::time::Mono;
use catena_proto::transaction::{Transaction, TransactionBody};
use parking_lot::Mutex;

use crate::replica::{Input, TransactionInput};

/// The number of ticks over which a rate is averaged.
const WINDOW_TICKS: usize = 4;
/// Under steady load, between half of this number of keys and all of it are sampled per tick, so
/// that each report has new ones.
const SAMPLES_PER_TICK: usize = 2 * REQUEST_SAMPLES_MAX;

/// The circumstances of a replica that its request rates depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope<'a> {
    pub(crate) range: &'a KeyRange,
    pub(crate) is_head: bool,
}

/// The last measured size of a replica.
#[derive(Clone, Debug)]
pub(crate) struct Size {
    pub(crate) range: KeyRange,
    pub(crate) bytes: u64,
    /// See [`ShardLoad::size_samples`].
    pub(crate) samples: Vec<Bytes>,
    /// The time of the measurement, and the applied position before it.
    pub(crate) measured: (Mono, Seq),
    /// The time and the applied position of the last measurement that could read rows.
    pub(crate) read: Option<(Mono, Seq)>,
    /// The error of the engine's estimate at that read, which corrects later estimates.
    pub(crate) correction_bytes: i64,
}

/// The meter of one replica.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    writes: AtomicU64,
    reads: AtomicU64,
    /// A request is sampled if the hash of its number has none of these bits.
    skip_mask: AtomicU64,
    window: Mutex<Window>,
    /// True if a batch that a split could make fail has arrived since the last tick.
    has_single_shard_batch: AtomicBool,
    /// The last tick at which `has_single_shard_batch` was set. It outlasts the scope, so a former
    /// head still reports it.
    single_shard_batch_at: Mutex<Option<Mono>>,
    pub(crate) size: Mutex<Option<Size>>,
}

/// The recent requests in one scope.
#[derive(Debug, Default)]
struct Window {
    /// The range, and true for a head; `None` unless the replica is a synced member.
    scope: Option<(KeyRange, bool)>,
    /// The time and the counts of writes and reads at the last ticks, oldest first.
    ticks: VecDeque<(Mono, u64, u64)>,
    samples: VecDeque<Sample>,
    sampled_since_tick: usize,
}

impl Window {
    fn is_of(&self, scope: Scope<'_>) -> bool {
        let known = self.scope.as_ref();
        known.is_some_and(|(range, is_head)| range == scope.range && *is_head == scope.is_head)
    }
}

impl Meter {
    /// Counts the write requests and the prepares of a replica's input. A batch counts once.
    pub(crate) fn on_input(&self, input: &Input, config: impl Fn() -> Arc<ClusterConfig>) {
        match input {
            Input::Submissions(requests) => {
                let commands = requests
                    .iter()
                    .map(|submission| &submission.request.command);
                self.count(&self.writes, commands.clone().map(Request::of));
                for command in commands {
                    let batch = match command {
                        Command::Batch(batch) => batch,
                        Command::Transaction(whole)
                            if whole.has_markers() && whole.is_within_one_shard() =>
                        {
                            &whole.batch
                        }
                        _ => continue,
                    };
                    self.on_single_shard_batch(batch, &config);
                }
            }
            Input::Transactions(inputs) => {
                for input in inputs {
                    if let TransactionInput::Message { message, .. } = input
                        && let TransactionBody::Prepare(prepare) = &message.body
                    {
                        self.count(
                            &self.writes,
                            [Request::of_transaction(&prepare.part)].into_iter(),
                        );
                    }
                }
            }
            _ => {}
        }
    }

    /// Notes a batch that may not span shards, if an automatic split could separate its keys.
    fn on_single_shard_batch(&self, batch: &Batch, config: impl Fn() -> Arc<ClusterConfig>) {
        if self.has_single_shard_batch.load(Ordering::Relaxed) {
            return;
        }
        let bounds = batch.keys().min().zip(batch.keys().max());
        let Some((first, last)) = bounds.filter(|(first, last)| first != last) else {
            return;
        };
        let config = config();
        // A config that catena 0.3 has stored has no policy.
        let Some(policy) = &config.split_policy else {
            return;
        };
        if is_one_group(&policy.keep_together, first, last) {
            return;
        }
        let is_refused = self
            .window
            .lock()
            .scope
            .as_ref()
            .is_some_and(|(range, _)| !range.contains(first) || !range.contains(last));
        if !is_refused {
            self.has_single_shard_batch.store(true, Ordering::Relaxed);
        }
    }

    /// See [`ShardLoad::single_shard_batch_age`].
    fn single_shard_batch_age(&self, now: Mono) -> Option<Duration> {
        let at = self.single_shard_batch_at.lock();
        if self.has_single_shard_batch.load(Ordering::Relaxed) {
            Some(Duration::ZERO)
        } else {
            at.map(|at| now.since(at))
        }
    }

    /// Counts clients' reads. A page of a scan counts once, under its start key.
    pub(crate) fn on_reads<'k>(&self, keys: impl ExactSizeIterator<Item = &'k [u8]>) {
        self.count(&self.reads, keys.map(Request::Key));
    }

    /// Counts a client's read.
    pub(crate) fn on_read(&self, key: &[u8]) {
        self.on_reads(std::iter::once(key));
    }

    /// Counts requests for `key` that a listener has served without a request to the replica.
    pub(crate) fn on_shared(&self, key: &[u8], is_write: bool, count: usize) {
        let counter = if is_write { &self.writes } else { &self.reads };
        self.count(counter, std::iter::repeat_n(Request::Key(key), count));
    }

    fn count<'r>(&self, counter: &AtomicU64, requests: impl ExactSizeIterator<Item = Request<'r>>) {
        let first = counter.fetch_add(requests.len() as u64, Ordering::Relaxed);
        for (no, request) in (first..).zip(requests) {
            // Every nth request would be the same key for a client that cycles through its keys.
            let random = rng::mix(no);
            if random & self.skip_mask.load(Ordering::Relaxed) == 0 {
                self.sample(request, rng::mix(random));
            }
        }
    }

    #[cold]
    fn sample(&self, request: Request<'_>, random: u64) {
        let Some(mut window) = self.window.try_lock() else {
            return;
        };
        let range = window.scope.as_ref().map(|(range, _)| range);
        let Some(sample) = range.and_then(|range| request.sample(range, random)) else {
            return;
        };
        if window.samples.len() >= REQUEST_SAMPLES_MAX {
            window.samples.pop_front();
        }
        window.samples.push_back(sample);
        window.sampled_since_tick += 1;
        if window
            .sampled_since_tick
            .is_multiple_of(2 * SAMPLES_PER_TICK)
        {
            // The load has risen since the last tick.
            let mask = self.skip_mask.load(Ordering::Relaxed);
            self.skip_mask.store(mask << 1 | 1, Ordering::Relaxed);
        }
    }

    /// Returns the writes and reads since the node started.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let total = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        (total(&self.writes), total(&self.reads))
    }

    /// Advances the window; call it about once a second. A new scope starts an empty window.
    pub(crate) fn tick(&self, now: Mono, scope: Option<Scope<'_>>) {
        let mut window = self.window.lock();
        if self.has_single_shard_batch.swap(false, Ordering::Relaxed) {
            *self.single_shard_batch_at.lock() = Some(now);
        }
        if !scope.is_some_and(|scope| window.is_of(scope)) {
            *window = Window {
                scope: scope.map(|scope| (scope.range.clone(), scope.is_head)),
                ..Window::default()
            };
        }
        if scope.is_none() {
            return;
        }
        let (writes, reads) = self.totals();
        let since = |&(_, w, r): &(Mono, u64, u64)| writes - w + reads - r;
        let requests = window.ticks.back().map_or(0, since);
        let one_in = (requests / SAMPLES_PER_TICK as u64).next_power_of_two();
        self.skip_mask.store(one_in - 1, Ordering::Relaxed);
        window.sampled_since_tick = 0;
        if window.ticks.len() > WINDOW_TICKS {
            window.ticks.pop_front();
        }
        window.ticks.push_back((now, writes, reads));
        if window.ticks.front().map(since) == Some(0) {
            window.samples = VecDeque::new();
        }
    }

    /// Returns the size and the rates, without shard ID and samples, once both have been measured
    /// in `scope`.
    pub(crate) fn load(&self, scope: Scope<'_>) -> Option<ShardLoad> {
        let size = self.size.lock();
        let bytes = size
            .as_ref()
            .filter(|size| size.range == *scope.range)?
            .bytes;
        let window = self.window.lock();
        let (first, last) = (window.ticks.front()?, window.ticks.back()?);
        let span_ms = u64::try_from(last.0.since(first.0).as_millis()).ok()?;
        let per_s = |count: u64| count.saturating_mul(1000).div_ceil(span_ms);
        (span_ms > 0 && window.is_of(scope)).then(|| ShardLoad {
            bytes,
            // Other members only refuse writes.
            writes_per_s: per_s(last.1 - first.1) * u64::from(scope.is_head),
            reads_per_s: per_s(last.2 - first.2),
            single_shard_batch_age: self.single_shard_batch_age(last.0),
            ..ShardLoad::default()
        })
    }

    /// Adds the samples to a result of [`Self::load`].
    pub(crate) fn add_samples(&self, load: &mut ShardLoad) {
        let size = self.size.lock();
        let Some(size) = &*size else { return };
        load.size_samples.clone_from(&size.samples);
        let window = self.window.lock();
        let spans = window
            .samples
            .iter()
            .filter_map(|sample| sample.span.clone());
        load.request_spans = spans.collect();
        let (batches, others): (Vec<_>, Vec<_>) = window
            .samples
            .iter()
            .partition(|sample| sample.span.is_some());
        let samples = batches.into_iter().chain(others);
        load.request_samples = samples.map(|sample| sample.key.clone()).collect();
    }
}

/// The keys of a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request<'a> {
    /// One key, or none if it is empty.
    Key(&'a [u8]),
    /// A batch and the ranges of its conditions.
    Batch(&'a Batch, &'a [KeyRange]),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Sample {
    /// One of the request's keys. Always taking the first would hide the load on the others.
    pub(super) key: Bytes,
    /// The span of all its keys, if a split could separate them.
    pub(super) span: Option<RequestSpan>,
}

impl<'a> Request<'a> {
    pub(super) fn of(command: &'a Command) -> Self {
        match command {
            Command::Write { key, .. } => Self::Key(key),
            Command::Turn(turn) => Self::Key(turn.first_key()),
            Command::Batch(batch) => Self::Batch(batch, &[]),
            Command::Transaction(transaction) => Self::of_transaction(transaction),
            _ => Self::Key(&[]),
        }
    }

    pub(super) fn of_transaction(transaction: &'a Transaction) -> Self {
        Self::Batch(&transaction.batch, &transaction.ranges)
    }

    /// Samples the keys that are in `shard`, if there are any. Those of other shards come from a
    /// transaction that spans shards already, or from a client with old routes.
    pub(super) fn sample(self, shard: &KeyRange, random: u64) -> Option<Sample> {
        let (batch, ranges) = match self {
            Self::Key(key) => {
                let is_own = !key.is_empty() && shard.contains(key);
                return is_own.then(|| Sample {
                    key: copy(key),
                    span: None,
                });
            }
            Self::Batch(batch, ranges) => (batch, ranges),
        };
        let ranges = Vec::from_iter(ranges.iter().filter_map(|range| range.overlap(shard)));
        let keys = batch.keys().filter(|key| shard.contains(key));
        let keys = Vec::from_iter(keys.chain(ranges.iter().map(|range| &range.start)));
        let key = keys.get(random.checked_rem(keys.len() as u64)? as usize)?;
        let unbounded = Bytes::from_static(&[u8::MAX]);
        let ends = ranges
            .iter()
            .map(|range| range.end.as_ref().unwrap_or(&unbounded));
        let first = copy(keys.iter().min()?);
        let last = copy(ends.chain(keys.iter().copied()).max()?);
        Some(Sample {
            key: copy(key),
            span: (first < last).then_some(RequestSpan { first, last }),
        })
    }
}

/// Copies the start of a key, so that a sample does not keep its request in memory.
fn copy(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(SAMPLE_KEY_BYTES_MAX)])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use catena_proto::ids::ClusterId;
    use catena_proto::split_policy::SplitPolicy;

    use super::*;

    fn meter_of(range: &KeyRange) -> Meter {
        let meter = Meter::default();
        *meter.size.lock() = Some(Size {
            range: range.clone(),
            bytes: 7,
            samples: Vec::new(),
            measured: (Mono::from_millis(0), Seq::ZERO),
            read: None,
            correction_bytes: 0,
        });
        meter
    }

    const fn head_of(range: &KeyRange) -> Scope<'_> {
        Scope {
            range,
            is_head: true,
        }
    }

    #[test]
    fn a_rate_covers_four_seconds_of_the_current_range() {
        let (all, half) = (KeyRange::all(), KeyRange::prefix("a".into()));
        let (meter, mut now_ms) = (meter_of(&all), 0);
        let mut second = |reads, range: &KeyRange| {
            meter.on_reads(std::iter::repeat_n(&b"a"[..], reads));
            now_ms += 1000;
            meter.tick(Mono::from_millis(now_ms), Some(head_of(range)));
            meter.load(head_of(range)).map(|load| load.reads_per_s)
        };
        assert_eq!(second(9000, &all), None);
        let rates = [400, 0, 0, 0, 0, 400].map(|reads| second(reads, &all));
        assert_eq!(rates, [400, 200, 134, 100, 0, 100].map(Some));
        *meter.size.lock() = meter_of(&half).size.into_inner();
        assert_eq!(meter.load(head_of(&half)), None, "the rates are too old");
        assert_eq!(meter.load(head_of(&all)), None, "the size is too new");
        assert_eq!(
            [400, 50].map(|second_ms| second(second_ms, &half)),
            [None, Some(50)]
        );
    }

    #[test]
    fn only_a_batch_that_a_split_could_break_is_reported() {
        let mut config = ClusterConfig::empty(ClusterId::new(1));
        config.split_policy = Some(SplitPolicy {
            keep_together: vec!["tenant/*/".into()],
            paused: false,
            enabled: true,
            shard_bytes_max: 1 << 30,
            hot_requests_per_s: 300,
            hot_excess_percent: 15,
            is_default_rate_chosen: false,
            merges: false,
        });
        let config = Arc::new(config);
        let range = KeyRange {
            start: Bytes::new(),
            end: Some("z".into()),
        };
        for (keys, is_reported) in [
            (["b", "a"], true),
            (["tenant/a/1", "tenant/ab/1"], true),
            (["etcd/a/1", "etcd/b/1"], true),
            (["a", "a"], false),
            (["tenant/a/", "tenant/a/2"], false),
            (["etcd/a/1", "etcd/a/2"], false),
            (["a", "zz"], false),
        ] {
            let meter = meter_of(&range);
            meter.tick(Mono::from_millis(0), Some(head_of(&range)));
            let batch = Batch {
                reads: keys.map(Bytes::from).into(),
                ..Batch::default()
            };
            meter.on_single_shard_batch(&batch, || Arc::clone(&config));
            let former_head = Scope {
                range: &range,
                is_head: false,
            };
            for now_ms in [1000, 4000] {
                meter.tick(Mono::from_millis(now_ms), Some(former_head));
            }
            let age = meter
                .load(former_head)
                .expect("a load")
                .single_shard_batch_age;
            assert_eq!(
                age,
                is_reported.then_some(Duration::from_secs(3)),
                "{keys:?}"
            );
        }
    }

    #[test]
    fn few_keys_are_copied_and_they_represent_a_cyclic_load() {
        let all = KeyRange::all();
        let meter = meter_of(&all);
        meter.tick(Mono::from_millis(0), Some(head_of(&all)));
        let keys = [[b'a'; 1000], [b'b'; 1000]];
        meter.on_reads((0..100_000_usize).map(|no| &keys[no % 2][..]));
        assert!(meter.window.lock().sampled_since_tick < 2000);
        let mut load = ShardLoad::default();
        meter.add_samples(&mut load);
        assert_eq!(load.request_samples.len(), REQUEST_SAMPLES_MAX);
        for key in &keys {
            let samples = load.request_samples.iter();
            assert!(
                samples
                    .filter(|sample| **sample == key[..SAMPLE_KEY_BYTES_MAX])
                    .count()
                    >= 8
            );
        }
    }

    fn sample(keys: &[&'static str], ranges: &[KeyRange], random: u64) -> Option<Sample> {
        let batch = Batch {
            reads: keys.iter().copied().map(Bytes::from).collect(),
            ..Batch::default()
        };
        let shard = KeyRange {
            start: "b".into(),
            end: Some("x".into()),
        };
        Request::Batch(&batch, ranges).sample(&shard, random)
    }

    fn span(keys: &[&'static str], ranges: &[KeyRange]) -> Option<(Bytes, Bytes)> {
        let span = sample(keys, ranges, 0)?.span?;
        Some((span.first, span.last))
    }

    #[test]
    fn a_span_covers_the_keys_and_ranges_that_are_in_the_shard() {
        let pair = |first: &'static str, last: &'static str| Some((first.into(), last.into()));
        assert_eq!(span(&["t", "a", "o", "z"], &[]), pair("o", "t"));
        assert_eq!(
            span(&["o"], &[KeyRange::prefix("p".into())]),
            pair("o", "q")
        );
        assert_eq!(span(&[], &[KeyRange::all()]), pair("b", "x"));
        assert_eq!(span(&["o", "o", "z"], &[]), None);
        assert_eq!(sample(&["a", "z"], &[], 0), None);
    }

    #[test]
    fn each_key_of_a_batch_is_sampled() {
        let samples = (0..9).filter_map(|random| sample(&["t", "a", "o", "c"], &[], random));
        let keys = BTreeSet::from_iter(samples.map(|sample| sample.key));
        assert_eq!(Vec::from_iter(keys), ["c", "o", "t"]);
    }
}
