//! The files that `catena add-host` writes, and those that it refuses to write.

use std::path::Path;

use serde_json::{Value, json};

use super::files::{catena, contents};
use super::hosts::commands;

/// Runs `catena add-host` in the cluster's directory.
#[track_caller]
fn add(dir: &Path, line: &str) -> Value {
    let line = format!("add-host {line} --dir . --output json");
    catena(dir, &line).ended(0).json()
}

/// Returns the master's and the node's ID for each new host.
fn ids(added: &Value) -> Value {
    let hosts = added["hosts"].as_array().expect("a list").iter();
    hosts
        .map(|host| json!([host["master_id"], host["node_id"]]))
        .collect()
}

fn config(dir: &Path, name: &str) -> Value {
    let text = std::fs::read_to_string(dir.join("hosts").join(name));
    toml::from_str(&text.expect(name)).expect("TOML")
}

fn edit(dir: &Path, name: &str, from: &str, to: &str) {
    let path = dir.join("hosts").join(name);
    let text = std::fs::read_to_string(&path).expect(name);
    assert!(text.contains(from), "{text}");
    std::fs::write(path, text.replace(from, to)).expect("written");
}

#[test]
fn new_hosts_get_the_options_of_the_cluster_and_no_file_changes() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path();
    let init = "init a b c --dir . --zones x,y,z --ipv6 --resp-port 6379 --valid-for 30d \
                --backup-store s3://b/data --shards 4";
    catena(dir, init).ended(0);
    edit(
        dir,
        "c/node.toml",
        "zone =",
        "memory_budget = '2GiB'\nzone =",
    );
    edit(dir, "c/node.toml", "[::]:7402", "127.0.0.1:7402");
    edit(dir, "c/node.toml", "7401", "8401");
    catena(dir, "cert ca --rotate").ended(0);
    catena(dir, "cert node 7 --host by-hand").ended(0);
    let before = contents(dir);

    let added = add(dir, "d e --masters m,e --zones x,y");
    assert_eq!(ids(&added), json!([[null, 8], [5, 9], [4, null]]));
    assert_eq!(
        commands(&added, "join")[1..],
        ["catena master add 4 m:7501", "catena master add 5 e:7501"]
    );
    let after = contents(dir);
    assert!(before.iter().all(|(name, text)| after[name] == *text));
    let mut expected = config(dir, "c/node.toml");
    expected["node_id"] = 8.into();
    expected["advertise"] = "d:8401".into();
    expected["zone"] = "x".into();
    expected["masters"] = json!(["a:7501", "b:7501", "c:7501", "m:7501", "e:7501"]);
    expected["tls_cert"] = "/etc/catena/node-8.pem".into();
    expected["tls_key"] = "/etc/catena/node-8.key".into();
    assert_eq!(config(dir, "d/node.toml"), expected);
    let master = config(dir, "m/master.toml");
    assert_eq!(master["join"], true);
    assert_eq!(master.get("bootstrap").or(master.get("shards")), None);
    assert_eq!(after["hosts/m/ca.pem"], before["certs/ca.pem"]);
    assert_eq!(after["hosts/d/node-8.key"], after["certs/node-8.key"]);
    let show = |file: &str| catena(dir, &format!("cert show {file} --output json")).json();
    let (old, new) = (show("hosts/c/node-3.pem"), show("hosts/d/node-8.pem"));
    assert_eq!(new["hosts"], json!(["d"]));
    assert_eq!(new["cluster_id"], old["cluster_id"]);
    // The CA lasts ten years, so only the inherited period is within this one's.
    catena(dir, "cert ca --rotate --valid-for 60d").ended(0);
    assert_eq!(add(dir, "f --zones z")["warnings"], json!([]));
}

#[test]
fn a_replacement_takes_over_the_roles_and_no_id_comes_back() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path();
    let init = "init a b c --masters a,b,m --zones x,y,z --plaintext --dir .";
    catena(dir, init).ended(0);
    // As release 0.6 wrote it.
    edit(dir, "c/node.toml", "auth = \"off\"", "");
    let before = contents(dir);
    let added = add(dir, "n c --replace m,c");
    assert_eq!(ids(&added), json!([[null, 4], [4, null]]));
    assert_eq!(
        commands(&added, "remove")[1..],
        ["catena master remove 3", "catena node forget 3"]
    );
    let node = config(dir, "c/node.toml");
    assert_eq!(node["zone"], "z");
    assert_eq!(node["auth"], "off");
    assert_eq!(node["masters"], json!(["a:7501", "b:7501", "n:7501"]));
    let kept = &contents(dir)["replaced/c.1/node.toml"];
    assert_eq!(*kept, before["hosts/c/node.toml"]);

    for gone in ["hosts/c", "hosts/n", "replaced"] {
        std::fs::remove_dir_all(dir.join(gone)).expect("removed");
    }
    assert_eq!(ids(&add(dir, "d --masters 1 --zones z")), json!([[5, 5]]));
    let skipping = add(dir, "e --zones z --first-node-id 20");
    assert_eq!(ids(&skipping), json!([[null, 20]]));
}

#[test]
fn a_refused_addition_leaves_the_directory_as_it_was() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path();
    catena(dir, "init a b c --zones x,y,z --dir .").ended(0);
    std::fs::create_dir(dir.join("hosts/stray")).expect("created");
    std::fs::write(dir.join("hosts/stray/ca.pem"), "mine").expect("written");
    let refused = |arguments: &str, status, expected: &str| {
        let before = contents(dir);
        let refused = catena(dir, &format!("add-host --dir . {arguments}")).ended(status);
        assert!(refused.stderr.contains(expected), "{refused:?}");
        assert!(contents(dir) == before, "{arguments}");
    };
    for (arguments, status, expected) in [
        ("d", 2, "have zones"),
        ("d B --zones x,y", 1, "--replace b"),
        ("b --replace c", 1, "already has"),
        ("d --replace q", 2, "no such host"),
        ("d e --replace c", 2, "1 hosts for 2"),
        ("d e --replace b,c", 2, "Restore the masters"),
        ("stray --replace c", 1, "already exists"),
        ("localhost --zones x", 2, "loopback"),
        ("--masters d,e,f,g,h", 2, "at most 7"),
        ("d --masters m1 m2", 2, "--masters m1,m2"),
        ("d --zones x --first-node-id 3", 2, "have been used"),
        (
            "d --zones x --first-node-id 18446744073709551615",
            2,
            "exceed",
        ),
    ] {
        refused(arguments, status, expected);
    }
    std::fs::remove_file(dir.join("certs/ca.key")).expect("removed");
    refused("d --zones x", 1, "ca.key");
    edit(dir, "a/node.toml", "zone", "zoen");
    refused("d --zones x", 1, "zoen");
    let elsewhere = catena(dir, "add-host d").ended(1);
    assert!(elsewhere.stderr.contains("--dir"), "{elsewhere:?}");
}
