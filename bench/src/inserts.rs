//! The keys that a workload inserts, and the range of keys that it may read.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// The progress of the inserts of all workers, which complete in any order.
#[derive(Debug)]
pub(crate) struct Inserts {
    /// Every key with a lower index is preloaded or acknowledged. Changes only under the lock.
    readable: AtomicU64,
    pending: Mutex<Pending>,
}

#[derive(Debug, Default)]
struct Pending {
    /// The lowest index that no insert has used.
    next: u64,
    /// Indexes whose insert failed. They are used again, or `readable` could never pass them.
    failed: BTreeSet<u64>,
    /// Acknowledged indexes above `readable`.
    acknowledged: BTreeSet<u64>,
}

impl Inserts {
    /// Starts after `preloaded` keys.
    pub(crate) fn after(preloaded: u64) -> Self {
        Self {
            readable: AtomicU64::new(preloaded),
            pending: Mutex::new(Pending {
                next: preloaded,
                ..Pending::default()
            }),
        }
    }

    /// Returns the number of keys, from index 0, that are known to exist.
    pub(crate) fn readable(&self) -> u64 {
        self.readable.load(Ordering::Acquire)
    }

    /// Returns the index of the next key to insert.
    pub(crate) fn begin(&self) -> u64 {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.failed.pop_first().unwrap_or_else(|| {
            pending.next += 1;
            pending.next - 1
        })
    }

    /// Records the outcome of the insert of `index`.
    pub(crate) fn end(&self, index: u64, is_acknowledged: bool) {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_acknowledged {
            pending.failed.insert(index);
            return;
        }
        pending.acknowledged.insert(index);
        let mut readable = self.readable();
        while pending.acknowledged.remove(&readable) {
            readable += 1;
        }
        self.readable.store(readable, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_readable_once_it_and_all_before_it_are_acknowledged() {
        let inserts = Inserts::after(10);
        assert_eq!([(); 3].map(|()| inserts.begin()), [10, 11, 12]);
        inserts.end(11, true);
        assert_eq!(inserts.readable(), 10);
        inserts.end(10, true);
        assert_eq!(inserts.readable(), 12);
    }

    #[test]
    fn a_failed_insert_is_not_readable_and_is_repeated() {
        let inserts = Inserts::after(10);
        inserts.end(inserts.begin(), false);
        assert_eq!(inserts.readable(), 10);
        assert_eq!([(); 2].map(|()| inserts.begin()), [10, 11]);
    }
}
