//! Facts about the machine, from `/proc` and `/sys`.

use std::fs::read_to_string;
use std::path::Path;

use crate::size_field;

/// Returns an id that changes with each reboot.
#[must_use]
pub fn boot_id() -> Option<String> {
    let id = read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned())
}

/// Returns the lowest port that the kernel assigns to outgoing connections.
#[must_use]
pub fn first_ephemeral_port() -> Option<u16> {
    let range = read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    range.split_whitespace().next()?.parse().ok()
}

/// Returns the machine's memory or this process's cgroup limit, whichever is less.
#[must_use]
pub fn memory_bytes() -> Option<u64> {
    available_bytes(|path| read_to_string(path).ok())
}

fn available_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| size_field(&text, "MemTotal"));
    let mut limits = Vec::from_iter(machine);
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    for line in cgroups.lines() {
        let (root, files, group): (_, &[_], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            // Above `memory.high`, the kernel throttles a process until it barely runs.
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group)
            }
            _ => continue,
        };
        // Every ancestor's limit applies. In a container only the root of the path may exist.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let directory = Path::new(root).join(group);
            let texts = files.iter().filter_map(|file| read(&directory.join(file)));
            limits.extend(texts.filter_map(|text| text.trim().parse::<u64>().ok()));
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
    fn the_kernel_files_are_readable() {
        assert_eq!(boot_id().map(|id| id.len()), Some(36));
        assert!(first_ephemeral_port().is_some() && memory_bytes().is_some());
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
        let high = ("/sys/fs/cgroup/system.slice/memory.high", "1024\n");
        assert_eq!(available(&[v2[0], v2[2], high]), Some(1024));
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
