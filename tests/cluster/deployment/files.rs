//! The files that `catena init` writes, and those that it refuses to write.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::harness::{self, Finished};

pub(super) fn catena(dir: &Path, line: &str) -> Finished {
    let mut command = harness::catena();
    harness::finish(command.current_dir(dir).args(line.split(' ')), b"")
}

/// Returns the contents of every file below `dir`, by relative path.
pub(super) fn contents(dir: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for entry in dir.read_dir().expect("a directory").flatten() {
        let name = entry.file_name().display().to_string();
        if entry.path().is_dir() {
            let below = contents(&entry.path()).into_iter();
            files.extend(below.map(|(path, text)| (format!("{name}/{path}"), text)));
        } else {
            files.insert(name, std::fs::read_to_string(entry.path()).expect("text"));
        }
    }
    files
}

#[test]
fn a_host_gets_only_its_own_keys_and_cert_can_renew_them() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("catena-cluster");
    let printed = catena(scratch.path(), "init db1,db2 --masters db1,fd00::9,m3").ended(0);
    let files = contents(&dir);
    assert_eq!(files["README.txt"], printed.text());
    for (host, expected) in [
        (
            "db1",
            "ca.pem master-1.key master-1.pem master.toml node-1.key node-1.pem node.toml",
        ),
        ("db2", "ca.pem node-2.key node-2.pem node.toml"),
        ("fd00__9", "ca.pem master-2.key master-2.pem master.toml"),
    ] {
        let names: Vec<String> = contents(&dir.join("hosts").join(host))
            .into_keys()
            .collect();
        assert_eq!(names.join(" "), expected);
    }
    let ca_key = &files["certs/ca.key"];
    assert_eq!(
        files.values().filter(|text| text.contains(ca_key)).count(),
        1
    );
    for (name, _) in files.iter().filter(|file| file.1.contains("PRIVATE KEY")) {
        let mode = dir.join(name).metadata().expect("a file").permissions();
        assert_eq!(mode.mode() & 0o777, 0o600, "{name}");
    }
    assert!(
        printed
            .text()
            .contains("hosts/fd00__9 '[fd00::9]:catena-config'")
    );
    let renewed = catena(&dir, "cert master 2 --force").ended(0).text();
    assert!(renewed.contains("hosts: fd00::9 (as before)"), "{renewed}");
}

#[test]
fn options_reach_the_config_files() {
    let scratch = tempfile::tempdir().expect("a directory");
    harness::write(scratch.path(), "s.toml", "lease_ms = '0.8s'");
    let line = "init a b --dir out --plaintext --zones x,y\"z --split-keys g,p\\q --settings s.toml \
                --backup-store s3://b/data --snapshot-store /srv/snap --no-scaling";
    let printed = catena(scratch.path(), line).ended(0);
    assert!(printed.stderr.contains("warning: --plaintext"));
    let files = contents(&scratch.path().join("out"));
    let parse = |name: &str| toml::from_str::<serde_json::Value>(&files[name]).expect("TOML");
    let (master, node) = (parse("hosts/a/master.toml"), parse("hosts/b/node.toml"));
    assert_eq!(master["split_keys"], serde_json::json!(["g", "p\\q"]));
    assert_eq!(master["settings"], serde_json::json!({ "lease_ms": 800 }));
    assert_eq!(master["scaling"], false);
    assert_eq!(node["zone"], "y\"z");
    assert_eq!(node["backup_store"], "s3://b/data");
    for config in [master, node] {
        assert_eq!(config["snapshot_store"], "file:///srv/snap");
        assert_eq!(config.get("tls"), None);
        assert_eq!(config["auth"], "off");
    }
    assert!(
        !files
            .values()
            .any(|text| text.contains("https") || text.contains(".pem"))
    );
}

#[test]
fn a_standby_gets_its_primarys_ca_and_an_id_of_its_own() {
    let scratch = tempfile::tempdir().expect("a directory");
    catena(scratch.path(), "init a --dir primary").ended(0);
    catena(
        scratch.path(),
        "init b --dir standby --ca-dir primary/certs --accept-users",
    )
    .ended(0);
    let [primary, standby] = ["primary", "standby"].map(|dir| contents(&scratch.path().join(dir)));
    assert_eq!(standby["certs/ca.key"], primary["certs/ca.key"]);
    let [theirs, ours] = [&primary["hosts/a/node.toml"], &standby["hosts/b/node.toml"]]
        .map(|text| text.parse::<toml::Table>().expect("TOML"));
    assert_ne!(ours["cluster_id"], theirs["cluster_id"]);
    assert_eq!(ours["tls_users_of"], theirs["cluster_id"]);
    catena(
        scratch.path(),
        "init b --dir other --ca-dir primary/hosts/a",
    )
    .ended(1);
}

#[test]
fn nothing_is_overwritten() {
    let scratch = tempfile::tempdir().expect("a directory");
    catena(scratch.path(), "init a b c --dir .").ended(0);
    let before = contents(scratch.path());
    let again = catena(scratch.path(), "init d --dir . --output json").ended(1);
    assert_eq!(again.error()["code"], "exists");
    catena(scratch.path(), "init d --dir README.txt").ended(1);
    assert_eq!(contents(scratch.path()), before);
}

#[test]
fn bad_input_is_refused_before_anything_is_written() {
    let scratch = tempfile::tempdir().expect("a directory");
    for (arguments, expected) in [
        ("a b:7401 c", "has a port"),
        ("a localhost", "loopback"),
        ("localhost 127.0.0.1", "another host"),
        ("a b --replicas 3", "only 2"),
        ("a b --masters 3", "do not fit"),
        ("a --masters 0", "1 to 7"),
        ("a --masters a,b,c,d,e,f,g,h", "1 to 7"),
        ("a b --zones x", "1 zones for 2 hosts"),
        ("a b --zones x,", "printable"),
        ("a --split-keys p,g", "ascending"),
        ("a b --split-keys g p", "a flag separates it"),
        ("a b c --masters m1 m2 m3", "--masters m1,m2,m3"),
        ("db1,rack1 db2,rack2 db3,rack3", "several columns"),
        (&format!("a --split-keys {}", "k".repeat(5000)), "longer"),
        ("a --settings missing.toml", "missing.toml"),
        ("a --backup-store backups", "relative"),
        ("a --backup-store s3://key:secret@bucket", "password"),
        ("a --snapshot-store http://bucket", "not supported"),
        ("a --snapshot-store s3://", "bucket is missing"),
    ] {
        let refused = catena(scratch.path(), &format!("init {arguments}")).ended(2);
        assert!(refused.stderr.contains(expected), "{refused:?}");
        assert!(!refused.stderr.contains("secret"), "{refused:?}");
        assert_eq!(scratch.path().read_dir().expect("listed").count(), 0);
    }
    for (no, keys) in ["--split-keys=g", "--split-keys g,p"].iter().enumerate() {
        catena(scratch.path(), &format!("init {keys} a b --dir {no}")).ended(0);
    }
}
