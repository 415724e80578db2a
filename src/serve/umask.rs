//! The umask of a node, which makes the files of its storage engine private.
//!
//! A master keeps its umask, because nodes that run as another user may read the snapshots that it
//! writes. It sets the modes of its own files explicitly.

use std::path::Path;

use catena_daemon::private_dir::SHARED_BITS;
use rustix::fs::Mode;
use rustix::process::umask;

/// A narrowed umask, with the original one.
#[derive(Debug)]
pub(super) struct PrivateUmask(Mode);

impl PrivateUmask {
    /// Makes all new files private, except for the parents of `data_dir` and the directory of a
    /// snapshot store.
    pub(super) fn set(data_dir: &Path) -> Self {
        if let Some(parent) = data_dir.parent() {
            // Opening the data directory reports the error.
            let _ = std::fs::create_dir_all(parent);
        }
        let original = umask(Mode::from_raw_mode(SHARED_BITS));
        catena_snapshots::keep_directory_umask(original.as_raw_mode());
        Self(original)
    }

    /// Restores the original umask, for a program that replaces this process.
    pub(super) fn restore(self) {
        umask(self.0);
    }
}
