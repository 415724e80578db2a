//! The parts that other projects take from this repository: the SDK's packages, and the binary
//! through `cargo install --git`. `.ci/run package` builds against them.

use std::collections::BTreeSet;
use std::process::Command;

use crate::{assert_none, repository};

/// The SDK and the workspace packages that it needs. Only these are published.
pub(crate) const PACKAGES: &[&str] = &[
    "catena-client",
    "catena-composite",
    "catena-input",
    "catena-proto",
];
/// Crates that only the servers, the command line or the harness need.
const NOT_IN_THE_SDK: &str = "axum clap fjall fuser governor lsm-tree object_store openraft \
    prometheus-client rcgen reqwest rustix sled stateright tonic-health tonic-reflection \
    tracing-subscriber x509-parser zstd-safe";

#[test]
fn the_sdk_has_no_server_dependency() {
    // With `--package`, cargo resolves the features as it does for a user of the SDK.
    let args = "tree --frozen --package catena-client --edges normal,build --prefix none";
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(args.split(' ')).current_dir(repository::root());
    let tree = cargo.output().expect("cargo runs");
    let errors = String::from_utf8_lossy(&tree.stderr);
    assert!(tree.status.success(), "cargo {args}: {errors}");
    let tree = String::from_utf8_lossy(&tree.stdout);
    let crates: BTreeSet<&str> = tree
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();

    let ours = crates
        .iter()
        .copied()
        .filter(|name| name.starts_with("catena"));
    assert_eq!(Vec::from_iter(ours), PACKAGES);
    let unwanted = NOT_IN_THE_SDK.split_whitespace();
    let found = unwanted.filter(|name| crates.contains(name));
    let found = found.map(|name| format!("cargo tree --package catena-client -e normal -i {name}"));
    assert_none("The SDK has a server dependency:", &Vec::from_iter(found));
}

/// `cargo install --git` searches every directory that is not hidden, also outside the workspace,
/// and asks for a package name if it finds several with binaries.
#[test]
fn only_the_root_package_has_a_binary() {
    let mut others = Vec::new();
    let list = |parent: &'static str| {
        let entries = std::fs::read_dir(repository::root().join(parent)).expect("readable");
        let names = entries.map(|entry| entry.expect("an entry").file_name());
        names.map(move |name| format!("{parent}{}", name.to_string_lossy()))
    };
    for dir in list("").chain(list("crates/")).chain(list("bench/")) {
        let path = format!("{dir}/Cargo.toml");
        let has = |file: &str| repository::root().join(&dir).join(file).exists();
        if !dir.starts_with('.') && has("Cargo.toml") {
            let is_declared = repository::manifest(&path).contains_key("bin");
            others.extend((is_declared || has("src/main.rs") || has("src/bin")).then_some(path));
        }
    }
    assert_none("Move these manifests to a hidden directory:", &others);
}
