//! Restricts a data directory to its owner: mode 0700 for directories, and 0600 for files.
//!
//! Release 0.2 used the umask, and so do the storage engines in a process that embeds a node.

use std::fs::{Metadata, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The mode of a new file in a data directory.
pub const FILE_MODE: u32 = 0o600;
/// The permission bits of the group and of other users.
pub const SHARED_BITS: u32 = 0o077;

/// The entries that nodes and masters have ever created with the umask. Anything else in the
/// directory belongs to the operator.
const ENTRIES: &[&str] = &[
    "config",
    "epochs",
    "identity.copy.json",
    "identity.json",
    "lock",
    "log",
    "reserve",
    "settings.json",
    "state",
    "state.condemned",
];

/// Removes the access of other users from `dir` and from Catena's files in it. A failure is only
/// logged, because some file systems have no permissions. Blocks.
///
/// `store` is the directory of the snapshot store, if there is one. If it lies inside `dir`, that
/// keeps its mode, so that nodes that run as another user can still read the snapshots.
pub fn make_private(dir: &Path, store: Option<&Path>) {
    let forms = [std::path::absolute(dir), dir.canonicalize()];
    let mut forms = forms.iter().flatten();
    let holds_store = store.is_some_and(|store| forms.any(|dir| store.starts_with(dir)));
    let mut first_error = None;
    let mut record = |path: &Path, result: io::Result<()>| match result {
        // A running master replaces and deletes files.
        Err(why) if why.kind() != io::ErrorKind::NotFound => {
            first_error.get_or_insert_with(|| format!("{}: {why}", path.display()));
        }
        _ => {}
    };
    if holds_store {
        tracing::warn!(
            dir = %dir.display(),
            "the data directory keeps its mode, because the snapshot store is inside it: move the \
             store elsewhere"
        );
    } else {
        record(dir, dir.metadata().and_then(|found| restrict(dir, &found)));
    }
    // An entry may be a link to another disk. Links further down are not followed.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let ours = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_ours));
    let mut pending: Vec<_> = ours.map(|entry| entry.path()).collect();
    while let Some(path) = pending.pop() {
        let mut visit = || {
            let found = path.metadata()?;
            if found.is_dir() {
                for entry in std::fs::read_dir(&path)? {
                    let entry = entry?;
                    if !entry.file_type()?.is_symlink() && entry.file_name() != "lost+found" {
                        pending.push(entry.path());
                    }
                }
            }
            restrict(&path, &found)
        };
        record(&path, visit());
    }
    if let Some(why) = first_error {
        tracing::warn!(
            why,
            "other users may be able to read the data directory: make this process's user its \
             owner, or run `chmod -R go=` on it"
        );
    }
}

/// Returns true for one of [`ENTRIES`], its temporary file, or its quarantined version.
fn is_ours(name: &str) -> bool {
    let name = name.split(".lost-").next().unwrap_or(name);
    ENTRIES.contains(&name.strip_suffix(".new").unwrap_or(name))
}

fn restrict(path: &Path, found: &Metadata) -> io::Result<()> {
    let mode = found.permissions().mode();
    if mode & SHARED_BITS == 0 || !(found.is_dir() || found.is_file()) {
        return Ok(());
    }
    std::fs::set_permissions(path, Permissions::from_mode(mode & !SHARED_BITS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directory_and_catenas_entries_become_private() {
        let parent = tempfile::tempdir().expect("a directory");
        let at = |name: &str| parent.path().join(name);
        let mode = |name: &str| at(name).metadata().expect(name).permissions().mode() & 0o777;
        let set = |name: &str, mode| {
            std::fs::set_permissions(at(name), Permissions::from_mode(mode)).expect(name);
        };
        for name in ["", "d", "d/state.lost-3", "d/state.lost-3/a", "d/store"] {
            std::fs::create_dir_all(at(name)).expect(name);
            set(name, 0o755);
        }
        for name in ["outside", "d/lock", "d/state.lost-3/a/b", "d/node.toml"] {
            std::fs::write(at(name), "").expect(name);
            set(name, 0o644);
        }
        std::os::unix::fs::symlink(at("outside"), at("d/state.lost-3/link")).expect("a link");

        make_private(&at("d"), Some(&at("d/store")));
        assert_eq!(mode("d"), 0o755, "the store must stay reachable");
        make_private(&at("d"), Some(&at("store")));
        let ours = ["d", "d/state.lost-3/a", "d/state.lost-3/a/b", "d/lock"];
        assert_eq!(ours.map(mode), [0o700, 0o700, 0o600, 0o600]);
        let others = ["", "d/store", "d/node.toml", "outside"];
        assert_eq!(others.map(mode), [0o755, 0o755, 0o644, 0o644]);
    }
}
