//! The sources of a node's load, for `catena top`, Redis's `SLOWLOG` and the rates of shards.
//!
//! The node and its listeners each record the requests of their own clients in one [`Load`].
//! `samples`, `slow` and `shared` have the rules; this module adds locks, clocks and random numbers.
//! A request that is neither sampled nor slow takes no lock, and writes to no shared memory.

#![allow(clippy::disallowed_methods, reason = "runtime: reads the clock")]

mod names;
mod samples;
mod shared;
mod slow;

use std::cell::Cell;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::names::{Api, Client, KEY_BYTES_MAX, Key, Origin, Remote, Text};
use self::samples::{Odds, Sample, Window};
pub use self::samples::{Rate, Report};
use self::shared::Reservoir;
pub use self::shared::Shared;
use self::slow::{KEYS_MAX, SlowLog};
pub use self::slow::{SLOW_MIN, SlowRequest, Stage, Stages};

/// The recent requests of one node's clients. Call [`Load::tick`] once a second.
#[derive(Debug)]
pub struct Load {
    /// A copy of the window's odds, as the bits of its two numbers.
    odds: [AtomicU64; 2],
    /// For each API, a copy of [`SlowLog::floor`] in microseconds.
    floors_us: [AtomicU64; Api::ALL.len()],
    began: Instant,
    window: Mutex<Window>,
    slow: [Mutex<SlowLog>; Api::ALL.len()],
    shared: Mutex<Reservoir>,
}

impl Default for Load {
    fn default() -> Self {
        let load = Self {
            odds: Default::default(),
            floors_us: Default::default(),
            began: Instant::now(),
            window: Mutex::default(),
            slow: Default::default(),
            shared: Mutex::default(),
        };
        load.publish(load.window.lock().odds());
        load
    }
}

impl Load {
    /// Counts `requests` on `keys`, and their `bytes`. A response counts as bytes without a request.
    #[inline]
    pub fn record<'k>(
        &self,
        origin: &impl Origin,
        keys: impl Iterator<Item = &'k [u8]> + Clone,
        requests: u32,
        bytes: usize,
    ) {
        let count = keys.clone().count();
        let part = 1.0 / count.max(1) as f64;
        let (requests, bytes) = (f64::from(requests), bytes as f64 * part);
        let [per_request, per_byte] = self.odds.each_ref().map(|it| it.load(Relaxed));
        let odds = Odds {
            per_request: f64::from_bits(per_request),
            per_byte: f64::from_bits(per_byte),
        };
        let size = Rate {
            requests: requests * part,
            bytes,
        };
        let offer = |key: Option<&[u8]>| {
            let draw = random();
            if draw < odds.chance(size) {
                self.keep(origin, key, (size, requests), draw);
            }
        };
        match count {
            0 => offer(None),
            _ => keys.map(Some).for_each(offer),
        }
    }

    #[cold]
    fn keep(&self, origin: &dyn Origin, key: Option<&[u8]>, amounts: (Rate, f64), draw: f64) {
        let sample = Sample {
            client: origin.client(),
            key: key.map(|key| origin.key(key)),
            size: amounts.0,
            key_requests: amounts.1,
            draw,
        };
        let mut window = self.window.lock();
        if let Some(odds) = window.add(sample) {
            self.publish(odds);
        }
    }

    fn publish(&self, odds: Odds) {
        self.odds[0].store(odds.per_request.to_bits(), Relaxed);
        self.odds[1].store(odds.per_byte.to_bits(), Relaxed);
    }

    /// Returns true if [`Self::record_slow`] would keep a request that `took` this long.
    #[inline]
    #[must_use]
    pub fn is_slow(&self, api: Api, took: Duration) -> bool {
        took >= SLOW_MIN && took.as_micros() as u64 > self.floors_us[api as usize].load(Relaxed)
    }

    /// Logs a request that has just ended, and whose last stage lasted until `took`.
    #[cold]
    pub fn record_slow<'k>(
        &self,
        origin: &dyn Origin,
        operation: &'static str,
        keys: impl Iterator<Item = &'k [u8]>,
        mut stages: Stages,
        took: Duration,
    ) {
        stages.enter(Stage::Reply, took);
        let request = SlowRequest {
            id: 0,
            client: origin.client(),
            operation,
            keys: keys.take(KEYS_MAX).map(|key| origin.key(key)).collect(),
            stages,
            ended: SystemTime::now(),
        };
        let api = request.client.api as usize;
        let mut log = self.slow[api].lock();
        log.add(request);
        self.floors_us[api].store(log.floor().as_micros() as u64, Relaxed);
    }

    /// Returns the logged requests of an API, the newest first.
    #[must_use]
    pub fn slow_requests(&self, api: Api) -> Vec<SlowRequest> {
        self.slow[api as usize].lock().list()
    }

    /// Forgets the logged requests of an API.
    pub fn clear_slow_requests(&self, api: Api) {
        let mut log = self.slow[api as usize].lock();
        log.clear();
        self.floors_us[api as usize].store(0, Relaxed);
    }

    /// Counts requests of a listener's clients that have caused no request to a replica.
    pub fn record_shared(&self, row: &[u8], is_write: bool, count: usize) {
        if count > 0 {
            self.shared.lock().add(row, is_write, count as u64, random);
        }
    }

    /// Returns the reads and the writes that [`Self::record_shared`] has ever counted.
    #[must_use]
    pub fn shared_totals(&self) -> [u64; 2] {
        self.shared.lock().totals
    }

    /// Begins the next second. Returns the shared requests of the last, for their shards.
    pub fn tick(&self) -> Vec<Shared> {
        let mut window = self.window.lock();
        self.publish(window.tick(self.began.elapsed()));
        drop(window);
        for (log, floor_us) in self.slow.iter().zip(&self.floors_us) {
            let mut log = log.lock();
            log.tick();
            floor_us.store(0, Relaxed);
        }
        self.shared.lock().take()
    }

    /// Returns the rates of the last seconds. Each list has its first `limit` entries by requests,
    /// and those by bytes. It takes milliseconds, so an async task should not call it.
    #[must_use]
    pub fn report(&self, limit: usize, may_show: impl Fn(&Key) -> bool) -> Report {
        let window = self.window.lock().clone();
        window.report(self.began.elapsed(), limit, may_show)
    }
}

/// Returns a number from 0 to 1. Taking every nth request would miss the keys of a client that
/// cycles through them.
#[inline]
fn random() -> f64 {
    thread_local!(static STATE: Cell<u64> = const { Cell::new(1) });
    // Knuth's linear congruential generator, whose high bits are good.
    let next = STATE.get().wrapping_mul(6_364_136_223_846_793_005);
    STATE.set(next.wrapping_add(1_442_695_040_888_963_407));
    f64::from((next >> 32) as u32) / f64::from(u32::MAX).next_up()
}

#[cfg(test)]
mod tests;
