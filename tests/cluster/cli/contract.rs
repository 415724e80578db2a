//! The CLI's contract with scripts: exit statuses, JSON output, errors and help.

use serde_json::json;

use crate::harness::{self, Finished, run};

/// An address without a listener: port 1 is privileged, and no test uses it.
const DEAD_ENDPOINT: &str = "127.0.0.1:1";

fn run_json(args: &[&str]) -> Finished {
    run(&[args, &["--output", "json"]].concat())
}

#[test]
fn usage_errors_exit_with_status_2_a_message_and_help() {
    let cases: &[&[&str]] = &[
        &["frobnicate"],
        &["get"],
        &["get", "k", "--frob"],
        &["get", "k"],
        &["get", "k", "--endpoints", "nonsense"],
        &["get", "k", "--endpoints", DEAD_ENDPOINT, "--timeout", "5"],
        &[
            "get",
            "k",
            "--endpoints",
            DEAD_ENDPOINT,
            "--consistency",
            "strong",
        ],
        &["get", "xyz", "--hex", "--endpoints", DEAD_ENDPOINT],
        &["cas", "k", "v", "--endpoints", DEAD_ENDPOINT],
        &[
            "cas",
            "k",
            "v",
            "--expect-absent",
            "--expect-version",
            "1",
            "--endpoints",
            DEAD_ENDPOINT,
        ],
        &[
            "scan",
            "--prefix",
            "a",
            "--from",
            "b",
            "--endpoints",
            DEAD_ENDPOINT,
        ],
        &["watch", "--endpoints", DEAD_ENDPOINT],
        &["watch", "k", "--prefix", "a", "--endpoints", DEAD_ENDPOINT],
        &[
            "watch",
            "k",
            "--from",
            "w1_1.7",
            "--endpoints",
            DEAD_ENDPOINT,
        ],
        &["bench", "--clients", "0", "--endpoints", DEAD_ENDPOINT],
        &[
            "bench",
            "--value-size",
            "99999999",
            "--endpoints",
            DEAD_ENDPOINT,
        ],
        &[
            "bench",
            "--workload=ycsb-d",
            "--distribution=zipf",
            "--endpoints",
            DEAD_ENDPOINT,
        ],
        &["dev", "--masters", "99"],
        &["chain", "remove-member", "1"],
        &[
            "chain",
            "add-member",
            "1",
            "one",
            "--endpoints",
            DEAD_ENDPOINT,
        ],
        // Confirmation is impossible: there is no terminal and no --yes.
        &["chain", "recover", "1", "1", "--endpoints", DEAD_ENDPOINT],
        &["events", "--limit", "0", "--endpoints", DEAD_ENDPOINT],
        &["scan", "--limit", "0", "--endpoints", DEAD_ENDPOINT],
        &["controller", "pause", "frob", "--endpoints", DEAD_ENDPOINT],
        &["settings", "set", "lease_ms", "--endpoints", DEAD_ENDPOINT],
        &[
            "settings",
            "set",
            "lease_ms=1GiB",
            "--endpoints",
            DEAD_ENDPOINT,
        ],
        &["node", "list"],
        &["dev", "--nodes", "2", "--replicas", "3"],
        &["dev", "--split-keys", "b,a"],
        &["jepsen", "check", "--model", "register", "/nonexistent"],
    ];
    for args in cases {
        let plain = run(args).ended(2);
        assert!(
            plain.stderr.starts_with("error: "),
            "{args:?}: {}",
            plain.stderr
        );
        assert!(plain.stdout.is_empty(), "{args:?}");
        let error = run_json(args).ended(2).error();
        assert_eq!(error["code"], "usage", "{args:?}");
        assert_eq!(error["retryable"], false, "{args:?}");
        let message = error["message"].as_str().expect("a message");
        assert!(
            !message.is_empty() && !message.contains("error:"),
            "{args:?}: {message}"
        );
        assert_ne!(error["help"], "", "{args:?}");
    }
}

#[test]
#[ignore = "slow"]
fn an_unreachable_endpoint_exits_with_status_5_and_is_retryable() {
    let cases: &[&[&str]] = &[
        &["get", "k"],
        &["put", "k", "v"],
        &["incr", "k"],
        &["scan"],
        &["watch", "k"],
        &["status"],
        &["chain", "list"],
        &["chain", "remove-member", "1", "1"],
        &["chain", "recover", "1", "1", "--yes"],
        &["master", "list"],
        &["config", "versions"],
        &["events"],
        &["events", "--follow"],
        &["controller", "pause"],
        &["settings", "get"],
        &["settings", "set", "lease_ms=600"],
        &["settings", "history"],
        &["bench", "--seconds", "1"],
    ];
    for args in cases {
        let args = [
            args,
            &["--endpoints", DEAD_ENDPOINT, "--timeout", "300ms"][..],
        ]
        .concat();
        let error = run_json(&args).ended(5).error();
        assert_eq!(error["retryable"], true, "{args:?}: {error}");
    }
}

#[test]
fn text_errors_have_an_error_line_and_a_help_line() {
    let finished = run(&[
        "put",
        "k",
        "v",
        "--endpoints",
        DEAD_ENDPOINT,
        "--timeout",
        "300ms",
    ])
    .ended(5);
    let lines: Vec<&str> = finished.stderr.lines().collect();
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(
        lines[0].starts_with("error: ") && lines[1].starts_with("help: "),
        "{lines:?}"
    );
}

#[test]
fn help_version_and_completions_need_no_cluster() {
    for args in [
        &["--help"][..],
        &["dev", "--help"],
        &["serve", "node", "--help"],
        &["serve", "master", "--help"],
        &["status", "--help"],
        &["watch", "--help"],
        &["chain", "remove-member", "--help"],
        &["chain", "add-member", "--help"],
        &["chain", "recover", "--help"],
        &["node", "list", "--help"],
        &["node", "show", "--help"],
        &["node", "compact", "--help"],
        &["master", "list", "--help"],
        &["config", "versions", "--help"],
        &["events", "--help"],
        &["controller", "pause", "--help"],
        &["controller", "resume", "--help"],
        &["settings", "get", "--help"],
        &["settings", "set", "--help"],
        &["settings", "history", "--help"],
    ] {
        let finished = run(args).ended(0);
        assert!(finished.text().contains("Example"), "{args:?}");
    }
    let version = run_json(&["version"]).ended(0).json();
    assert_eq!(version["version"], env!("CARGO_PKG_VERSION"));
    let features = version["features"].as_array().expect("a list");
    assert!(features.contains(&json!("testing")), "it has failpoints");
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            run(&["completions", shell])
                .ended(0)
                .text()
                .contains("catena"),
            "{shell}"
        );
    }
}

#[test]
fn a_bad_config_exits_with_status_2_before_creating_the_data_directory() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("node");
    let dir_arg = dir.display().to_string();
    let file = |content| harness::write(scratch.path(), "node.toml", content);
    let id = "00000000000000000000000000000001";

    let unknown = file("node_id = 1\nlease_ms = 5\n");
    let cases: &[(&[&str], &str)] = &[
        (
            &["--config", &unknown, "--cluster-id", id, "--dir", &dir_arg],
            "lease_ms",
        ),
        (&["--cluster-id", id, "--dir", &dir_arg], "node_id"),
        (&["--node-id", "1", "--dir", &dir_arg], "cluster_id"),
        (
            &["--node-id", "1", "--cluster-id", "xyz", "--dir", &dir_arg],
            "--cluster-id",
        ),
        (
            &[
                "--node-id",
                "1",
                "--cluster-id",
                id,
                "--dir",
                &dir_arg,
                "--listen",
                "here",
            ],
            "--listen",
        ),
        (
            &[
                "--node-id",
                "1",
                "--cluster-id",
                id,
                "--dir",
                &dir_arg,
                "--log",
                "x=loud",
            ],
            "--log",
        ),
        (
            &["--config", "/nonexistent/node.toml"],
            "/nonexistent/node.toml",
        ),
    ];
    for (args, named) in cases {
        let args = [&["serve", "node"], *args].concat();
        let finished = run(&args).ended(2);
        assert!(
            finished.stderr.contains(named),
            "{args:?}: {}",
            finished.stderr
        );
    }
    assert!(!dir.exists());
}

#[test]
fn the_exit_status_of_jepsen_check_reflects_the_verdict() {
    let scratch = tempfile::tempdir().expect("a directory");
    let history = |name, read: &str| {
        let log = format!(
            "INFO  jepsen.util - 0\t:invoke\t:write\t1\nINFO  jepsen.util - 0\t:ok\t:write\t1\n\
             INFO  jepsen.util - 1\t:invoke\t:read\tnil\nINFO  jepsen.util - 1\t:ok\t:read\t{read}\n"
        );
        harness::write(scratch.path(), name, &log)
    };
    let good = history("good.log", "1");
    let bad = history("bad.log", "2");
    let check = |file: &str| run_json(&["jepsen", "check", "--model", "register", file]);
    assert_eq!(check(&good).ended(0).json()["verdict"], "linearizable");
    assert_eq!(check(&bad).ended(1).json()["verdict"], "not linearizable");
    let undecided = [
        "jepsen",
        "check",
        "--model",
        "register",
        "--steps-max",
        "0",
        &good,
    ];
    assert_eq!(run_json(&undecided).ended(6).json()["verdict"], "undecided");
}
