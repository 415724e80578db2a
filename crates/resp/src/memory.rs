//! The memory budget that all connections of a listener share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{MEMORY_BYTES_MAX, MEMORY_EXEMPT_BYTES};

/// Interval at which a waiter checks the budget. Waiting is rare, so there is no queue.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(crate) struct Budget {
    used: AtomicUsize,
    waiters: AtomicUsize,
}

impl Budget {
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns true if the budget is overdrawn, or a command is waiting for memory.
    pub(crate) fn is_short(&self) -> bool {
        self.used() > MEMORY_BYTES_MAX || self.waiters.load(Ordering::Relaxed) > 0
    }
}

/// The share of the budget that one buffer holds. Dropping it returns the share.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<Budget>,
    bytes: usize,
    /// The budget's use beyond which this charge cannot grow.
    used_max: usize,
}

impl Charge {
    pub(crate) fn new(budget: &Arc<Budget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            bytes: 0,
            used_max: MEMORY_BYTES_MAX,
        }
    }

    /// Returns a charge for received commands. They may fill only half of the budget, because they
    /// need more of it to finish.
    pub(crate) fn for_input(budget: &Arc<Budget>) -> Self {
        let mut charge = Self::new(budget);
        charge.used_max /= 2;
        charge
    }

    /// Returns true if the buffer is large enough to count, and others need the memory.
    pub(crate) fn is_needed(&self) -> bool {
        self.is_counted() && self.budget.is_short()
    }

    pub(crate) const fn is_counted(&self) -> bool {
        self.bytes > 0
    }

    /// Records the size of a buffer that exists already, even if that overdraws the budget.
    pub(crate) fn set(&mut self, bytes: usize) {
        let bytes = bytes.saturating_sub(MEMORY_EXEMPT_BYTES);
        if bytes != self.bytes {
            let change = bytes.wrapping_sub(self.bytes);
            self.budget.used.fetch_add(change, Ordering::Relaxed);
            self.bytes = bytes;
        }
    }

    /// Sets the size if the budget allows it.
    pub(crate) fn try_set(&mut self, bytes: usize) -> bool {
        let counted = bytes.saturating_sub(MEMORY_EXEMPT_BYTES);
        if counted <= self.bytes {
            self.set(bytes);
            return true;
        }
        let add = |used| Some(used + counted - self.bytes).filter(|sum| *sum <= self.used_max);
        let used = &self.budget.used;
        let added = used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        if added.is_ok() {
            self.bytes = counted;
        }
        added.is_ok()
    }

    /// Sets the size as soon as the budget allows it. Returns false at the deadline.
    pub(crate) async fn set_before(&mut self, bytes: usize, deadline: Instant) -> bool {
        let _waiter = Waiter::new(&self.budget);
        while !self.try_set(bytes) {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

struct Waiter(Arc<Budget>);

impl Waiter {
    fn new(budget: &Arc<Budget>) -> Self {
        budget.waiters.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(budget))
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_budget_refuses_large_buffers_only_until_one_is_dropped() {
        let budget = Arc::new(Budget::default());
        let (mut large, mut other) = (Charge::new(&budget), Charge::new(&budget));
        assert!(large.try_set(MEMORY_BYTES_MAX + MEMORY_EXEMPT_BYTES));
        assert!(!other.try_set(MEMORY_EXEMPT_BYTES + 1));
        assert!(other.try_set(MEMORY_EXEMPT_BYTES));
        drop(large);
        assert!(other.try_set(MEMORY_EXEMPT_BYTES + 1));
        assert_eq!(budget.used(), 1);
    }
}
