//! A file that takes another one's place once it is whole and durable; until then what was there stays.

use std::fs::{File, Permissions};
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};

/// A file under way. It goes away with whoever does not finish it.
#[derive(Debug)]
pub(crate) struct Replacement {
    beside: PathBuf,
    target: PathBuf,
    /// Who may use the file that is there now.
    permissions: Option<Permissions>,
}

impl Replacement {
    /// Begins a file beside the one that `name` leads to, over links.
    ///
    /// # Errors
    /// Those of the system; and a device or a pipe cannot be replaced.
    pub(crate) fn begin(name: &Path) -> Result<(Self, File)> {
        let (target, permissions) = match std::fs::metadata(name) {
            Err(why) if why.kind() == ErrorKind::NotFound => (name.to_owned(), None),
            held => {
                let held = held?;
                if !held.is_file() {
                    let why = "it is no ordinary file: choose another name";
                    return Err(Error::new(ErrorKind::InvalidInput, why));
                }
                (name.canonicalize()?, Some(held.permissions()))
            }
        };
        let mut beside = target.as_os_str().to_owned();
        beside.push(format!(".{}", std::process::id()));
        let beside = PathBuf::from(beside);
        let file = File::create(&beside)?;
        let new = Self {
            beside,
            target,
            permissions,
        };
        if let Some(held) = &new.permissions {
            file.set_permissions(held.clone())?;
        }
        Ok((new, file))
    }

    /// Everything is written: the file gets its name.
    ///
    /// # Errors
    /// Those of the system; what was there before stays then.
    pub(crate) fn finish(self, file: &File) -> Result<()> {
        file.sync_all()?;
        std::fs::rename(&self.beside, &self.target)?;
        let folder = self.target.parent();
        let folder = folder.filter(|dir| !dir.as_os_str().is_empty());
        File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        // One that was finished has another name by now.
        let _ = std::fs::remove_file(&self.beside);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn write(name: &Path, text: &str) -> Result<()> {
        let (new, mut file) = Replacement::begin(name)?;
        file.write_all(text.as_bytes())?;
        new.finish(&file)
    }

    #[test]
    fn a_file_keeps_its_place_and_who_may_read_it() {
        let dir = tempfile::tempdir().expect("a folder");
        let (held, link) = (dir.path().join("held"), dir.path().join("link"));
        write(&held, "old").expect("a new file");
        std::fs::set_permissions(&held, Permissions::from_mode(0o600)).expect("it is ours");
        symlink(&held, &link).expect("a link");
        write(&link, "new").expect("over the link");
        assert!(std::fs::symlink_metadata(&link).is_ok_and(|link| link.is_symlink()));
        assert_eq!(std::fs::read_to_string(&held).ok().as_deref(), Some("new"));
        let mode = std::fs::metadata(&held).map(|held| held.permissions().mode());
        assert_eq!(mode.ok().map(|mode| mode & 0o777), Some(0o600));
        // One that is given up leaves nothing.
        drop(Replacement::begin(&held).expect("begun"));
        assert_eq!(
            std::fs::read_dir(dir.path()).map(Iterator::count).ok(),
            Some(2)
        );
    }

    #[test]
    fn what_is_no_file_is_not_replaced() {
        let refused = write(Path::new("/dev/null"), "x").expect_err("a device");
        assert_eq!(refused.kind(), ErrorKind::InvalidInput);
    }
}
