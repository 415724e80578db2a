//! Handwritten input files through the real binary: pipes, partial changes, paths and limits.

use std::fs;
use std::path::Path;
use std::process::Command;

use catena_client::{Client, Options, ScanRange};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::harness::{self, Cluster, Finished};

fn feed(cluster: &Cluster, args: &[&str], stdin: &[u8]) -> Finished {
    harness::finish(&mut cluster.command(args), stdin)
}

/// Returns the keys and values that `scan` finds with these flags.
fn pairs(cluster: &Cluster, flags: &[&str]) -> serde_json::Value {
    let scan = cluster.run(&[&["scan", "--output", "json"], flags].concat());
    let rows = scan.ended(0).lines();
    rows.iter()
        .map(|row| json!([row["key"], row["value"]]))
        .collect()
}

fn message(finished: &Finished) -> String {
    finished.error().to_string()
}

#[test]
#[ignore = "slow"]
fn rows_pass_through_pipes_and_a_partial_change_has_status_6() {
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--split-keys", "m"]);
    let csv = b"key;value\r\na;old\r\nz;\"x;y\"\r\na;1\r\n";
    let expected = json!([["a", "1"], ["z", "x;y"]]);
    feed(&cluster, &["import", "-"], csv).ended(0);
    assert_eq!(pairs(&cluster, &[]), expected);

    let export = cluster.run(&["export", "-"]).ended(0).stdout;
    let scan = cluster.run(&["scan", "--output", "json"]).ended(0).stdout;
    for input in [&export, &scan] {
        cluster.run(&["del", "--all"]).ended(0);
        feed(&cluster, &["import"], &input[..input.len() - 3]).ended(1);
        assert_eq!(pairs(&cluster, &[]), json!([]));
        feed(&cluster, &["import"], input).ended(0);
        assert_eq!(pairs(&cluster, &[]), expected);
    }

    let runtime = Runtime::new().expect("a runtime");
    let options = Options {
        timeout: std::time::Duration::from_secs(1),
        ..Options::default()
    };
    let client = runtime.block_on(Client::connect(cluster.endpoints().split(','), options));
    let client = client.expect("connected");
    cluster.kill(2);
    let quick = ["--timeout", "1s", "--output", "json"];
    let delete = [&["del", "--from", "a"], &quick[..]].concat();
    let partial = cluster.run(&delete).ended(6);
    assert!(message(&partial).contains("1 key was deleted"));
    // With nothing left to change on the live shard, "definitely not done" is true again.
    cluster.run(&delete).ended(5);
    let partial = feed(&cluster, &[&["import"], &quick[..]].concat(), csv).ended(6);
    assert!(message(&partial).contains("1 key was written"));
    assert_eq!(pairs(&cluster, &["--to", "m"]), json!([["a", "1"]]));
    let error = runtime.block_on(client.delete_range(ScanRange::prefix("")));
    assert!(error.expect_err("a shard is down").is_unknown());
}

#[test]
fn endless_input_is_refused_under_a_memory_cap() {
    for (start, args, status) in [
        (r#"{"key":""#, "import -", 1),
        (r"key,value\na,", "import -", 1),
        (r#"{"op":""#, "batch", 2),
        (r#"{"type":""#, "jepsen check --model catena -", 2),
        ("dir = ", "serve node --config /dev/stdin", 2),
        ("nodes ", "jepsen sim --script /dev/stdin", 2),
        ("{", "backup verify /dev/stdin", 1),
    ] {
        let script = format!(
            r#"ulimit -v 900000; {{ printf '{start}'; cat /dev/zero; }} | "$0" {args} --output json"#
        );
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &script])
            .arg(harness::catena().get_program());
        let refused = harness::finish(&mut shell, b"").ended(status);
        assert!(message(&refused).contains("the limit is"), "{args}");
    }
}

#[test]
fn a_history_passes_only_if_its_events_were_checked() {
    let check = |history: &str| {
        let mut command = harness::catena();
        command.args(["jepsen", "check", "--model", "register", "-"]);
        harness::finish(&mut command, history.as_bytes())
    };
    let stale = [
        "0 :invoke :write 1",
        "0 :ok :write 1",
        "1 :invoke :read nil",
        "1 :ok :read nil",
    ];
    for end in ["\n", "\r\n", "\r"] {
        check(&format!("\u{feff}{}", stale.join(end))).ended(1);
    }
    check(&stale.join("\n").replace("1 :ok", "1 :Ok")).ended(2);
    for empty in [
        "",
        "\n\n",
        "{\"type\":\"note\"}",
        "[]",
        "INFO jepsen.core - Run starts",
    ] {
        check(empty).ended(2);
    }
}

/// Starts a node whose `dir` is `~/db`. Its port is taken, so it exits after opening the directory.
fn start_node_in(working: &Path, home: &Path) {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let config = format!(
        "cluster_id = '{}'\nnode_id = 1\ndir = '~/db'\nengine = 'memory'\nlog = 'warn'\n\
         listen = '127.0.0.1:0'\nhttp = '{}'",
        "1".repeat(32),
        taken.local_addr().expect("bound")
    );
    let config = harness::write(working, "node.toml", &config);
    let mut command = harness::catena();
    command.current_dir(working).env("HOME", home);
    harness::finish(command.args(["serve", "node", "--config", &config]), b"");
}

#[test]
#[ignore = "slow"]
fn a_tilde_is_the_home_directory_unless_data_lies_under_a_literal_one() {
    let new_directory = || tempfile::tempdir().expect("a directory");
    let (working, home, other_home) = (new_directory(), new_directory(), new_directory());
    start_node_in(working.path(), home.path());
    assert!(home.path().join("db").is_dir() && !working.path().join("~").exists());

    fs::rename(home.path(), working.path().join("~")).expect("moved");
    start_node_in(working.path(), other_home.path());
    assert!(!other_home.path().join("db").exists());
}
