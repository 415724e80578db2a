//! A real disk that is slow for some processes: the kernel's own throttle (`blkio`, control groups v1).
//!
//! Unlike [`super::DiskFault::Slow`] it works where the node's folder already lies, and on every byte.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: control groups are folders and files of the kernel"
)]

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor, stat};

/// How the groups of harnesses begin; what is left of one that was killed is removed by the next.
const PREFIX: &str = "catena-slow-";

/// A control group whose processes read and write one disk slowly.
#[derive(Debug)]
pub struct SlowDisk {
    group: PathBuf,
}

/// Where `blkio` is mounted.
fn mounted() -> io::Result<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let mut mounts = mounts.lines().map(|line| line.split(' '));
    let found = mounts.find_map(|mut words| {
        let (place, kind, options) = (words.nth(1)?, words.next()?, words.next()?);
        (kind == "cgroup" && options.split(',').any(|o| o == "blkio")).then(|| place.into())
    });
    found.ok_or_else(|| io::Error::other("control groups v1 with `blkio` are not mounted"))
}

/// The whole disk under a folder, as `major:minor`: a partition cannot be throttled.
fn disk_under(dir: &Path) -> io::Result<String> {
    let device = stat(dir)?.st_dev;
    let number = format!("{}:{}", major(device), minor(device));
    let block = PathBuf::from("/sys/dev/block").join(&number);
    match fs::read_to_string(block.join("partition")) {
        Ok(_) => Ok(fs::read_to_string(block.join("../dev"))?.trim().to_owned()),
        Err(_) if block.exists() => Ok(number),
        Err(_) => Err(io::Error::other(format!(
            "{} is on no disk that can be throttled",
            dir.display()
        ))),
    }
}

impl SlowDisk {
    /// Makes a group that reads and writes the disk under `dir` with so many bytes a second.
    ///
    /// # Errors
    /// The kernel has no such throttle, the folder is on no disk, or this is not root.
    pub fn new(dir: &Path, bytes_per_s: u64) -> io::Result<Self> {
        let disk = disk_under(dir)?;
        let mounted = mounted()?;
        for old in fs::read_dir(&mounted)?.flatten() {
            if old.file_name().to_string_lossy().starts_with(PREFIX) {
                // One that is in use stays: it has processes.
                let _ = fs::remove_dir(old.path());
            }
        }
        let name = format!("{PREFIX}{}-{disk}-{bytes_per_s}", std::process::id());
        let made = Self {
            group: mounted.join(name),
        };
        fs::create_dir(&made.group)?;
        for way in ["read", "write"] {
            let file = format!("blkio.throttle.{way}_bps_device");
            fs::write(made.group.join(file), format!("{disk} {bytes_per_s}"))?;
        }
        Ok(made)
    }

    /// From now on the disk is slow for this process.
    ///
    /// # Errors
    /// The process is gone.
    pub fn add_process(&self, pid: u32) -> io::Result<()> {
        fs::write(self.group.join("cgroup.procs"), pid.to_string())
    }

    fn free(&self) -> io::Result<()> {
        let all = self.group.join("../cgroup.procs");
        for pid in fs::read_to_string(self.group.join("cgroup.procs"))?.lines() {
            // One that has ended meanwhile is free.
            let _ = fs::write(&all, pid);
        }
        fs::remove_dir(&self.group)
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        // What cannot be removed now is removed by the next one.
        let _ = self.free();
    }
}
