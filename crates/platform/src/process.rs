//! Statistics of local processes, and the signals and thread priorities of this one.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Signal, set_parent_process_death_signal, setpriority_process};

use crate::{field, size_field};

/// A process on this machine. Its methods return `None` once it has exited.
#[derive(Clone, Debug)]
pub struct Process {
    dir: PathBuf,
}

impl Process {
    /// Returns this process.
    #[must_use]
    pub fn current() -> Self {
        let dir = "/proc/self".into();
        Self { dir }
    }

    /// Returns the process with the id `pid`.
    #[must_use]
    pub fn with_id(pid: u32) -> Self {
        let dir = format!("/proc/{pid}").into();
        Self { dir }
    }

    /// Returns the user plus system time that the process has used.
    #[must_use]
    pub fn cpu_time(&self) -> Option<Duration> {
        duration(ticks(&self.read("stat")?)?)
    }

    /// Returns the time since the process started.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        let started = duration(stat_field(&self.read("stat")?, 22)?)?;
        let now = Duration::from_nanos(crate::clock::nanos_since_boot());
        Some(now.saturating_sub(started))
    }

    /// Returns the id of the parent process.
    #[must_use]
    pub fn parent_id(&self) -> Option<u32> {
        stat_field(&self.read("stat")?, 4)?.try_into().ok()
    }

    /// Returns whether the process is in the foreground process group of a terminal.
    #[must_use]
    pub fn is_foreground(&self) -> Option<bool> {
        let stat = self.read("stat")?;
        // Without a terminal, the foreground group is -1.
        Some(Some(stat_field(&stat, 5)?) == stat_field(&stat, 8))
    }

    /// Returns the resident memory.
    #[must_use]
    pub fn resident_memory_bytes(&self) -> Option<u64> {
        size_field(&self.read("status")?, "VmRSS")
    }

    /// Returns the size of the address space.
    #[must_use]
    pub fn virtual_memory_bytes(&self) -> Option<u64> {
        size_field(&self.read("status")?, "VmSize")
    }

    /// Returns the number of threads.
    #[must_use]
    pub fn threads(&self) -> Option<u64> {
        field(&self.read("status")?, "Threads")?.parse().ok()
    }

    /// Returns the number of open file descriptors. For this process, it includes the one that
    /// lists them.
    #[must_use]
    pub fn open_files(&self) -> Option<usize> {
        Some(std::fs::read_dir(self.dir.join("fd")).ok()?.count())
    }

    /// Returns the peak resident memory.
    #[must_use]
    pub fn peak_memory_bytes(&self) -> Option<u64> {
        size_field(&self.read("status")?, "VmHWM")
    }

    /// Returns the number of open sockets, including listeners.
    #[must_use]
    pub fn open_sockets(&self) -> Option<usize> {
        let files = std::fs::read_dir(self.dir.join("fd")).ok()?.flatten();
        let targets = files.filter_map(|file| std::fs::read_link(file.path()).ok());
        let is_socket = |target: &PathBuf| target.to_string_lossy().starts_with("socket:");
        Some(targets.filter(is_socket).count())
    }

    /// Returns the program and its arguments, each followed by a NUL byte.
    #[must_use]
    pub fn command_line(&self) -> Option<Vec<u8>> {
        std::fs::read(self.dir.join("cmdline")).ok()
    }

    /// Returns whether the disposition of `signal` is "ignore".
    #[must_use]
    pub fn ignores(&self, signal: Signal) -> Option<bool> {
        let mask = u64::from_str_radix(field(&self.read("status")?, "SigIgn")?, 16).ok()?;
        Some(mask & (1 << (signal.as_raw() - 1)) != 0)
    }

    fn read(&self, file: &str) -> Option<String> {
        // The name of a program need not be UTF-8.
        let bytes = std::fs::read(self.dir.join(file)).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Returns the ids of the processes that this one can see.
#[must_use]
pub fn all_ids() -> Option<Vec<u32>> {
    let entries = std::fs::read_dir("/proc").ok()?.flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Some(ids.collect())
}

/// Requests SIGKILL for this process when its parent exits.
///
/// # Errors
/// The kernel refuses the request.
pub fn kill_when_parent_exits() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Sets the nice value of the calling thread alone.
///
/// # Errors
/// The thread's priority is already lower, and the process may not raise it.
pub fn set_thread_niceness(niceness: i32) -> io::Result<()> {
    let thread = rustix::thread::gettid();
    Ok(setpriority_process(Some(thread), niceness)?)
}

/// Parses the user plus system time, in clock ticks, from `/proc/PID/stat`.
fn ticks(line: &str) -> Option<u64> {
    stat_field(line, 14)?.checked_add(stat_field(line, 15)?)
}

/// Parses a numeric field of `/proc/PID/stat`, by its number in proc(5).
fn stat_field(line: &str, number: usize) -> Option<u64> {
    // The second field is the program name in parentheses, and may contain spaces and parentheses.
    let mut fields = line.get(line.rfind(')')? + 1..)?.split_ascii_whitespace();
    fields.nth(number - 3)?.parse().ok()
}

fn duration(ticks: u64) -> Option<Duration> {
    let per_second = rustix::param::clock_ticks_per_second();
    let millis = ticks.checked_mul(1_000)?.checked_div(per_second)?;
    Some(Duration::from_millis(millis))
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
    fn this_process_has_statistics() {
        let me = Process::current();
        assert!(me.cpu_time().is_some() && me.peak_memory_bytes() > Some(0));
        // The Rust runtime ignores SIGPIPE.
        assert_eq!(me.ignores(Signal::PIPE), Some(true));
        assert_eq!(me.ignores(Signal::KILL), Some(false));
        assert_eq!(Process::with_id(u32::MAX).cpu_time(), None);
    }
}
