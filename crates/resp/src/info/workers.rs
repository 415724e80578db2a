//! The hosts and users whose workers have recently used this listener.
//!
//! Only they can connect while the node is held. They may have no other node for their jobs, whereas
//! some other clients try the next node only if their handshake fails.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::sync::watch;

/// The age in hours at which a worker is forgotten, because another program may get its address.
const AGE_MAX: u8 = 24;
/// As many workers as a listener can have connections.
const WORKERS_MAX: usize = 10_000;

/// For each host and user, the hours for which the node has served without seeing its workers.
pub type WorkerAges = BTreeMap<(IpAddr, String), u8>;

/// The workers that a listener knows. No clock decides their age, so that they outlast any outage.
#[derive(Debug, Default)]
pub struct KnownWorkers(watch::Sender<WorkerAges>);

impl KnownWorkers {
    /// Takes the list that the node has saved, and returns a receiver of its later versions.
    pub fn restore(&self, saved: WorkerAges) -> watch::Receiver<WorkerAges> {
        let bounded = saved.into_iter().take(WORKERS_MAX);
        self.0.send_replace(bounded.collect());
        self.0.subscribe()
    }

    /// Records that the node has served for another hour.
    pub fn on_hour(&self) {
        self.0.send_if_modified(|ages| {
            let had_workers = !ages.is_empty();
            ages.retain(|_, age| *age < AGE_MAX);
            ages.values_mut().for_each(|age| *age += 1);
            had_workers
        });
    }

    pub(crate) fn add(&self, worker: (IpAddr, String)) {
        self.0.send_if_modified(|ages| {
            if ages.len() >= WORKERS_MAX
                && !ages.contains_key(&worker)
                && let Some((oldest, _)) = ages.iter().max_by_key(|(_, age)| **age)
            {
                ages.remove(&oldest.clone());
            }
            ages.insert(worker, 0) != Some(0)
        });
    }

    pub(crate) fn contains(&self, worker: &(IpAddr, String)) -> bool {
        self.0.borrow().contains_key(worker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(user: usize) -> (IpAddr, String) {
        ([127, 0, 0, 1].into(), user.to_string())
    }

    #[test]
    fn a_worker_is_known_for_a_day_and_only_a_change_is_saved() {
        let workers = KnownWorkers::default();
        let mut saved = workers.restore(WorkerAges::new());
        let mut has_changed = || saved.borrow_and_update().has_changed();
        workers.on_hour();
        assert!(!has_changed());
        for _ in 0..2 {
            workers.add(worker(1));
            assert!(has_changed());
            workers.add(worker(1));
            assert!(!has_changed());
            (0..24).for_each(|_| workers.on_hour());
            assert!(has_changed());
            assert!(workers.contains(&worker(1)) && !workers.contains(&worker(2)));
        }
        workers.on_hour();
        assert!(has_changed() && !workers.contains(&worker(1)));
    }

    #[test]
    fn a_full_list_forgets_the_worker_that_was_seen_longest_ago() {
        let workers = KnownWorkers::default();
        let too_many = (0..=WORKERS_MAX).map(|no| (worker(no), u8::from(no == 7)));
        let saved = workers.restore(too_many.collect());
        workers.add(worker(1));
        assert!(workers.contains(&worker(7)));
        workers.add(worker(2 * WORKERS_MAX));
        assert!(!workers.contains(&worker(7)));
        assert_eq!(saved.borrow().len(), WORKERS_MAX);
    }
}
