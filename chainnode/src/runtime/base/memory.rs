//! The default of a node's memory budget, from the machine and its cgroup.

/// The smallest budget: below it nothing is left for the caches.
pub const MEMORY_BUDGET_BYTES_MIN: u64 = 128 << 20;
/// The default budget is the available memory divided by this. The rest serves as the kernel's page
/// cache, and covers the queues of an overloaded node.
const DEFAULT_DIVISOR: u64 = 4;
/// The machine's memory size that is assumed if the kernel reports none.
const UNKNOWN_MEMORY_BYTES: u64 = 2 << 30;

/// Returns a quarter of the machine's memory or of this process's cgroup limit, whichever is less,
/// and at least [`MEMORY_BUDGET_BYTES_MIN`].
#[must_use]
pub fn default_memory_budget() -> u64 {
    let available = catena_platform::machine::memory_bytes();
    (available.unwrap_or(UNKNOWN_MEMORY_BYTES) / DEFAULT_DIVISOR).max(MEMORY_BUDGET_BYTES_MIN)
}
