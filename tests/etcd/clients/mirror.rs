//! Moving in from a real etcd with `etcdctl make-mirror`.

use std::path::Path;

use catena_testkit::{http, ports, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::{Etcdctl, add_user_as_in_the_guide, directory, endpoint, isolated, retry_until};
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, finish, signal, tools};

/// Starts an etcd of one member, and returns it with its address for clients.
fn start_etcd(program: &Path, dir: &Path) -> (Daemon, String) {
    let (client, peer) = (ports::free().to_string(), ports::free());
    let mut etcd = isolated(program);
    etcd.current_dir(dir).args([
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls=http://{peer}"),
        format!("--initial-advertise-peer-urls=http://{peer}"),
        format!("--initial-cluster=default=http://{peer}"),
    ]);
    let etcd = Daemon::start(&mut etcd, dir.join("etcd.log"));
    wait_until("etcd serves", || {
        http::get(&client, "/health").status == 200
    });
    (etcd, client)
}

/// Returns all keys with their values.
fn contents(etcdctl: &Etcdctl) -> Vec<(Value, Value)> {
    let all = etcdctl.json("get --from-key \u{1}");
    let rows = all["kvs"].as_array().into_iter().flatten();
    Vec::from_iter(rows.map(|row| (row["key"].clone(), row["value"].clone())))
}

/// Returns the number of keys, by the guide's command.
fn count(etcdctl: &Etcdctl) -> Value {
    let mut command = isolated(&etcdctl.program);
    command.args(&etcdctl.flags).args(["get", "--from-key", ""]);
    command.args(["--limit", "1", "--write-out", "json"]);
    finish(&mut command, b"").ended(0).json()["count"].clone()
}

#[test]
#[ignore = "slow"]
fn make_mirror_copies_a_real_etcd() {
    let (Some(etcd), Some(program)) = (tools::program("etcd", "etcd"), Etcdctl::find()) else {
        return;
    };
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (_etcd, addr) = start_etcd(&etcd, dir.path());
    let old = Etcdctl::new(&program, &addr);
    let puts = String::from_iter((0..120).map(|n| format!("put /registry/{n:03} {n}\n")));
    let txn = format!("\n{puts}\n\n");
    old.run_with_input("txn", txn.as_bytes()).ended(0);
    let binary = Vec::from_iter((0..=u8::MAX).cycle().take(1 << 20));
    old.run_with_input("put large", &binary).ended(0);
    old.run(&format!("put leased 1 --lease {}", old.grant(600)));

    let cluster = Cluster::start_with_masters(&["--secure"]);
    add_user_as_in_the_guide(&cluster);
    let certs = directory(&cluster).join("certs").display().to_string();
    let user = format!("{certs}/user-kubernetes");
    let new = Etcdctl::secure(&program, &cluster)
        .with(format!("--cert={user}.pem"))
        .with(format!("--key={user}.key"));
    let mut mirror = old.start(&format!(
        "make-mirror {} --dest-cacert {certs}/ca.pem --dest-cert {user}.pem --dest-key {user}.key",
        endpoint(&cluster, 1)
    ));
    assert_eq!(count(&old), 122);
    retry_until("both sides have as many keys", || count(&new) == 122);

    old.run("put /registry/000 changed");
    assert_eq!(old.run("del --prefix /registry/01"), "10\n");
    retry_until("later changes are copied", || count(&new) == 112);
    signal(mirror.pid(), Signal::TERM);
    mirror.wait_exit();
    let copied = contents(&new);
    assert_eq!(copied.len(), 112);
    assert!(copied == contents(&old), "the copy differs");
    assert_eq!(new.json("get leased")["kvs"][0]["lease"], Value::Null);
}
