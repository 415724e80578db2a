//! CPU time, memory and sockets of local processes.

use std::time::Duration;

use catena_platform::process::Process;

/// The cumulative CPU time of this process and of the servers at one instant.
#[derive(Clone, Debug)]
pub struct CpuSample {
    client: Option<Duration>,
    servers: Vec<Option<Duration>>,
}

/// CPU time used between two samples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuUsage {
    /// CPU time of this process.
    pub client: Option<Duration>,
    /// Total CPU time of the servers; `None` if there are none, or one started or exited in
    /// between.
    pub servers: Option<Duration>,
}

impl CpuSample {
    /// Samples this process and `pids`.
    pub fn now(pids: &[u32]) -> Self {
        Self {
            client: Process::current().cpu_time(),
            servers: pids
                .iter()
                .map(|pid| Process::with_id(*pid).cpu_time())
                .collect(),
        }
    }

    /// Returns the CPU time used since `earlier`.
    pub fn since(&self, earlier: &Self) -> CpuUsage {
        let servers = self.servers.iter().zip(&earlier.servers);
        let servers: Option<Vec<Duration>> = servers
            .map(|(now, then)| now.as_ref()?.checked_sub((*then)?))
            .collect();
        CpuUsage {
            client: self.client.and_then(|now| now.checked_sub(earlier.client?)),
            servers: servers
                .filter(|used| !used.is_empty())
                .map(|used| used.iter().sum()),
        }
    }
}

/// Returns a process's peak resident memory in bytes.
pub fn peak_memory_bytes(pid: u32) -> Option<u64> {
    Process::with_id(pid).peak_memory_bytes()
}

/// Returns the largest peak resident memory among `pids`, in MiB.
pub fn largest_peak_memory_mib(pids: &[u32]) -> Option<u64> {
    let largest = pids.iter().copied().filter_map(peak_memory_bytes).max();
    largest.map(|bytes| bytes.div_ceil(1 << 20))
}

/// Returns the number of sockets that a process has open, including listeners.
pub fn open_sockets(pid: u32) -> Option<usize> {
    Process::with_id(pid).open_sockets()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_is_unknown_if_a_server_started_or_exited() {
        let sample = |servers: &[Option<u64>]| CpuSample {
            client: Some(Duration::from_secs(1)),
            servers: servers.iter().map(|s| s.map(Duration::from_secs)).collect(),
        };
        let used = |now: &[Option<u64>], then: &[Option<u64>]| {
            sample(now)
                .since(&sample(then))
                .servers
                .map(|d| d.as_secs())
        };
        assert_eq!(used(&[Some(5), Some(9)], &[Some(2), Some(8)]), Some(4));
        assert_eq!(used(&[Some(5), None], &[Some(2), Some(8)]), None);
        assert_eq!(used(&[], &[]), None);
    }
}
