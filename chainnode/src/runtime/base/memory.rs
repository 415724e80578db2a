//! A node's default memory budget and its admission limits, from the machine and its cgroup.

use catena_proto::limits::{
    CALLS_BYTES_MAX, GROUP_BYTES_MAX, LINK_FRAME_BYTES_MAX, PENDING_BYTES_PER_NODE_MAX,
    UNARY_BYTES_MAX,
};

use super::limits::INBOX_BYTES_MAX;
use crate::replica::MemoryBudget;

/// The smallest budget: below it nothing is left for the caches.
pub const MEMORY_BUDGET_BYTES_MIN: u64 = 128 << 20;
/// The default budget is the available memory divided by this. The rest serves as the kernel's page
/// cache, and covers the queues of an overloaded node.
const DEFAULT_DIVISOR: u64 = 4;
/// The machine's memory size that is assumed if the kernel reports none.
const UNKNOWN_MEMORY_BYTES: u64 = 2 << 30;
/// The memory that the admission limits need in full, in MiB. They then take less than a third.
const FULL_LIMITS_MIB: usize = 8 << 10;
/// The memory below which the admission limits shrink no further, in MiB.
const SMALLEST_LIMITS_MIB: usize = 256;
/// The size of the table of last uses for eviction, which holds four million keys.
const LAST_USES_BYTES_MAX: usize = 32 << 20;

/// Returns a quarter of the machine's memory or of this process's cgroup limit, whichever is less,
/// and at least [`MEMORY_BUDGET_BYTES_MIN`].
#[must_use]
pub fn default_memory_budget() -> u64 {
    let available = catena_platform::machine::memory_bytes();
    (available.unwrap_or(UNKNOWN_MEMORY_BYTES) / DEFAULT_DIVISOR).max(MEMORY_BUDGET_BYTES_MIN)
}

/// Returns the part of a limit of `full_bytes` that suits this process's memory.
#[must_use]
pub fn scale_to_memory(full_bytes: usize) -> usize {
    AdmissionLimits::of_this_process().scale(full_bytes)
}

/// The limits on the writes that a node holds. They shrink in proportion to its memory, so that an
/// overloaded node refuses requests before the kernel kills it. The largest request always fits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AdmissionLimits {
    memory_mib: usize,
}

impl AdmissionLimits {
    /// Returns the limits for the machine's memory or the cgroup's, whichever is less.
    pub(crate) fn of_this_process() -> Self {
        Self::for_memory(catena_platform::machine::memory_bytes().unwrap_or(UNKNOWN_MEMORY_BYTES))
    }

    fn for_memory(bytes: u64) -> Self {
        let memory_mib = usize::try_from(bytes >> 20).unwrap_or(usize::MAX);
        Self {
            memory_mib: memory_mib.clamp(SMALLEST_LIMITS_MIB, FULL_LIMITS_MIB),
        }
    }

    const fn scale(self, full_bytes: usize) -> usize {
        full_bytes.div_ceil(FULL_LIMITS_MIB) * self.memory_mib
    }

    /// Returns the limit on the bytes of unary requests that await a response.
    pub(crate) fn calls_bytes(self) -> usize {
        self.scale(CALLS_BYTES_MAX).max(2 * UNARY_BYTES_MAX)
    }

    /// Returns the limit on the bytes of writes that wait for the driver or its window.
    pub(crate) fn writes_bytes(self) -> usize {
        // Of the unary requests, at least one is in the window.
        self.calls_bytes() - UNARY_BYTES_MAX
    }

    /// Returns the limit on the bytes of peers' messages that wait for the driver.
    pub(crate) fn inbox_bytes(self) -> usize {
        self.scale(INBOX_BYTES_MAX).max(LINK_FRAME_BYTES_MAX)
    }

    /// Returns the size of the table of last uses.
    pub(crate) const fn last_uses_bytes(self) -> usize {
        self.scale(LAST_USES_BYTES_MAX)
    }

    /// Returns the share of one of `replicas` replicas. A replica that is within its share accepts
    /// a record of any size.
    pub(crate) fn per_replica(self, replicas: usize) -> MemoryBudget {
        let share = (PENDING_BYTES_PER_NODE_MAX / replicas.max(1)).max(GROUP_BYTES_MAX);
        let mut budget = MemoryBudget::per_replica(replicas);
        budget.pending = budget.pending.min(self.scale(share));
        budget
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admitted_writes_take_at_most_half_of_the_memory() {
        for memory in [512 << 20, 1 << 30, 2 << 30, 8 << 30] {
            let limits = AdmissionLimits::for_memory(memory);
            for replicas in [1, 16, 64] {
                let share = limits.per_replica(replicas);
                // As many records may wait for the engine as for their commit.
                let records = replicas * (2 * share.pending + share.kept);
                // Two budgets, each with its headroom.
                let requests = (limits.calls_bytes() + limits.writes_bytes()) * 9 / 8;
                let total = records + requests + limits.inbox_bytes();
                assert!(total as u64 <= memory / 2, "{total} of {memory}");
            }
        }
    }

    #[test]
    fn a_large_machine_has_the_full_limits() {
        let limits = AdmissionLimits::for_memory(64 << 30);
        assert_eq!(limits.calls_bytes(), CALLS_BYTES_MAX);
        assert_eq!(limits.inbox_bytes(), INBOX_BYTES_MAX);
        for replicas in [0, 1, 17, 4096] {
            let full = MemoryBudget::per_replica(replicas);
            assert_eq!(limits.per_replica(replicas).pending, full.pending);
        }
    }
}
