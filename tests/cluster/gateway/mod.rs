//! The example in `examples/gateway`, as a real process beside a real cluster.

mod process;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use catena_client::{Client, Options};
use catena_testkit::{WAIT_TIMEOUT, poll_until, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use self::process::Gateway;
use crate::harness::{self, Cluster, finish, is_alive, signal};

const ONE_NODE: [&str; 2] = ["--nodes", "1"];

fn key_row(key: &str) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, key.as_bytes());
    let hex = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
    format!("gateway/keys/{}", hex.collect::<String>())
}

/// Sets a limit per day, so that no token returns during a test.
fn set_limit(cluster: &Cluster, tenant: &str, requests: u32) {
    let limit = format!(r#"{{"requests":{requests},"per_seconds":86400}}"#);
    cluster.json(&["put", &format!("gateway/limits/{tenant}"), &limit]);
}

/// Adds a tenant with the API key `TENANT-secret`.
fn add_tenant(cluster: &Cluster, tenant: &str, requests: u32) {
    set_limit(cluster, tenant, requests);
    cluster.json(&["put", &key_row(&format!("{tenant}-secret")), tenant]);
}

fn kill_cluster(mut cluster: Cluster) {
    cluster.stop(Signal::KILL);
    let ready = cluster.ready();
    let mut all = ready.nodes.iter().chain(&ready.masters);
    assert!(all.all(|process| poll_until(|| !is_alive(process.pid))));
}

fn mentions(value: &Value, text: &str) -> bool {
    value.to_string().contains(text)
}

#[test]
#[ignore = "slow"]
fn changes_take_effect_and_the_gateway_outlives_the_cluster_and_its_own_restart() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (scratch, dir) = (scratch.path(), scratch.path().join("cluster"));
    // The keys and the limits are in different shards.
    let flags = [
        "--masters",
        "1",
        "--nodes",
        "1",
        "--split-keys",
        "gateway/l",
    ];
    let flags = [&flags[..], &["--dir", dir.to_str().expect("UTF-8")]].concat();
    let cluster = Cluster::start(&flags);
    let endpoints = cluster.endpoints();
    add_tenant(&cluster, "alice", 2);
    add_tenant(&cluster, "bob", 1_000_000);
    add_tenant(&cluster, "carol", 1_000_000);
    let gateway = Gateway::start(scratch, &endpoints);
    gateway.wait_status(|status| status["following"] == true);
    assert_eq!(gateway.get("bob-secret").body, "hello bob: GET /hello\n");
    assert_eq!(gateway.get("wrong").status, 401);
    assert_eq!(gateway.send("GET /", "", "").status, 401);
    assert_eq!(gateway.statuses("alice-secret"), [200, 200, 429]);
    let refused = gateway.get("alice-secret").head;
    let mut retry = refused
        .lines()
        .filter_map(|line| line.strip_prefix("retry-after: "));
    let retry: u64 = retry.next().expect("a header").parse().expect("seconds");
    assert!((40_000..=43_200).contains(&retry), "{refused}");

    // A revoked key and a changed limit take effect. Only the latter refills the bucket.
    cluster.json(&["del", &key_row("bob-secret")]);
    gateway.wait_for("bob-secret", 401);
    assert_eq!(gateway.get("alice-secret").status, 429);
    set_limit(&cluster, "alice", 3);
    gateway.wait_for("alice-secret", 200);
    assert_eq!(gateway.statuses("alice-secret"), [200, 200, 429]);

    // Malformed rows are reported and ignored, and an API key in plaintext is not repeated.
    cluster.json(&["put", "gateway/limits/carol", "lots"]);
    cluster.json(&["put", "gateway/keys/dave-secret", "carol"]);
    let status = gateway.wait_status(|status| status["malformed"][1].is_string());
    assert!(mentions(&status["malformed"], "gateway/limits/carol"));
    assert_eq!(gateway.get("carol-secret").status, 200);
    assert_eq!(gateway.get("dave-secret").status, 401);
    let file = scratch.join("state/config");
    let saved = std::fs::read_to_string(&file).expect("a saved config");
    let visible = format!("{saved}{status}{}", gateway.process.log());
    assert!(!visible.contains("-secret"), "{visible}");
    let mode = file.metadata().expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    kill_cluster(cluster);
    let status =
        gateway.wait_status(|status| status["following"] == false && status["stale_seconds"] != 0);
    assert!(status["catena_error"].is_string(), "{status}");
    assert_eq!(gateway.get("carol-secret").status, 200);

    // The first request after a restart is served.
    drop(gateway);
    let gateway = Gateway::start(scratch, &endpoints);
    assert_eq!(gateway.statuses("alice-secret"), [200, 200, 200, 429]);
    assert_eq!(gateway.get("bob-secret").status, 401);
    let restarted = gateway.wait_status(|_| true);
    assert!(restarted["stale_seconds"].as_u64() >= status["stale_seconds"].as_u64());

    // Gateways without a usable file fail closed. The corrupt file is still valid JSON.
    let others = [
        ("fresh", "no config has been saved"),
        ("flipped", "is corrupt"),
    ];
    let others = others.map(|(name, message)| {
        let scratch = scratch.join(name);
        std::fs::create_dir_all(scratch.join("state")).expect("a directory");
        if name == "flipped" {
            harness::write(&scratch, "state/config", &saved.replace("86400", "86300"));
        }
        let other = Gateway::start(&scratch, &endpoints);
        for refused in [
            other.get("alice-secret"),
            other.send("GET /_gateway/status", "", ""),
        ] {
            assert_eq!(refused.status, 503);
            assert!(refused.body.contains(message), "{refused:?}");
        }
        other
    });
    let second = finish(
        &mut process::command(scratch, &["--endpoints", &endpoints]),
        b"",
    );
    assert!(second.ended(1).stderr.contains("another gateway"));

    // All catch up, including with a change that is made before they reconnect.
    signal(gateway.process.pid(), Signal::STOP);
    let cluster = Cluster::start(&flags);
    add_tenant(&cluster, "erin", 5);
    signal(gateway.process.pid(), Signal::CONT);
    for gateway in others.iter().chain([&gateway]) {
        gateway.wait_for("erin-secret", 200);
        gateway.wait_status(|status| status["following"] == true && status["stale_seconds"] == 0);
    }
    // Only the gateway that knew carol's limit before the typo has one.
    assert_eq!(gateway.get("carol-secret").status, 200);
    assert_eq!(others[0].get("carol-secret").status, 403);
}

#[test]
#[ignore = "slow"]
fn the_gateway_resumes_its_watch_and_reads_everything_after_a_compaction_or_a_replacement() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let scratch = tempfile::tempdir().expect("a directory");
    let scratch = scratch.path();
    let settings = harness::write(scratch, "settings.toml", "log_retained_bytes = 67108864\n");
    let mut cluster = Cluster::start(&["--nodes", "1", "--settings", &settings]);
    let mut replacement = Cluster::start(&ONE_NODE);
    replacement.kill(1);
    for tenant in ["alice", "bob", "carol"] {
        add_tenant(&cluster, tenant, 1_000_000);
    }
    let endpoints = format!("{},{}", cluster.endpoints(), replacement.endpoints());
    let gateway = Gateway::start(scratch, &endpoints);
    gateway.wait_for("alice-secret", 200);
    // Runs `change` while the gateway is disconnected.
    let unseen = |cluster: &mut Cluster, change: &dyn Fn(&Cluster)| {
        cluster.kill(1);
        gateway.wait_status(|status| status["following"] == false);
        signal(gateway.process.pid(), Signal::STOP);
        cluster.restart(1);
        cluster.wait_healthy();
        change(cluster);
        signal(gateway.process.pid(), Signal::CONT);
    };

    unseen(&mut cluster, &|cluster| {
        cluster.json(&["del", &key_row("alice-secret")]);
    });
    gateway.wait_for("alice-secret", 401);
    assert_eq!(gateway.wait_status(|_| true)["full_reads"], 1);

    unseen(&mut cluster, &|cluster| {
        let version = cluster.json(&["put", "marker", "1"])["version"].to_string();
        cluster.json(&["del", &key_row("bob-secret")]);
        cluster.json(&["put", "marker", "2"]);
        let watch = ["watch", "marker", "--limit=1", "--from-seq", &version];
        let large = vec![b'x'; catena_proto::limits::VALUE_BYTES_MAX];
        wait_until("the log is trimmed", || {
            finish(&mut cluster.command(&["put", "large", "-"]), &large).ended(0);
            cluster.run(&watch).stderr.contains("no longer retained")
        });
    });
    gateway.wait_for("bob-secret", 401);
    assert_eq!(gateway.wait_status(|_| true)["full_reads"], 2);

    // Another cluster takes over only once it has a key.
    drop(cluster);
    replacement.restart(1);
    gateway.wait_status(|status| mentions(&status["catena_error"], "has no API keys"));
    assert_eq!(gateway.get("carol-secret").status, 200);
    add_tenant(&replacement, "dave", 5);
    gateway.wait_for("dave-secret", 200);
    assert_eq!(gateway.get("carol-secret").status, 401);
}

#[test]
fn no_key_that_is_added_while_the_gateway_starts_is_missed() {
    const WRITERS: usize = 4;
    let scratch = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::start(&ONE_NODE);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = Client::connect(cluster.ready().endpoints.clone(), Options::default());
    let client = runtime.block_on(client).expect("a client");
    let (written, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let write = || {
        let began = std::time::Instant::now();
        while !stop.load(Ordering::Relaxed) && began.elapsed() < WAIT_TIMEOUT {
            let key = key_row(&written.fetch_add(1, Ordering::Relaxed).to_string());
            runtime.block_on(client.put(key, "alice")).expect("written");
        }
    };
    let gateway = std::thread::scope(|scope| {
        for _ in 0..WRITERS {
            scope.spawn(write);
        }
        wait_until("writes are flowing", || {
            written.load(Ordering::Relaxed) > 200
        });
        let gateway = Gateway::start(scratch.path(), &cluster.endpoints());
        gateway.wait_status(|status| status["following"] == true);
        stop.store(true, Ordering::Relaxed);
        gateway
    });
    // The limit follows all keys in the shard's log.
    set_limit(&cluster, "alice", 1);
    let status = gateway.wait_status(|status| status["limits"] == 1);
    assert_eq!(status["keys"], written.into_inner());
}

#[test]
fn the_upstream_gets_the_request_with_the_tenant_and_without_the_key() {
    let scratch = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::start(&ONE_NODE);
    add_tenant(&cluster, "alice", 100);
    let upstream = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", upstream.local_addr().expect("an address"));
    let flags = ["--endpoints", &cluster.endpoints(), "--upstream", &url];
    let gateway = Gateway::spawn(
        scratch.path(),
        &mut process::command(scratch.path(), &flags),
    );
    gateway.wait_status(|status| status["following"] == true);
    let received = std::thread::spawn(move || {
        let mut stream = BufReader::new(upstream.accept().expect("a connection").0);
        let (mut head, mut body) = (String::new(), [0; 4]);
        while stream.read_line(&mut head).expect("a line") > 2 {}
        stream.read_exact(&mut body).expect("a body");
        let response = b"HTTP/1.1 302 Found\r\nlocation: /next\r\ncontent-length: 4\r\n\r\npong";
        stream.get_mut().write_all(response).expect("sent");
        // A second connection is closed without a response.
        std::thread::spawn(move || drop(upstream.accept()));
        (head, body)
    });
    let key = "x-api-key: alice-secret\r\n";
    let headers = format!("{key}x-tenant: bob\r\nconnection: x-hop\r\nx-hop: 1\r\nx-kept: 1\r\n");
    let response = gateway.send("POST /a%20b?c=d", &headers, "ping");
    assert_eq!((response.status, &*response.body), (302, "pong"));
    assert!(response.head.contains("location: /next"), "{response:?}");
    let (head, body) = received.join().expect("a request");
    assert!(
        head.starts_with("POST /a%20b?c=d ") && &body == b"ping",
        "{head}"
    );
    for (text, is_sent) in [
        ("x-tenant: alice", true),
        ("x-kept", true),
        ("x-tenant: bob", false),
        ("x-hop", false),
        ("secret", false),
    ] {
        assert_eq!(head.contains(text), is_sent, "{text}: {head}");
    }
    let large = "x".repeat((1 << 20) + 1);
    assert_eq!(gateway.send("POST /", key, &large).status, 413);
    assert_eq!(gateway.get("alice-secret").status, 502);
}

#[test]
fn one_command_starts_a_cluster_and_prints_commands_that_work() {
    let scratch = tempfile::tempdir().expect("a directory");
    let scratch = scratch.path();
    let missing = finish(process::command(scratch, &[]).env("PATH", scratch), b"");
    assert!(missing.ended(1).stderr.contains("install catena"));

    let bin = Path::new(env!("CARGO_BIN_EXE_catena")).parent();
    let mut command = process::command(scratch, &[]);
    let gateway = Gateway::spawn(scratch, command.env("PATH", bin.expect("a directory")));
    gateway.wait_status(|status| status["following"] == true);
    let printed = gateway.process.log();
    let lines = |word| {
        let lines = printed.lines().filter(|line| line.starts_with("  "));
        let found: Vec<_> = lines.filter(|line| line.contains(word)).collect();
        assert!(!found.is_empty(), "no {word}: {printed}");
        found.join("\n")
    };
    let run = |word| {
        let script = format!("{}\n{}", lines("export "), lines(word));
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().args(["-ec", &script]);
        finish(shell.env("CATENA_PROFILES_FILE", "/dev/null"), b"").ended(0);
    };
    let curl = format!("'X-Api-Key: demo-key' http://{}/hello", gateway.addr);
    assert!(lines("curl ").contains(&curl), "{printed}");
    run(" put ");
    gateway.wait_for("demo-key", 200);
    run(" del ");
    gateway.wait_for("demo-key", 401);

    let dev = lines("  kill ").trim_start_matches("  kill ").parse();
    let dev = dev.expect("a pid");
    drop(gateway);
    wait_until("the cluster exits with the gateway", || !is_alive(dev));
}
