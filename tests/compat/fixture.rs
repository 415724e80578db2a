//! Access to the files in `fixtures/`. Tests work on unpacked copies.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

pub(crate) fn path(name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    root.join("tests/compat/fixtures").join(name)
}

pub(crate) fn text(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns the values of a file of JSON lines.
pub(crate) fn lines(name: &str) -> Vec<serde_json::Value> {
    let parse = |line| serde_json::from_str(line).expect("JSON");
    text(name).lines().map(parse).collect()
}

/// Unpacks `<name>.tar.gz` into a temporary directory.
pub(crate) fn unpack(name: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("a temporary directory");
    unpack_into(name, dir.path());
    dir
}

/// Unpacks `<name>.tar.gz` into `dir`, which need not exist.
pub(crate) fn unpack_into(name: &str, dir: &Path) {
    std::fs::create_dir_all(dir).expect("a directory");
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--gzip", "--no-same-owner", "--file"]);
    tar.arg(path(&format!("{name}.tar.gz")));
    let status = tar.arg("--directory").arg(dir).status();
    assert!(status.expect("tar runs").success(), "{tar:?}");
}
