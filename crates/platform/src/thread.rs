//! The CPU time that a thread has used, and has waited for.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// The scheduler's statistics of one thread, which any thread can read.
#[derive(Debug)]
pub struct ThreadStats(File);

impl ThreadStats {
    /// Opens the statistics of the calling thread.
    #[must_use]
    pub fn current() -> Option<Self> {
        File::open("/proc/thread-self/schedstat").ok().map(Self)
    }

    /// Returns the total time for which the thread was runnable but had no CPU, because of other
    /// threads or a control group's quota. It reads only the kernel's memory.
    #[must_use]
    pub fn cpu_wait(&self) -> Option<Duration> {
        let mut line = [0; 64];
        let length = self.0.read_at(&mut line, 0).ok()?;
        parse_cpu_wait(std::str::from_utf8(&line[..length]).ok()?)
    }
}

/// Returns the CPU time that the calling thread has used.
#[must_use]
pub fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().unwrap_or_default()
}

/// Parses the time on the CPU, the time in its queue, and the number of time slices.
fn parse_cpu_wait(line: &str) -> Option<Duration> {
    let nanos = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_the_cpu_is_the_second_field_and_can_be_read_again() {
        let parsed = parse_cpu_wait("316102390 1719626961 25\n");
        assert_eq!(parsed, Some(Duration::from_nanos(1_719_626_961)));
        // A kernel can be built without these statistics.
        if let Some(stats) = ThreadStats::current() {
            let first = stats.cpu_wait().expect("a time");
            assert!(stats.cpu_wait() >= Some(first));
        }
    }
}
