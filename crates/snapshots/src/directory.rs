//! The directory of a `file://` store, which processes of several users may share.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use url::Url;

/// The age at which a staged file has no writer any more. If one is removed too early, because the
/// file server's clock is wrong, its write fails and is repeated.
const STAGED_ABANDONED_AFTER: Duration = Duration::from_secs(3600);

static UMASK: OnceLock<u32> = OnceLock::new();

/// Makes this process create store directories as if its umask were `umask`. A process that
/// narrows its umask to protect its own files passes the original one. Only the first call counts.
pub fn keep_directory_umask(umask: u32) {
    UMASK.get_or_init(|| umask);
}

/// Returns the directory of a `file://` address, and `None` for any other. Accesses no file.
#[must_use]
pub fn directory_of(address: &str) -> Option<PathBuf> {
    let url = Url::parse(address).ok()?;
    url.to_file_path().ok().filter(|_| url.scheme() == "file")
}

/// Creates a store's directory and its parents, where they are missing. Blocks.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|dir| !dir.exists()).collect();
    std::fs::create_dir_all(path)?;
    let Some(umask) = UMASK.get() else {
        return Ok(());
    };
    for dir in missing {
        let mode = dir.metadata()?.permissions().mode() | 0o777 & !umask;
        // Another user may have created it meanwhile, or the file system has no permissions.
        let _ = std::fs::set_permissions(dir, Permissions::from_mode(mode));
    }
    Ok(())
}

/// Removes the old files `NAME#NUMBER` in `dir` whose names start with `prefix`. Blocks.
///
/// `object_store` writes each object to such a file and renames it. It neither lists nor deletes
/// those that a killed writer leaves.
pub(crate) fn remove_staged(dir: &Path, prefix: &str) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let parts = name.to_str().and_then(|name| name.split_once('#'));
        let is_staged = parts.is_some_and(|(object, number)| {
            object.starts_with(prefix) && number.parse::<u32>().is_ok()
        });
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if is_staged
            && age() > Some(STAGED_ABANDONED_AFTER)
            && let Err(why) = std::fs::remove_file(entry.path())
        {
            tracing::warn!(%why, file = %entry.path().display(), "cannot remove an unfinished object");
        }
    }
}
