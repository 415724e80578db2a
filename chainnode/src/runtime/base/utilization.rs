//! The share of its capacity that this node uses, from which the masters decide whether a split
//! could raise the throughput.
//!
//! A request passes several resources, and the first that is full limits the node. On 16 cores, the
//! driver can be full while the process uses a fifth of the CPU. The node's utilization is therefore
//! the highest of theirs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::limits::GROUP_BYTES_TARGET;
use catena_proto::time::Mono;

/// The number of readings that the moving average spans. A flush or a burst is then not saturation.
const READINGS_AVERAGED: f64 = 4.0;

/// The total time for which a resource has worked, including its waits for a CPU or the disk.
#[derive(Debug, Default)]
pub(crate) struct BusyTime(AtomicU64);

impl BusyTime {
    pub(crate) fn add(&self, time: Duration) {
        self.0.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
    }

    fn total(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }
}

/// The stages of a write that cannot use more than one thread.
#[derive(Debug, Default)]
pub(crate) struct Stages {
    pub(crate) driver: BusyTime,
    pub(crate) apply: BusyTime,
    log: BusyTime,
}

impl Stages {
    /// Counts a write and fsync of the log. A small one counts only in part, because more requests
    /// would share it: even a single client keeps the log thread waiting all the time.
    pub(crate) fn add_sync(&self, time: Duration, bytes: u64) {
        let share = (bytes as f64 / GROUP_BYTES_TARGET as f64).min(1.0);
        self.log.add(time.mul_f64(share));
    }

    /// Returns the usage of each stage.
    pub(crate) fn usages(&self) -> [Usage; 3] {
        [&self.driver, &self.apply, &self.log].map(|stage| Usage {
            busy: stage.total(),
            units: 1.0,
        })
    }
}

/// One reading of a resource.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// The time for which its units have worked since the node started.
    pub(crate) busy: Duration,
    /// The number of its threads or cores.
    pub(crate) units: f64,
}

/// The moving average of each resource's utilization.
#[derive(Debug, Default)]
pub(crate) struct Utilization {
    read_at: Mono,
    /// The last busy time and the average of each resource.
    resources: Vec<(Duration, f64)>,
}

impl Utilization {
    /// Takes a reading of the same resources as before, and returns the highest utilization in percent.
    pub(crate) fn read(&mut self, now: Mono, usages: &[Usage]) -> u32 {
        let elapsed = now.since(std::mem::replace(&mut self.read_at, now));
        if self.resources.is_empty() {
            self.resources = usages.iter().map(|usage| (usage.busy, 0.0)).collect();
        }
        let mut highest = 0.0_f64;
        for ((busy, average), usage) in self.resources.iter_mut().zip(usages) {
            let worked = usage.busy.saturating_sub(*busy);
            *busy = usage.busy;
            if !elapsed.is_zero() {
                // A long call is counted when it ends, and must not weigh more than a full reading.
                let share = (worked.div_duration_f64(elapsed) / usage.units).min(1.0);
                *average += (share - *average) / READINGS_AVERAGED;
            }
            highest = highest.max(*average);
        }
        (100.0 * highest).round() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the utilization after `seconds`, each with the work of `second` and four cores in use
    /// out of 16.
    fn after(seconds: u64, second: impl Fn(&Stages)) -> u32 {
        let (stages, mut utilization) = (Stages::default(), Utilization::default());
        let readings = (0..=seconds).map(|no| {
            second(&stages);
            let cpu = Usage {
                busy: Duration::from_secs(4 * no),
                units: 16.0,
            };
            let usages = [&stages.usages()[..], &[cpu]].concat();
            utilization.read(Mono::from_millis(1000 * (no + 1)), &usages)
        });
        readings.fold(0, |_, newest| newest)
    }

    #[test]
    fn the_fullest_resource_counts_once_it_has_stayed_full() {
        let most = Duration::from_millis(900);
        assert_eq!(after(30, |_| {}), 25);
        assert_eq!(after(30, |stages| stages.driver.add(most)), 90);
        assert_eq!(after(1, |stages| stages.apply.add(10 * most)), 25);
    }

    #[test]
    fn a_log_that_always_syncs_is_full_only_if_its_writes_are_large() {
        let always = Duration::from_secs(1);
        assert_eq!(after(30, |stages| stages.add_sync(always, 4096)), 25);
        assert_eq!(after(30, |stages| stages.add_sync(always, 8 << 20)), 100);
    }
}
