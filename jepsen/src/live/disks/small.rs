//! A disk that is soon full: a file system in memory, of the kernel's own.

use std::ffi::CString;
use std::io;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::mount_guard::MountGuard;

/// A small file system on a folder; it goes with this handle, and with the process.
#[derive(Debug)]
pub struct SmallDisk {
    dir: PathBuf,
    _guard: MountGuard,
}

impl SmallDisk {
    /// Mounts an empty file system of this size on a folder.
    ///
    /// # Errors
    /// Only root may mount.
    pub fn mount(dir: &Path, bytes: u64) -> io::Result<Self> {
        let sweeper = MountGuard::watch(dir)?;
        let size = CString::new(format!("size={bytes}")).map_err(io::Error::other)?;
        mount("catena-small", dir, "tmpfs", MountFlags::NOATIME, &*size)?;
        Ok(Self {
            dir: dir.to_owned(),
            _guard: sweeper,
        })
    }

    /// Changes the size; what is stored stays, also when that is more.
    ///
    /// # Errors
    /// The kernel refuses a size below what is stored.
    pub fn resize(&self, bytes: u64) -> io::Result<()> {
        let size = CString::new(format!("size={bytes}")).map_err(io::Error::other)?;
        rustix::mount::mount_remount(&self.dir, MountFlags::NOATIME, &*size)?;
        Ok(())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Processes that still use it keep it for themselves.
        let _ = unmount(&self.dir, UnmountFlags::DETACH);
    }
}
