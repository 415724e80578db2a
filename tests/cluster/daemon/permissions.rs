//! The modes of data directories, snapshot stores, backups and exports.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::Cluster;

pub(crate) fn mode(path: &Path) -> u32 {
    let found = path.metadata();
    found.map_or(0, |found| found.permissions().mode() & 0o777)
}

pub(crate) fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("the mode is set");
}

/// Returns `path` and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let below = entries.flat_map(|entry| tree(&entry.path()));
    below.chain([path.to_owned()]).collect()
}

#[test]
fn data_is_private_whatever_the_umask_and_the_snapshot_store_is_not() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("cluster");
    let start = || {
        let mut shell = Command::new("sh");
        shell.args(["-c", "umask 022; exec \"$0\" \"$@\""]);
        shell.arg(env!("CARGO_BIN_EXE_catena"));
        let flags = ["--nodes", "1", "--dir", dir.to_str().expect("UTF-8")];
        Cluster::start_with_program(shell, &flags)
    };
    let data = || ["node-1", "master-1"].map(|name| tree(&dir.join(name)));
    let assert_private = || {
        let mut shared = data().concat();
        shared.retain(|path| mode(path) & 0o077 != 0);
        assert_eq!(shared, [] as [PathBuf; 0]);
    };
    let mut cluster = start();
    cluster.json(&["put", "k", "v"]);
    assert_private();
    let store = dir.join("store");
    wait_until("a snapshot is written", || tree(&store).len() > 1);
    for path in tree(&store) {
        assert!(matches!(mode(&path), 0o644 | 0o755 | 0), "{path:?}");
    }
    for command in [&["backup", "create"][..], &["export"]] {
        let file = scratch.path().join(command[0]);
        let args = [command, &[file.to_str().expect("UTF-8")]].concat();
        cluster.run(&args).ended(0);
        assert_eq!(mode(&file), 0o600, "{command:?}");
    }

    // Release 0.2 left these modes.
    cluster.stop(Signal::TERM);
    for path in data().concat() {
        set_mode(&path, if path.is_dir() { 0o755 } else { 0o644 });
    }
    let mut cluster = start();
    cluster.wait_control_plane();
    assert_private();
    assert_eq!(mode(&dir), 0o755);

    // A node that is the first to use the store creates it for all users.
    for id in cluster.master_ids() {
        cluster.kill_master(id);
    }
    cluster.kill(1);
    let (node_dir, new_store) = (dir.join("new/node"), dir.join("stores/new"));
    let changes = [("--dir", &node_dir), ("--snapshot-store", &new_store)];
    cluster.restart_changed(
        1,
        &changes.map(|(flag, path)| (flag, path.to_str().expect("UTF-8"))),
    );
    // The node has the umask of this test.
    let usual = scratch.path().join("usual");
    std::fs::create_dir(&usual).expect("created");
    wait_until("the store has the usual mode", || {
        mode(&new_store) == mode(&usual)
    });
    let modes = ["stores", "new", "new/node"].map(|name| mode(&dir.join(name)));
    assert_eq!(modes, [mode(&usual), mode(&usual), 0o700]);
}
