//! The directory of a `file://` store, which processes of several users may share.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use url::Url;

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
