//! `catena cert` without a cluster, and the checks of a daemon's certificates at its start.

use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::daemon::permissions::{mode, set_mode};
use crate::harness::{Finished, catena, finish};

/// Runs a command line, whose words have no spaces, in `dir`.
fn run_in(dir: &Path, line: &str) -> Finished {
    finish(catena().current_dir(dir).args(line.split(' ')), b"")
}

#[track_caller]
fn cert(dir: &Path, line: &str) -> Value {
    let line = format!("cert {line} --output json");
    run_in(dir, &line).ended(0).json()
}

#[track_caller]
fn refused(dir: &Path, line: &str, status: i32, cause: &str) {
    let stderr = run_in(dir, line).ended(status).stderr;
    assert!(stderr.contains(cause), "{line}: {stderr}");
}

#[test]
fn certificates_are_private_and_replaced_only_on_request() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (dir, certs) = (scratch.path(), scratch.path().join("certs"));
    refused(dir, "cert node 1", 1, "catena cert ca");
    let ca = cert(dir, "ca --valid-for 30d");
    let node = cert(dir, "node 1 --host DB.example,[::1] --host db.example");
    assert_eq!(node["hosts"], json!(["db.example", "::1"]));
    assert_eq!(node["identity"], "node/1");
    assert_eq!(node["cluster_id"], ca["cluster_id"]);
    let modes = ["", "ca.key", "node-1.key", "ca.pem"].map(|name| mode(&certs.join(name)));
    assert_eq!(modes, [0o700, 0o600, 0o600, 0o644]);

    refused(dir, "cert ca", 1, "already exists");
    refused(dir, "cert node 1 2", 1, "already exists");
    refused(dir, "cert node 2 --host db:7401", 2, "without a port");
    assert!(!certs.join("node-2.key").exists());
    assert_eq!(cert(dir, "show certs/node-1.pem")["key"], node["key"]);
    refused(dir, "cert show certs/node-1.key", 1, "no certificate");
    refused(dir, "cert revoke certs/ca.pem", 2, "--retire");

    set_mode(&certs.join("node-1.key"), 0o644);
    let renewed = cert(dir, "node 1 --force");
    assert_eq!(renewed["hosts"], node["hosts"]);
    assert_eq!(renewed["replaced_key"], node["key"]);
    assert_ne!(renewed["key"], node["key"]);
    let kept = renewed["replaced_file"].as_str().expect("a path");
    assert!(kept.ends_with("node-1-old-1.pem") && !certs.join("node-1-old-1.key").exists());
    assert!(
        run_in(dir, "cert node 1 --force")
            .ended(0)
            .text()
            .contains("node-1-old-2.pem")
    );
    assert_eq!(cert(dir, "show certs/node-1-old-1.pem")["key"], node["key"]);
    assert_eq!(mode(&certs.join("node-1.key")), 0o600);

    let master = run_in(dir, "cert master 1").ended(0);
    assert!(master.text().contains("127.0.0.1, ::1 (the default"));
    assert!(master.text().contains("\"/etc/catena/master-1.key\""));
    assert!(master.stderr.contains("outlives its CA"), "{master:?}");
}

#[test]
fn a_rotation_trusts_both_cas_until_the_old_one_is_retired_and_no_key_is_lost() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path();
    let read = |name: &str| std::fs::read(dir.join("certs").join(name)).expect(name);
    let trusted = || {
        let shown = run_in(dir, "cert show certs/ca.pem --output json").lines();
        Value::from_iter(shown.iter().map(|ca| ca["key"].clone()))
    };
    let old = cert(dir, "ca");
    let old_key = read("ca.key");
    cert(dir, "admin alice");
    let new = cert(dir, "ca --rotate");
    assert_eq!(new["cluster_id"], old["cluster_id"]);
    assert_eq!(trusted(), json!([new["key"], old["key"]]));

    refused(dir, "cert ca --retire", 1, "admin-alice.pem");
    assert_eq!(cert(dir, "admin alice --force")["issuer"], new["subject"]);
    cert(dir, "ca --retire");
    assert_eq!(trusted(), json!([new["key"]]));

    let new_key = read("ca.key");
    assert_eq!(cert(dir, "ca --force")["cluster_id"], old["cluster_id"]);
    assert!(read("ca-old-1.key") == old_key && read("ca-old-3.key") == new_key);
}

#[test]
fn a_daemon_checks_its_certificates_before_it_touches_its_directory() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path();
    cert(dir, "ca");
    cert(dir, "node 2");
    // The config file consists of the lines that `catena cert` prints.
    let printed = run_in(dir, "cert node 1 --host db.example").ended(0).text();
    let keys = printed.lines().filter(|line| line.starts_with("  "));
    let keys = keys.collect::<Vec<_>>().join("\n");
    assert_eq!(keys.matches("= \"/etc/catena/").count(), 3, "{keys}");
    let keys = keys.replace("/etc/catena", "certs");
    std::fs::write(dir.join("node.toml"), keys).expect("written");
    let serve = "serve node --config node.toml --dir data";
    for (flags, cause) in [
        ("--node-id 2", "names node/1, but this process is node/2"),
        ("--tls-key certs/node-2.key", "does not belong"),
        ("--tls-ca missing.pem", "missing.pem"),
        ("--tls dial", "set `tls` to \"require\""),
    ] {
        refused(dir, &format!("{serve} {flags}"), 2, cause);
        assert!(!dir.join("data").exists(), "{flags}");
    }

    // A data directory that is a file ends the start after the warnings.
    std::fs::write(dir.join("data"), "").expect("written");
    set_mode(&dir.join("certs/node-1.key"), 0o644);
    let log = run_in(dir, serve).ended(4).stderr;
    for expected in [
        "tls=require auth=enforce",
        "other users can read the private key",
        "not for the advertised host 127.0.0.1",
    ] {
        assert!(log.contains(expected), "{expected}: {log}");
    }
}
