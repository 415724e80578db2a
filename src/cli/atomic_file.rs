//! Atomic file replacement: write a temporary file, fsync it, and rename it over the target.

use std::fs::{File, Permissions};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use catena_daemon::private_dir::FILE_MODE;

/// A replacement in progress. Dropping it before [`Self::commit`] deletes the temporary file.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    temporary: PathBuf,
    target: PathBuf,
    /// The permissions of the existing target.
    permissions: Option<Permissions>,
}

impl AtomicFile {
    /// Creates a temporary file next to `name`, following symbolic links. Only the owner can
    /// access a new file; one that replaces another has the permissions of that.
    ///
    /// # Errors
    /// I/O errors, and `InvalidInput` if `name` is not a regular file, such as a device or a pipe.
    pub(crate) fn begin(name: &Path) -> Result<(Self, File)> {
        let (new, file) = Self::begin_private(name)?;
        if let Some(existing) = &new.permissions {
            file.set_permissions(existing.clone())?;
        }
        Ok((new, file))
    }

    /// Like [`Self::begin`], but only the owner can access the file even if it replaces another.
    pub(crate) fn begin_private(name: &Path) -> Result<(Self, File)> {
        let (target, permissions) = match std::fs::metadata(name) {
            Err(why) if why.kind() == ErrorKind::NotFound => (name.to_owned(), None),
            existing => {
                let existing = existing?;
                if !existing.is_file() {
                    let why = "not a regular file; choose another path";
                    return Err(Error::new(ErrorKind::InvalidInput, why));
                }
                (name.canonicalize()?, Some(existing.permissions()))
            }
        };
        let mut temporary = target.as_os_str().to_owned();
        temporary.push(format!(".{}", std::process::id()));
        let temporary = PathBuf::from(temporary);
        // A killed process with this ID may have left a file that others can read.
        let _ = std::fs::remove_file(&temporary);
        let mut options = File::options();
        options.write(true).create_new(true).mode(FILE_MODE);
        let file = options.open(&temporary)?;
        let new = Self {
            temporary,
            target,
            permissions,
        };
        Ok((new, file))
    }

    /// Fsyncs `file`, renames it over the target, and fsyncs the directory.
    ///
    /// # Errors
    /// I/O errors. The target is unchanged unless the rename succeeded.
    pub(crate) fn commit(self, file: &File) -> Result<()> {
        file.sync_all()?;
        std::fs::rename(&self.temporary, &self.target)?;
        let parent = self.target.parent();
        let parent = parent.filter(|dir| !dir.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        // After a commit, the temporary file no longer exists.
        let _ = std::fs::remove_file(&self.temporary);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn write(name: &Path, text: &str) -> Result<()> {
        let (new, mut file) = AtomicFile::begin(name)?;
        file.write_all(text.as_bytes())?;
        new.commit(&file)
    }

    #[test]
    fn a_new_file_is_private_and_a_replacement_follows_links_and_keeps_permissions() {
        let dir = tempfile::tempdir().expect("a directory");
        let (existing, link) = (dir.path().join("held"), dir.path().join("link"));
        write(&existing, "old").expect("a new file");
        let mode = || existing.metadata().expect("a file").permissions().mode() & 0o777;
        assert_eq!(mode(), 0o600);
        std::fs::set_permissions(&existing, Permissions::from_mode(0o640)).expect("chmod");
        symlink(&existing, &link).expect("a link");
        write(&link, "new").expect("a write through the link");
        assert!(std::fs::symlink_metadata(&link).is_ok_and(|link| link.is_symlink()));
        assert_eq!(
            std::fs::read_to_string(&existing).ok().as_deref(),
            Some("new")
        );
        assert_eq!(mode(), 0o640);
        // An abandoned replacement leaves no temporary file.
        drop(AtomicFile::begin(&existing).expect("begun"));
        assert_eq!(
            std::fs::read_dir(dir.path()).map(Iterator::count).ok(),
            Some(2)
        );
    }

    #[test]
    fn device_is_not_replaced() {
        let refused = write(Path::new("/dev/null"), "x").expect_err("a device");
        assert_eq!(refused.kind(), ErrorKind::InvalidInput);
    }
}
