//! CPU time, memory and sockets of local processes, read from `/proc`.

use std::time::Duration;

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
        let of = |process: &str| {
            let line = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
            let per_second = rustix::param::clock_ticks_per_second();
            Some(Duration::from_nanos(
                ticks(&line)? * 1_000_000_000 / per_second,
            ))
        };
        Self {
            client: of("self"),
            servers: pids.iter().map(|pid| of(&pid.to_string())).collect(),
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
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// Returns the largest peak resident memory among `pids`, in MiB.
pub fn largest_peak_memory_mib(pids: &[u32]) -> Option<u64> {
    let largest = pids.iter().copied().filter_map(peak_memory_bytes).max();
    largest.map(|bytes| bytes.div_ceil(1 << 20))
}

/// Returns the number of sockets that a process has open, including listeners.
pub fn open_sockets(pid: u32) -> Option<usize> {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
    let targets = files
        .flatten()
        .filter_map(|file| std::fs::read_link(file.path()).ok());
    let is_socket = |target: &std::path::PathBuf| target.to_string_lossy().starts_with("socket:");
    Some(targets.filter(is_socket).count())
}

/// Parses the user plus system time, in clock ticks, from `/proc/PID/stat`.
fn ticks(line: &str) -> Option<u64> {
    // The second field is the program name in parentheses, and may contain spaces and parentheses.
    let mut fields = line.get(line.rfind(')')? + 1..)?.split_ascii_whitespace();
    let user: u64 = fields.nth(11)?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    user.checked_add(system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_times_are_parsed_whatever_the_program_name() {
        let line = "42 (a) b (c) S 1 1 1 0 -1 4194560 10 0 0 0 700 55 0 0 20 0 9 0 100";
        assert_eq!(ticks(line), Some(755));
        assert_eq!(ticks("42 (x) S 1"), None);
        assert_eq!(ticks(""), None);
    }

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
