//! Locates and reads the repository's files.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the repository root, which is the directory of the `catena` package.
pub(crate) fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns a file's text, or `None` if it does not exist. `path` is relative to the root.
pub(crate) fn text(path: &str) -> Option<String> {
    let path = root().join(path);
    match fs::read_to_string(&path) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => panic!("{} cannot be read: {error}", path.display()),
    }
}

/// Returns the sorted, root-relative paths of all files below `dir` with this extension. Empty if
/// the directory does not exist.
pub(crate) fn files(dir: &str, extension: &str) -> Vec<String> {
    let mut found = Vec::new();
    collect(&root().join(dir), extension, &mut found);
    found.sort();
    found
}

fn collect(dir: &Path, extension: &str, found: &mut Vec<String>) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    for entry in entries {
        let path = entry.expect("a directory entry can be read").path();
        if path.is_dir() {
            collect(&path, extension, found);
        } else if path.extension().is_some_and(|found| found == extension) {
            let path = path
                .strip_prefix(root())
                .expect("the walk began at the root");
            found.push(path.to_string_lossy().replace('\\', "/"));
        }
    }
}

/// Parses a manifest. `path` is relative to the root.
pub(crate) fn manifest(path: &str) -> toml::Table {
    let text = text(path).unwrap_or_else(|| panic!("there is no {path}"));
    text.parse()
        .unwrap_or_else(|error| panic!("{path} is not TOML: {error}"))
}

/// Returns the Rust files in the `src` of every crate, except those of tests.
pub(crate) fn sources() -> Vec<String> {
    let manifest = manifest("Cargo.toml");
    let members = manifest["workspace"]["members"].as_array().expect("a list");
    let members = members.iter().filter_map(toml::Value::as_str);
    let dirs = members
        .map(|member| format!("{member}/src"))
        .chain(["src".into()]);
    let files = dirs.flat_map(|dir| files(&dir, "rs"));
    files
        .filter(|file| !file.ends_with("tests.rs") && !file.contains("/tests/"))
        .collect()
}
