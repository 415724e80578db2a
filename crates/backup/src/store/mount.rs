//! Keeps a node from writing its backup to the local disk after the store's mount is lost.

#![allow(clippy::disallowed_methods, reason = "runtime: inspects directories")]

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use catena_proto::ids::ClusterId;
use parking_lot::Mutex;

/// The check before each access of a node to a directory store.
#[derive(Debug)]
pub(crate) struct MountGuard {
    cluster: ClusterId,
    /// The mount point of the file system on which the cluster's backup was last seen.
    mount_point: Mutex<Option<String>>,
}

impl MountGuard {
    pub(crate) const fn new(cluster: ClusterId, mount_point: Option<String>) -> Self {
        Self {
            cluster,
            mount_point: Mutex::new(mount_point),
        }
    }

    pub(crate) fn mount_point(&self) -> Option<String> {
        self.mount_point.lock().clone()
    }

    /// Returns true if a missing `directory` may be created, which is until a backup has been seen
    /// in it. A directory that was only emptied stays in use. Blocks.
    pub(super) fn check(&self, directory: &Path) -> io::Result<bool> {
        let (backup, current) = (
            directory.join(self.cluster.to_string()),
            mount_point(directory),
        );
        if backup.is_dir() {
            *self.mount_point.lock() = Some(current?);
            return Ok(false);
        }
        let Some(used) = self.mount_point() else {
            return Ok(true);
        };
        let cause = match current {
            Ok(current) if current == used => return Ok(false),
            Ok(_) => format!("is no longer on the file system that was mounted at {used}"),
            Err(why) if why.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
            Err(why) => return Err(why),
        };
        Err(io::Error::other(format!(
            "{} held this cluster's backup and {cause}: mount it again, or start a new backup \
             with `mkdir -p {}`",
            directory.display(),
            backup.display()
        )))
    }
}

/// Returns the topmost ancestor on the same device. Unlike the device's number, it survives a reboot.
fn mount_point(directory: &Path) -> io::Result<String> {
    let directory = directory.canonicalize()?;
    let device = directory.metadata()?.dev();
    let is_same = |ancestor: &&Path| ancestor.metadata().is_ok_and(|found| found.dev() == device);
    let top = directory.ancestors().take_while(is_same).last();
    Ok(top.unwrap_or(&directory).display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_directory_on_another_file_system_is_refused_until_the_operator_confirms_it() {
        let (directory, cluster) = (tempfile::tempdir().expect("a directory"), ClusterId::new(7));
        let guard = MountGuard::new(cluster, Some("/mnt/lost".into()));
        let refused = guard.check(directory.path()).expect_err("a lost mount");
        assert!(
            refused.to_string().contains("mounted at /mnt/lost"),
            "{refused}"
        );
        let backup = directory.path().join(cluster.to_string());
        std::fs::create_dir(&backup).expect("a directory");
        assert!(!guard.check(directory.path()).expect("confirmed"));
        std::fs::remove_dir(&backup).expect("the directory");
        assert!(!guard.check(directory.path()).expect("only emptied"));
    }
}
