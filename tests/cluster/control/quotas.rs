//! The operator's side of quotas: commands, alarms, metrics, and restored masters.

use catena_testkit::{http, wait_until};
use serde_json::{Value, json};

use crate::harness::{Cluster, Finished, finish};

fn run(cluster: &Cluster, line: &str) -> Finished {
    cluster.run(&Vec::from_iter(line.split(' ').chain(["--output", "json"])))
}

fn alarms(cluster: &Cluster) -> String {
    cluster.status().unwrap_or(Value::Null)["alarms"].to_string()
}

#[test]
fn a_quota_warns_then_refuses_and_ends_with_its_removal() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    finish(
        &mut cluster.command(&["put", "logs/a", "-"]),
        &vec![b'x'; 1800 << 10],
    )
    .ended(0);
    let set = cluster.set_quota("logs/ --bytes 2MiB");
    assert_eq!(
        set,
        json!({"prefix": "logs/", "bytes": 2 << 20, "evict": "none"})
    );
    wait_until("the quota warns", || alarms(&cluster).contains("QUOTA_LOW"));
    cluster.set_quota("logs/ --bytes 1MiB");
    wait_until("the quota is full", || {
        alarms(&cluster).contains("QUOTA_FULL")
    });
    assert_eq!(
        run(&cluster, "put logs/b x").ended(5).error()["code"],
        "quota_exceeded"
    );
    wait_until("the list and the metrics show the use", || {
        let metrics = http::get(&cluster.master(1).http, "/metrics").body;
        let listed = run(&cluster, "quota list").ended(0).json();
        let labels = r#"{subject="logs/",measure="bytes"}"#;
        listed["state"] == "full"
            && metrics.contains(&format!("quota_used{labels} {}", listed["used"]))
    });
    for (line, status) in [
        ("quota set logs/", 2),
        ("quota set logs/ --bytes 0", 2),
        ("quota set logs/ --requests-per-second 5", 2),
        ("quota set etcd/ --evict lru", 2),
        ("quota set --user nobody --requests-per-second 5", 1),
        ("quota remove logs", 3),
        ("quota remove logs/", 0),
    ] {
        run(&cluster, line).ended(status);
    }
    wait_until("the prefix takes data", || {
        run(&cluster, "put logs/b x").status == 0
    });
    assert!(!alarms(&cluster).contains("QUOTA"));
}

#[test]
#[ignore = "slow"]
fn restored_masters_adopt_the_quotas_of_the_nodes() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let scratch = tempfile::tempdir().expect("a directory");
    let file = scratch.path().join("backup.json").display().to_string();
    // If this quota came back, it would delete keys.
    cluster.set_quota("old/ --bytes 1MiB --evict lru");
    cluster.json(&["backup", "create", &file]);
    run(&cluster, "quota remove old/").ended(0);
    cluster.set_quota("new/ --bytes 1MiB");
    cluster.kill_master(1);
    cluster.wipe_master(1);
    cluster.restart_master_with(1, &["--restore", &file]);
    cluster.set_quota("thawed/ --bytes 1MiB");
    let listed = run(&cluster, "quota list").ended(0).lines();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|line| &line["name"])),
        ["new/", "thawed/"]
    );
}
