//! The default of a node's memory budget, from the machine and its cgroup.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the kernel publishes memory limits as files"
)]

use std::path::Path;

/// The smallest budget: below it nothing is left for the block cache.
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
    let available = available_bytes(|path| std::fs::read_to_string(path).ok());
    (available.unwrap_or(UNKNOWN_MEMORY_BYTES) / DEFAULT_DIVISOR).max(MEMORY_BUDGET_BYTES_MIN)
}

fn available_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let total = text.lines().find_map(|l| l.strip_prefix("MemTotal:"))?;
        let kib: u64 = total.split_whitespace().next()?.parse().ok()?;
        kib.checked_mul(1024)
    });
    let mut limits = Vec::from_iter(machine);
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    for line in cgroups.lines() {
        let (root, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", "memory.max", group),
            [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group)
            }
            _ => continue,
        };
        // Every ancestor's limit applies. In a container only the root of the path may exist.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = read(&Path::new(root).join(group).join(file));
            limits.extend(limit.and_then(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available(files: &[(&str, &str)]) -> Option<u64> {
        let meminfo = [("/proc/meminfo", "MemTotal:        8 kB\nMemFree: 1 kB\n")];
        available_bytes(|path| {
            let mut files = files.iter().chain(&meminfo);
            let found = files.find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn smallest_limit_of_machine_and_cgroups_wins() {
        assert_eq!(available(&[]), Some(8192));
        let v2 = [
            ("/proc/self/cgroup", "0::/system.slice/catena.service\n"),
            (
                "/sys/fs/cgroup/system.slice/catena.service/memory.max",
                "max\n",
            ),
            ("/sys/fs/cgroup/system.slice/memory.max", "4096\n"),
        ];
        assert_eq!(available(&v2), Some(4096));
        assert_eq!(available(&v2[..2]), Some(8192));
        let v1_container = [
            (
                "/proc/self/cgroup",
                "5:cpu,cpuacct:/docker/a\n4:memory:/docker/a\n",
            ),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "2048\n"),
        ];
        assert_eq!(available(&v1_container), Some(2048));
    }
}
