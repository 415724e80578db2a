//! The memory budget that all connections of a listener share. While it is full, a connection below
//! its fair share still gets memory from a headroom.
//!
//! The budget shrinks with the node's memory. So that the largest reply still fits, one *oversized*
//! buffer at a time is then kept outside of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use catena_shares::{Ledger, Party};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::{MEMORY_BYTES_MAX, MEMORY_BYTES_MIN, MEMORY_EXEMPT_BYTES};

/// Interval at which a waiter checks the budget. Waiting is rare, so there is no queue.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Budget {
    bytes_max: usize,
    /// The size of the oversized buffer, or 0. It is not part of `used`.
    oversized: AtomicUsize,
    used: Mutex<Used>,
    waiters: AtomicUsize,
}

#[derive(Debug)]
struct Used {
    all: Ledger,
    /// Received commands. They may fill only half of the budget, because they need more of it to
    /// finish.
    input: Ledger,
}

impl Used {
    fn ledgers(&mut self, is_input: bool) -> impl Iterator<Item = &mut Ledger> {
        std::iter::once(&mut self.all).chain(is_input.then_some(&mut self.input))
    }
}

impl Budget {
    pub(crate) fn new(scale_to_memory: fn(usize) -> usize) -> Arc<Self> {
        let bytes_max = scale_to_memory(MEMORY_BYTES_MAX).max(MEMORY_BYTES_MIN);
        let [all, input] = [bytes_max, bytes_max / 2].map(|bytes| Ledger::new(bytes, bytes / 8));
        Arc::new(Self {
            bytes_max,
            oversized: AtomicUsize::new(0),
            used: Mutex::new(Used { all, input }),
            waiters: AtomicUsize::new(0),
        })
    }

    pub(crate) fn used(&self) -> usize {
        self.used.lock().all.used() + self.oversized.load(Ordering::Relaxed)
    }

    /// Returns true if the budget is overdrawn, or a command is waiting for memory.
    pub(crate) fn is_short(&self) -> bool {
        self.used.lock().all.used() > self.bytes_max || self.waiters.load(Ordering::Relaxed) > 0
    }
}

/// The share of the budget that one buffer holds. Dropping it returns the share.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<Budget>,
    bytes: usize,
    party: Party,
    is_input: bool,
    is_oversized: bool,
}

impl Charge {
    pub(crate) fn new(budget: &Arc<Budget>, party: Party) -> Self {
        Self {
            budget: Arc::clone(budget),
            bytes: 0,
            party,
            is_input: false,
            is_oversized: false,
        }
    }

    /// Returns a charge for received commands.
    pub(crate) fn for_input(budget: &Arc<Budget>, party: Party) -> Self {
        let mut charge = Self::new(budget, party);
        charge.is_input = true;
        charge
    }

    /// Charges `party` from now on, unless the earlier one still holds memory.
    pub(crate) const fn assign(&mut self, party: Party) {
        if !self.is_counted() {
            self.party = party;
        }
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
        if self.is_oversized {
            self.budget.oversized.store(bytes, Ordering::Relaxed);
            (self.bytes, self.is_oversized) = (bytes, bytes > 0);
        } else if bytes != self.bytes {
            for ledger in self.budget.used.lock().ledgers(self.is_input) {
                match bytes.checked_sub(self.bytes) {
                    Some(more) => ledger.add(self.party, more),
                    None => ledger.remove(self.party, self.bytes - bytes),
                }
            }
            self.bytes = bytes;
        }
    }

    /// Sets the size if the budget allows it.
    pub(crate) fn try_set(&mut self, bytes: usize) -> bool {
        let counted = bytes.saturating_sub(MEMORY_EXEMPT_BYTES);
        if counted > MEMORY_BYTES_MAX.max(self.bytes) {
            return false;
        }
        // Shrinking must succeed even while the budget is overdrawn, since that is what ends it.
        if counted <= self.bytes || self.is_oversized || self.try_oversize(counted) {
            self.set(bytes);
            return true;
        }
        let (mut used, more) = (self.budget.used.lock(), counted - self.bytes);
        let admits = |ledger: &mut Ledger| ledger.admits(self.party, more);
        // An empty ledger would admit any size.
        let fits = counted <= self.budget.bytes_max && used.ledgers(self.is_input).all(admits);
        if fits {
            for ledger in used.ledgers(self.is_input) {
                ledger.add(self.party, more);
            }
            self.bytes = counted;
        }
        fits
    }

    /// Like [`Self::try_set`], for a buffer that keeps its memory while it is consumed.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        bytes.saturating_sub(MEMORY_EXEMPT_BYTES) <= self.bytes || self.try_set(bytes)
    }

    /// Makes this the oversized buffer, if it needs more than half of a reduced budget.
    fn try_oversize(&mut self, bytes: usize) -> bool {
        let Budget {
            bytes_max,
            oversized,
            used,
            ..
        } = &*self.budget;
        self.is_oversized = !self.is_input
            && *bytes_max < MEMORY_BYTES_MAX
            && bytes > bytes_max / 2
            && oversized
                .compare_exchange(0, bytes, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok();
        if self.is_oversized && self.is_counted() {
            used.lock().all.remove(self.party, self.bytes);
        }
        self.is_oversized
    }

    /// Sets the size as soon as the budget allows it. Returns false at the deadline.
    pub(crate) async fn set_before(&mut self, bytes: usize, deadline: Instant) -> bool {
        // While there is a waiter, connections that hold memory without progress are closed.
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

    const PARTY: Party = Party::anonymous(1);

    #[test]
    fn a_user_that_fills_the_budget_leaves_room_for_another() {
        let budget = Budget::new(std::convert::identity);
        let command = |user, connection| {
            let mut charge = Charge::for_input(&budget, Party { user, connection });
            charge
                .try_set((4 << 20) + MEMORY_EXEMPT_BYTES)
                .then_some(charge)
        };
        let flood = Vec::from_iter((0..100).filter_map(|connection| command(1, connection)));
        assert!(flood.len() < 100 && command(2, 100).is_some());
        drop(flood);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_full_budget_refuses_large_buffers_only_until_one_is_dropped() {
        let budget = Budget::new(std::convert::identity);
        let (mut large, mut other) = (Charge::new(&budget, PARTY), Charge::new(&budget, PARTY));
        assert!(large.try_set(MEMORY_BYTES_MAX + MEMORY_EXEMPT_BYTES));
        assert!(!other.try_set(MEMORY_EXEMPT_BYTES + 1));
        assert!(other.try_set(MEMORY_EXEMPT_BYTES));
        drop(large);
        assert!(other.try_set(MEMORY_EXEMPT_BYTES + 1));
        assert_eq!(budget.used(), 1);
    }

    #[test]
    fn a_small_budget_admits_one_oversized_buffer_at_a_time() {
        let budget = Budget::new(|full_bytes| full_bytes / 8);
        let (mut first, mut second) = (Charge::new(&budget, PARTY), Charge::new(&budget, PARTY));
        assert!(!Charge::for_input(&budget, PARTY).try_set(100 << 20));
        assert!(first.try_set(1 << 20) && first.try_set(100 << 20));
        assert!(!second.try_set(100 << 20));
        assert!(second.try_set(MEMORY_BYTES_MIN));
        drop(first);
        assert!(second.try_set(100 << 20));
        drop(second);
        assert_eq!(budget.used(), 0);
    }
}
