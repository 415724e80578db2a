//! The CPU quotas of this process's control groups.

use std::fs::read_to_string;
use std::path::Path;

/// Returns the number of periods in which a quota below one core has stopped this process's control
/// group. It reads only the kernel's memory.
#[must_use]
pub fn throttled_periods() -> u64 {
    count(|path| read_to_string(path).ok())
}

fn count(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let mut periods = 0;
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    for line in cgroups.lines() {
        let (root, files, group): (_, &[_], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", &["cpu.max"], group),
            [_, controllers, group] if controllers.split(',').any(|name| name == "cpu") => {
                let files = &["cpu.cfs_quota_us", "cpu.cfs_period_us"];
                ("/sys/fs/cgroup/cpu", files, group)
            }
            _ => continue,
        };
        // Every ancestor's quota applies. In a container only the root of the path may exist.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let read = |file| read(&Path::new(root).join(group).join(file)).unwrap_or_default();
            let limit: Vec<String> = files.iter().copied().map(read).collect();
            if is_below_one_core(&limit.join(" ")) {
                let stat = read("cpu.stat");
                let mut counts = stat
                    .lines()
                    .filter_map(|it| it.strip_prefix("nr_throttled "));
                periods += counts.find_map(|it| it.parse::<u64>().ok()).unwrap_or(0);
            }
        }
    }
    periods
}

/// Parses a quota and its period. Without a limit, the quota is `max` or -1.
fn is_below_one_core(limit: &str) -> bool {
    let mut micros = limit.split_whitespace().map(str::parse::<u64>);
    matches!((micros.next(), micros.next()), (Some(Ok(quota)), Some(Ok(period))) if quota < period)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT: &str = "nr_periods 40\nnr_throttled 7\nthrottled_usec 9\n";

    fn periods(files: &[(&str, &str)]) -> u64 {
        count(|path| {
            let found = files.iter().find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn only_a_quota_below_one_core_counts() {
        for (limit, expected) in [("15000 100000", 7), ("100000 100000", 0), ("max 100000", 0)] {
            let files = [
                ("/proc/self/cgroup", "0::/pod/catena\n"),
                ("/sys/fs/cgroup/pod/cpu.max", limit),
                ("/sys/fs/cgroup/pod/cpu.stat", STAT),
            ];
            assert_eq!(periods(&files), expected, "{limit}");
        }
        for (quota, expected) in [("15000\n", 7), ("200000\n", 0), ("-1\n", 0)] {
            let files = [
                ("/proc/self/cgroup", "3:cpuset:/b\n2:cpu,cpuacct:/a\n"),
                ("/sys/fs/cgroup/cpu/a/cpu.cfs_quota_us", quota),
                ("/sys/fs/cgroup/cpu/a/cpu.cfs_period_us", "100000\n"),
                ("/sys/fs/cgroup/cpu/a/cpu.stat", STAT),
            ];
            assert_eq!(periods(&files), expected, "{quota}");
        }
    }
}
