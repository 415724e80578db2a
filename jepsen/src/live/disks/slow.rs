//! Throttles a real disk for selected processes, using the `blkio` controller of cgroups v1.
//!
//! Unlike [`super::DiskFault::Slow`], it needs no special mount and slows every read and write.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: cgroups are controlled through files"
)]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor, stat};

/// Name prefix of the harness's cgroups. Each run removes those left behind by a killed one.
const PREFIX: &str = "catena-slow-";

/// A cgroup that limits the bandwidth of its processes on one disk.
#[derive(Debug)]
pub struct SlowDisk {
    group: PathBuf,
}

/// Returns the mount point of `blkio`.
fn mounted() -> io::Result<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let mut mounts = mounts.lines().map(|line| line.split(' '));
    let found = mounts.find_map(|mut fields| {
        let (path, kind, options) = (fields.nth(1)?, fields.next()?, fields.next()?);
        (kind == "cgroup" && options.split(',').any(|o| o == "blkio")).then(|| path.into())
    });
    found.ok_or_else(|| io::Error::other("control groups v1 with `blkio` are not mounted"))
}

/// Returns the whole disk that holds `dir`, as `major:minor`. Partitions cannot be throttled.
fn disk_under(dir: &Path) -> io::Result<String> {
    let device = stat(dir)?.st_dev;
    let number = format!("{}:{}", major(device), minor(device));
    let block = PathBuf::from("/sys/dev/block").join(&number);
    match fs::read_to_string(block.join("partition")) {
        Ok(_) => Ok(fs::read_to_string(block.join("../dev"))?.trim().to_owned()),
        Err(_) if block.exists() => Ok(number),
        Err(_) => Err(io::Error::other(format!(
            "{} is not on a disk that can be throttled",
            dir.display()
        ))),
    }
}

impl SlowDisk {
    /// Creates a cgroup that limits reads and writes on the disk that holds `dir` to `bytes_per_s`
    /// each.
    ///
    /// # Errors
    /// The kernel lacks the controller, `dir` is not on a disk, or the caller is not root.
    pub fn new(dir: &Path, bytes_per_s: u64) -> io::Result<Self> {
        let disk = disk_under(dir)?;
        let mounted = mounted()?;
        for old in fs::read_dir(&mounted)?.flatten() {
            if old.file_name().to_string_lossy().starts_with(PREFIX) {
                // This fails for a cgroup that still has processes, which is intended.
                let _ = fs::remove_dir(old.path());
            }
        }
        let name = format!("{PREFIX}{}-{disk}-{bytes_per_s}", std::process::id());
        let made = Self {
            group: mounted.join(name),
        };
        fs::create_dir(&made.group)?;
        for direction in ["read", "write"] {
            let file = format!("blkio.throttle.{direction}_bps_device");
            fs::write(made.group.join(file), format!("{disk} {bytes_per_s}"))?;
        }
        Ok(made)
    }

    /// Moves a process into the cgroup.
    ///
    /// # Errors
    /// The process does not exist.
    pub fn add_process(&self, pid: u32) -> io::Result<()> {
        fs::write(self.group.join("cgroup.procs"), pid.to_string())
    }

    fn free(&self) -> io::Result<()> {
        let all = self.group.join("../cgroup.procs");
        for pid in fs::read_to_string(self.group.join("cgroup.procs"))?.lines() {
            // The process may have exited meanwhile.
            let _ = fs::write(&all, pid);
        }
        fs::remove_dir(&self.group)
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        // On failure, the next run removes the cgroup.
        let _ = self.free();
    }
}
