//! The hosts and users whose workers have recently used this listener.
//!
//! Only they can connect while the node is held. They may have no other node for their jobs, whereas
//! some other clients try the next node only if their handshake fails.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::sync::watch;

/// The hours after which a worker is forgotten, because another program may get its address.
const HOURS_MAX: i64 = 24;
/// As many workers as a listener can have connections.
const WORKERS_MAX: usize = 10_000;

/// For each host and user, the hour since the Unix epoch in which its workers were last seen.
pub type WorkerHours = BTreeMap<(IpAddr, String), i64>;

#[derive(Debug, Default)]
pub(crate) struct KnownWorkers {
    /// Changes at most once an hour for each worker, so that the node can save every change.
    pub(crate) hours: watch::Sender<WorkerHours>,
}

fn hour_of(unix_us: i64) -> i64 {
    unix_us / 3_600_000_000
}

impl KnownWorkers {
    pub(crate) fn add(&self, worker: (IpAddr, String), now_us: i64) {
        let now = hour_of(now_us);
        if self.hours.borrow().get(&worker) == Some(&now) {
            return;
        }
        self.hours.send_modify(|hours| {
            hours.retain(|other, hour| *other != worker && *hour >= now - HOURS_MAX);
            if hours.len() >= WORKERS_MAX
                && let Some((oldest, _)) = hours.iter().min_by_key(|(_, hour)| **hour)
            {
                hours.remove(&oldest.clone());
            }
            hours.insert(worker, now);
        });
    }

    pub(crate) fn contains(&self, worker: &(IpAddr, String), now_us: i64) -> bool {
        let hour = self.hours.borrow().get(worker).copied();
        hour.is_some_and(|hour| hour >= hour_of(now_us) - HOURS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_US: i64 = 3_600_000_000;

    fn worker(user: usize) -> (IpAddr, String) {
        ([127, 0, 0, 1].into(), user.to_string())
    }

    #[test]
    fn a_worker_is_known_for_a_day_and_changes_the_list_once_an_hour() {
        let workers = KnownWorkers::default();
        workers.add(worker(1), 0);
        let saved = workers.hours.subscribe();
        workers.add(worker(1), HOUR_US - 1);
        assert_eq!(saved.has_changed().ok(), Some(false));
        workers.add(worker(1), HOUR_US);
        assert_eq!(saved.has_changed().ok(), Some(true));
        assert!(workers.contains(&worker(1), 25 * HOUR_US));
        assert!(!workers.contains(&worker(1), 26 * HOUR_US));
        assert!(!workers.contains(&worker(2), 0));
        workers.add(worker(2), 26 * HOUR_US);
        assert_eq!(saved.borrow().len(), 1);
    }

    #[test]
    fn a_full_list_forgets_the_worker_that_was_seen_longest_ago() {
        let workers = KnownWorkers::default();
        let full = (0..WORKERS_MAX).map(|no| (worker(no), i64::from(no != 7)));
        workers.hours.send_replace(full.collect());
        workers.add(worker(1), 2 * HOUR_US);
        assert!(workers.contains(&worker(7), 0));
        workers.add(worker(WORKERS_MAX), 2 * HOUR_US);
        assert!(!workers.contains(&worker(7), 0));
        assert_eq!(workers.hours.borrow().len(), WORKERS_MAX);
    }
}
