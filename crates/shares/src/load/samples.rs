//! A bounded random sample of the last seconds' requests, and the rates that it implies.
//!
//! A request is kept with a chance that grows with its size, and then stands for the inverse of that
//! chance. So a rare large request is seen beside many small ones, and the reverse. On a quiet node
//! every chance is 1, and the rates are exact.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::names::{Client, Key};

/// The samples that each second aims at for its requests, and again for its bytes. A key with a
/// tenth of the requests then has an error of 6 %.
const SAMPLES_PER_TICK: f64 = 512.0;
/// The samples of one second at which its odds are halved, because the load has risen.
pub(super) const SAMPLES_PER_TICK_MAX: usize = 1536;
/// The complete seconds that a report covers, besides the current one.
const TICKS: usize = 4;

/// Requests and bytes, per second in a [`Report`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rate {
    /// The requests.
    pub requests: f64,
    /// The bytes of the requests and their responses.
    pub bytes: f64,
}

impl Rate {
    fn add(&mut self, other: Self, weight: f64) {
        self.requests += other.requests * weight;
        self.bytes += other.bytes * weight;
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Odds {
    pub(super) per_request: f64,
    pub(super) per_byte: f64,
}

impl Odds {
    /// Returns the odds for a second like one that had `load`.
    fn after(load: Rate) -> Self {
        Self {
            per_request: SAMPLES_PER_TICK / load.requests.max(1.0),
            per_byte: SAMPLES_PER_TICK / load.bytes.max(1.0),
        }
    }

    /// Returns the chance of a sample. Anything from 1 up is certain.
    #[inline]
    pub(super) fn chance(self, size: Rate) -> f64 {
        size.requests * self.per_request + size.bytes * self.per_byte
    }
}

/// One key of a request or a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) client: Client,
    pub(super) key: Option<Key>,
    /// The key's equal part of the request.
    pub(super) size: Rate,
    /// The requests that count for the key, each of them in full.
    pub(super) key_requests: f64,
    /// A random number from 0 to 1. The sample stays while its chance is higher.
    pub(super) draw: f64,
}

#[derive(Clone, Debug)]
struct Tick {
    began: Duration,
    odds: Odds,
    samples: Vec<Sample>,
}

impl Tick {
    fn new(began: Duration, expected: Rate) -> Self {
        Self {
            began,
            odds: Odds::after(expected),
            samples: Vec::new(),
        }
    }

    /// Returns each sample, and the number of requests that it stands for.
    fn weighted(&self) -> impl Iterator<Item = (&Sample, f64)> {
        let weight = |sample: &Sample| 1.0 / self.odds.chance(sample.size).min(1.0);
        self.samples.iter().map(move |it| (it, weight(it)))
    }
}

/// The rates of one node.
#[derive(Debug, Default)]
pub struct Report {
    /// All requests.
    pub total: Rate,
    /// The busiest keys. A request counts for each of its keys, and its bytes are divided.
    pub keys: Vec<(Key, Rate)>,
    /// The busiest prefixes, each with the sum of its keys.
    pub prefixes: Vec<(Key, Rate)>,
    /// The busiest users, each with one of its connections.
    pub users: Vec<(Client, Rate)>,
    /// The busiest connections.
    pub connections: Vec<(Client, Rate)>,
    /// True if some key was left out because it may not be shown.
    pub has_hidden_keys: bool,
}

/// The samples of the last seconds.
#[derive(Clone, Debug)]
pub(super) struct Window {
    /// The oldest first. A report shares them, and so needs no lock.
    complete: VecDeque<Arc<Tick>>,
    current: Tick,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            complete: VecDeque::new(),
            current: Tick::new(Duration::ZERO, Rate::default()),
        }
    }
}

impl Window {
    pub(super) const fn odds(&self) -> Odds {
        self.current.odds
    }

    /// Adds a sample. Returns the odds if they have changed.
    pub(super) fn add(&mut self, sample: Sample) -> Option<Odds> {
        let Tick { odds, samples, .. } = &mut self.current;
        // The odds may have fallen since the draw.
        if sample.draw < odds.chance(sample.size) {
            samples.push(sample);
        }
        let is_full = samples.len() >= SAMPLES_PER_TICK_MAX;
        while samples.len() >= SAMPLES_PER_TICK_MAX {
            // Only the odds that take more samples fall, so large values hide no small requests.
            let part = |it: &Sample| it.size.requests * odds.per_request / odds.chance(it.size);
            if samples.iter().map(part).sum::<f64>() > samples.len() as f64 / 2.0 {
                odds.per_request /= 2.0;
            } else {
                odds.per_byte /= 2.0;
            }
            samples.retain(|it| it.draw < odds.chance(it.size));
        }
        is_full.then_some(*odds)
    }

    /// Begins the next second, and returns its odds. `now` is measured from the window's creation.
    pub(super) fn tick(&mut self, now: Duration) -> Odds {
        let mut load = Rate::default();
        for (sample, weight) in self.current.weighted() {
            load.add(sample.size, weight);
        }
        let ended = std::mem::replace(&mut self.current, Tick::new(now, load));
        if self.complete.len() == TICKS {
            self.complete.pop_front();
        }
        self.complete.push_back(Arc::new(ended));
        self.current.odds
    }

    pub(super) fn report(
        &self,
        now: Duration,
        limit: usize,
        may_show: impl Fn(&Key) -> bool,
    ) -> Report {
        let oldest = self.complete.front().map_or(&self.current, |tick| tick);
        let seconds = now.saturating_sub(oldest.began).as_secs_f64().max(1.0);
        let (mut keys, mut prefixes) = (Table::default(), Table::default());
        let (mut users, mut connections) = (Table::default(), Table::default());
        let mut total = Rate::default();
        let ticks = self.complete.iter().map(|tick| &**tick);
        for (sample, weight) in ticks.chain([&self.current]).flat_map(Tick::weighted) {
            let (client, weight) = (sample.client, weight / seconds);
            total.add(sample.size, weight);
            users.add(client.user, client, sample.size, weight);
            connections.add(client.remote.connection, client, sample.size, weight);
            if let Some(key) = sample.key {
                let (requests, bytes) = (sample.key_requests, sample.size.bytes);
                keys.add(key, key, Rate { requests, bytes }, weight);
            }
        }
        for (key, rate) in keys.0.values() {
            key.prefixes()
                .for_each(|prefix| prefixes.add(prefix, prefix, *rate, 1.0));
        }
        let count = keys.0.len();
        keys.0.retain(|key, _| may_show(key));
        prefixes.0.retain(|prefix, _| may_show(prefix));
        Report {
            total,
            has_hidden_keys: keys.0.len() < count,
            keys: keys.busiest(limit),
            prefixes: prefixes.busiest(limit),
            users: users.busiest(limit),
            connections: connections.busiest(limit),
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.current.samples.len()
    }
}

/// The latest description and the rate of each ID.
struct Table<Id, T>(BTreeMap<Id, (T, Rate)>);

impl<Id, T> Default for Table<Id, T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Id: Ord, T: Copy> Table<Id, T> {
    fn add(&mut self, id: Id, what: T, size: Rate, weight: f64) {
        let entry = self.0.entry(id).or_insert((what, Rate::default()));
        entry.0 = what;
        entry.1.add(size, weight);
    }

    /// Returns the first `limit` entries by requests, and then the first of the others by bytes.
    fn busiest(self, limit: usize) -> Vec<(T, Rate)> {
        let mut entries = Vec::from_iter(self.0.values());
        entries.sort_by(|a, b| b.1.requests.total_cmp(&a.1.requests));
        if let Some(others) = entries.get_mut(limit..) {
            others.sort_by(|a, b| b.1.bytes.total_cmp(&a.1.bytes));
        }
        entries.into_iter().take(2 * limit).copied().collect()
    }
}
