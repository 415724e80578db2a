//! The CPU quotas of this process's control groups.

use std::fs::read_to_string;
use std::num::NonZero;
use std::path::{Path, PathBuf};

/// Returns the number of periods in which a quota below one core has stopped this process's control
/// group. It reads only the kernel's memory.
#[must_use]
pub fn throttled_periods() -> u64 {
    count(|path| read_to_string(path).ok())
}

/// Returns the number of cores that this process may use, which a quota can make a fraction.
#[must_use]
pub fn available_cores() -> f64 {
    // This has regard to the quotas of one core or more.
    let available = std::thread::available_parallelism().map_or(1, NonZero::get);
    let quotas = small_quotas(&|path| read_to_string(path).ok());
    (quotas.iter().map(|(cores, _)| *cores)).fold(available as f64, f64::min)
}

fn count(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let periods = |(_, directory): (f64, PathBuf)| {
        let stat = read(&directory.join("cpu.stat"))?;
        let count = |line: &str| line.strip_prefix("nr_throttled ")?.parse::<u64>().ok();
        stat.lines().find_map(count)
    };
    small_quotas(&read).into_iter().filter_map(periods).sum()
}

/// Returns the quotas below one core, each with the directory of its control group.
fn small_quotas(read: &impl Fn(&Path) -> Option<String>) -> Vec<(f64, PathBuf)> {
    let mut quotas = Vec::new();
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
            let directory = Path::new(root).join(group);
            let read = |file| read(&directory.join(file)).unwrap_or_default();
            let limit: Vec<String> = files.iter().copied().map(read).collect();
            let cores = parse_cores(&limit.join(" ")).filter(|cores| *cores < 1.0);
            quotas.extend(cores.map(|cores| (cores, directory)));
        }
    }
    quotas
}

/// Parses a quota and its period. Without a limit, the quota is `max` or -1.
fn parse_cores(limit: &str) -> Option<f64> {
    let mut micros = limit.split_whitespace().map(str::parse::<u64>);
    Some(micros.next()?.ok()? as f64 / micros.next()?.ok()? as f64)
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
