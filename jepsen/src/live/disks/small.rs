//! A size-limited tmpfs, for tests that fill a disk.

use std::ffi::CString;
use std::io;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::mount_guard::MountGuard;

/// A small file system. It is unmounted when this handle is dropped or the process ends.
#[derive(Debug)]
pub struct SmallDisk {
    dir: PathBuf,
    _guard: MountGuard,
}

impl SmallDisk {
    /// Mounts an empty file system of `bytes` on `dir`.
    ///
    /// # Errors
    /// Mounting requires root.
    pub fn mount(dir: &Path, bytes: u64) -> io::Result<Self> {
        let guard = MountGuard::watch(dir)?;
        let size = CString::new(format!("size={bytes}")).map_err(io::Error::other)?;
        mount("catena-small", dir, "tmpfs", MountFlags::NOATIME, &*size)?;
        Ok(Self {
            dir: dir.to_owned(),
            _guard: guard,
        })
    }

    /// Changes the size, keeping the stored files.
    ///
    /// # Errors
    /// The kernel refuses a size below the space in use.
    pub fn resize(&self, bytes: u64) -> io::Result<()> {
        let size = CString::new(format!("size={bytes}")).map_err(io::Error::other)?;
        rustix::mount::mount_remount(&self.dir, MountFlags::NOATIME, &*size)?;
        Ok(())
    }

    /// Limits the number of files and directories, as a quota does.
    ///
    /// # Errors
    /// The kernel refuses a limit below the number in use.
    pub fn limit_files(&self, files: u64) -> io::Result<()> {
        let limit = CString::new(format!("nr_inodes={files}")).map_err(io::Error::other)?;
        rustix::mount::mount_remount(&self.dir, MountFlags::NOATIME, &*limit)?;
        Ok(())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A lazy unmount: processes that still use the file system keep it until they exit.
        let _ = unmount(&self.dir, UnmountFlags::DETACH);
    }
}
