//! Watches through the SDK, the CLI and the plain gRPC API. Every change is delivered once and in
//! order across kills and a move, and a watch that cannot continue ends with an explicit error.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use catena_client::{Client, KeyChange, Options, Watch, WatchEvent, WatchRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::{limits, wire};
use catena_testkit::{WAIT_TIMEOUT, wait_until};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::transport::Endpoint;

use crate::harness::{self, Cluster, Finished};

/// Acknowledged or observed changes by `seq`: the key, and its value unless it was deleted.
type Changes = BTreeMap<u64, (String, Option<String>)>;

/// The key of the final write, which marks the end of the changes.
const LAST: &str = "w/last";
const WRITERS: u64 = 4;
/// Lines to read before killing `catena watch`; more than fit in one message.
const LINES: usize = 3000;
/// Acknowledged writes to wait for between two faults.
const PROGRESS_WRITES: u64 = 200;

fn options() -> Options {
    Options {
        // With a long timeout, the session retries each write across failovers, so no outcome is
        // unknown.
        timeout: WAIT_TIMEOUT,
        ..Options::default()
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Puts and deletes keys until `stop` is set. Returns the acknowledged changes.
async fn write(
    client: Client,
    writer: u64,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
) -> Changes {
    let mut acknowledged = Changes::new();
    for n in 0_u64.. {
        if stop.load(Ordering::SeqCst) {
            break;
        }
        let key = format!("w/{writer}/{}", n % 7);
        let (seq, value) = if n % 5 == 4 {
            let deleted = client
                .delete(key.clone())
                .await
                .expect("the delete succeeds");
            if !deleted.existed {
                continue;
            }
            (deleted.version, None)
        } else {
            let value = n.to_string();
            let written = client
                .put(key.clone(), value.clone())
                .await
                .expect("the write succeeds");
            (written.version, Some(value))
        };
        acknowledged.insert(seq.get(), (key, value));
        done.fetch_add(1, Ordering::SeqCst);
    }
    acknowledged
}

/// Collects the changes of a watch up to the final write, and asserts that they are in order.
async fn follow(mut watch: Watch) -> Changes {
    let mut seen = Changes::new();
    loop {
        for WatchEvent { seq, key, now, .. } in watch.next().await.expect("the watch continues") {
            let value = match now {
                KeyChange::Put(value) => Some(text(&value)),
                KeyChange::Longer { .. } => panic!("short values are never sent as deltas"),
                KeyChange::Deleted | KeyChange::Expired => None,
            };
            record(&mut seen, seq.get(), text(&key), value);
            if key == LAST {
                return seen;
            }
        }
    }
}

#[track_caller]
fn record(seen: &mut Changes, seq: u64, key: String, value: Option<String>) {
    let last = seen.last_key_value().map_or(0, |(seq, _)| *seq);
    assert!(seq > last, "{seq} ({key}) came after {last}");
    seen.insert(seq, (key, value));
}

/// A `catena watch` process that is killed on drop.
struct WatchProcess(Child);

impl Drop for WatchProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Collects the output of `catena watch` up to the final write, repeatedly killing it and resuming
/// from its last token.
fn follow_by_command(cluster_endpoints: &str, begun: &AtomicBool) -> Changes {
    let mut seen = Changes::new();
    let mut token: Option<String> = None;
    loop {
        let mut args = vec!["watch", "--prefix", "w/", "--output", "json"];
        if let Some(token) = &token {
            args.extend(["--from", token.as_str()]);
        }
        let mut command = harness::catena();
        command
            .env("CATENA_ENDPOINTS", cluster_endpoints)
            .args(args);
        let command = command.stdout(Stdio::piped()).spawn();
        let mut command = WatchProcess(command.expect("the binary starts"));
        let lines = BufReader::new(command.0.stdout.take().expect("stdout is piped")).lines();
        let mut waiting = Changes::new();
        for line in lines.take(LINES) {
            let line = line.expect("a line");
            let line: Value = serde_json::from_str(&line).expect("a line of JSON");
            if line["type"] == "progress" {
                // Changes printed after the last token are repeated after a kill, so they count
                // only once a token follows them.
                for (seq, (key, value)) in std::mem::take(&mut waiting) {
                    record(&mut seen, seq, key, value);
                }
                token = Some(line["token"].as_str().expect("a token").to_owned());
                begun.store(true, Ordering::SeqCst);
                if seen
                    .last_key_value()
                    .is_some_and(|(_, (key, _))| key == LAST)
                {
                    return seen;
                }
                continue;
            }
            let word = |name: &str| line[name].as_str().map(str::to_owned);
            let seq = line["seq"].as_u64().expect("a seq");
            assert_eq!(line["version"], line["seq"], "{line}");
            record(
                &mut waiting,
                seq,
                word("key").expect("a key"),
                word("value"),
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn every_acknowledged_change_is_delivered_once_and_in_order_across_kills_and_a_move() {
    let mut cluster = Cluster::start(&["--masters", "3", "--nodes", "4"]);
    cluster.wait_healthy();
    let runtime = Runtime::new().expect("a runtime");
    let connect = || {
        let client = Client::connect(cluster.ready().endpoints.clone(), options());
        runtime.block_on(client).expect("a cluster")
    };
    let (stop, done) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicU64::new(0)),
    );
    let begun = Arc::new(AtomicBool::new(false));
    let printed = std::thread::spawn({
        let (endpoints, begun) = (cluster.endpoints(), Arc::clone(&begun));
        move || follow_by_command(&endpoints, &begun)
    });
    let watcher = connect();
    let watch = runtime.block_on(watcher.watch(WatchRange::prefix("w/")));
    let watching = runtime.spawn(follow(watch.expect("the watch starts")));
    wait_until("`catena watch` has started", || {
        begun.load(Ordering::SeqCst)
    });
    let writer = connect();
    let write = |n| write(writer.clone(), n, Arc::clone(&stop), Arc::clone(&done));
    let writers: Vec<_> = (0..WRITERS).map(|n| runtime.spawn(write(n))).collect();
    let wait_progress = |cluster: &Cluster| {
        cluster.wait_healthy();
        let before = done.load(Ordering::SeqCst);
        wait_until("writes make progress", || {
            done.load(Ordering::SeqCst) > before + PROGRESS_WRITES
        });
    };
    wait_progress(&cluster);
    for role in ["head", "middle", "tail"] {
        let id = cluster.with_role(1, role);
        cluster.kill(id);
        cluster.restart(id);
        wait_progress(&cluster);
    }
    let chain = cluster.json(&["chain", "show", "1"]);
    let members = chain["members"].as_array().expect("members").clone();
    let members: Vec<u64> = members.iter().filter_map(|m| m["node"].as_u64()).collect();
    let spare = cluster
        .node_ids()
        .into_iter()
        .find(|id| !members.contains(id));
    let (from, to) = (members[1].to_string(), spare.expect("a spare").to_string());
    cluster.json(&["chain", "move", "1", &from, &to]);
    wait_progress(&cluster);
    stop.store(true, Ordering::SeqCst);
    let mut acknowledged = Changes::new();
    for writer in writers {
        acknowledged.extend(runtime.block_on(writer).expect("the writer completes"));
    }
    let last = runtime
        .block_on(writer.put(LAST, "x"))
        .expect("the last write");
    acknowledged.insert(last.version.get(), (LAST.into(), Some("x".into())));
    let seen = runtime.block_on(watching).expect("the SDK watch completes");
    assert_eq!(seen, acknowledged, "the SDK");
    let printed = printed.join().expect("the CLI watch completes");
    assert_eq!(printed, acknowledged, "the command");
}

#[test]
#[ignore = "slow"]
fn unavailable_positions_are_errors_and_a_slow_reader_gets_a_resume_position() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1", "--replicas", "1"]);
    let first = cluster.json(&["put", "k", "1"])["version"].to_string();
    let later = cluster.json(&["put", "k", "2"])["version"].clone();
    let lines = watch(&cluster, &first).ended(0).lines();
    let wanted = json!({"shard": 1, "seq": later, "type": "put", "key": "k", "value": "2", "version": later});
    assert!(lines.contains(&wanted), "{lines:?}");
    let beyond = watch(&cluster, "1000000").ended(1).error();
    assert_eq!(beyond["code"], "out_of_range", "{beyond}");
    let token_body = "w2_00000000_1.1.0";
    let foreign = format!(
        "{token_body}_{:08x}",
        crc32fast::hash(token_body.as_bytes())
    );
    let foreign = cluster.run(&[
        "watch", "k", "--from", &foreign, "--limit", "1", "--output", "json",
    ]);
    let foreign = foreign.ended(1).error();
    assert_eq!(foreign["code"], "out_of_range", "{foreign}");

    let runtime = Runtime::new().expect("a runtime");
    let (written, seen) = runtime.block_on(read_slowly(&cluster));
    assert_eq!(seen, written);
    // The log is longer than this by now.
    let set = ["settings", "set", "log_retained_bytes=64MiB", "--at-once"];
    cluster.run(&set).ended(0);
    wait_until("the first changes are trimmed", || {
        let ended = watch(&cluster, &first);
        ended.status == 1 && ended.error()["code"] == "compacted"
    });
}

/// Runs `catena watch k` until the first change after `seq`.
fn watch(cluster: &Cluster, seq: &str) -> Finished {
    let args = ["watch", "k", "--limit", "1", "--from-seq", seq];
    cluster.run(&[&args[..], &["--output", "json"]].concat())
}

/// Writes 160 MiB while a gRPC watch is not read, then resumes the watch. Returns the written and
/// the delivered sequence numbers.
async fn read_slowly(cluster: &Cluster) -> (Vec<u64>, Vec<u64>) {
    let addr = cluster.ready().endpoints[0].clone();
    let node = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
    let kv = wire::kv_client::KvClient::new(node.connect().await.expect("a node"));
    let mut kv = kv.max_decoding_message_size(64 << 20);
    let wanted = |after| wire::WatchRequest {
        start_key: "big".into(),
        end_key: Some("bih".into()),
        after,
        ..wire::WatchRequest::default()
    };
    let messages = kv
        .watch(wanted(Vec::new()))
        .await
        .expect("the watch starts");
    let mut messages = messages.into_inner();
    let mark = messages
        .message()
        .await
        .expect("a progress message")
        .expect("a progress message");
    assert!(
        mark.changes.is_empty(),
        "the first message has only a position"
    );
    let client = Client::connect([addr], options()).await.expect("a cluster");
    let mut written = Vec::new();
    for n in 0..40 {
        let put = client.put(format!("big/{n}"), vec![b'x'; 4 << 20]).await;
        written.push(put.expect("the write succeeds").version.get());
    }
    wait_until("the node cancels the watch", || {
        // The listeners' watches remain: the feed of the etcd namespace, and that for restores.
        cluster.gauge(1, "catena_etcd_ready") == 1.0 && cluster.gauge(1, "catena_watches") == 2.0
    });
    let mut seen = Vec::new();
    let refusal = loop {
        match messages.message().await {
            Ok(message) => {
                let message = message.expect("the stream ends with an error status");
                seen.extend(message.changes.iter().map(|change| change.seq));
            }
            Err(status) => break Refusal::from_status(&status),
        }
    };
    assert_eq!(refusal.reason, Reason::TooSlow, "{refusal}");
    let at = refusal.position.expect("a position to resume from");
    let messages = kv
        .watch(wanted(vec![at.into()]))
        .await
        .expect("the watch continues");
    let mut messages = messages.into_inner();
    while seen.last() < written.last() {
        let message = messages.message().await.expect("the watch continues");
        let message = message.expect("the watch continues");
        seen.extend(message.changes.iter().map(|change| change.seq));
    }
    (written, seen)
}

/// Runs `catena watch` with these arguments until it exits. Returns the keys and the last token.
fn run_watch(cluster: &Cluster, args: &[&str]) -> (Vec<Value>, String) {
    let watch = [&["watch", "--output", "json"], args].concat();
    let mut lines = cluster.run(&watch).ended(0).lines();
    let last = lines.pop().expect("a last line");
    lines.retain(|line| line["type"] != "progress");
    let keys = lines.into_iter().map(|line| line["key"].clone());
    let token = last["token"].as_str().expect("the last line has a token");
    (keys.collect(), token.to_owned())
}

#[test]
fn a_limited_watch_ends_with_a_token_and_never_splits_a_batch() {
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "0", "--split-keys", "m"]);
    let first = cluster.json(&["put", "x/0", "1"])["version"].to_string();
    let puts = ["x/1", "x/2", "x/3"].map(|key| json!({"op":"put","key":key,"value":"1"}));
    let lines: String = puts.iter().map(|line| format!("{line}\n")).collect();
    harness::finish(&mut cluster.command(&["batch"]), lines.as_bytes()).ended(0);
    cluster.json(&["put", "x/4", "1"]);

    let (keys, token) = run_watch(
        &cluster,
        &["--prefix", "x/", "--from-seq", &first, "--limit", "1"],
    );
    assert_eq!(keys, ["x/1", "x/2", "x/3"]);
    let (keys, _) = run_watch(
        &cluster,
        &["--prefix", "x/", "--from", &token, "--limit", "1"],
    );
    assert_eq!(keys, ["x/4"]);
    // The token has no position for the other shard.
    let refused = cluster.run(&[
        "watch", "--prefix", "", "--from", &token, "--output", "json",
    ]);
    assert_eq!(refused.ended(1).error()["code"], "invalid");
}

#[test]
fn a_corrupt_record_ends_a_watch_when_no_member_has_an_intact_copy() {
    let cluster = Cluster::start(&["--nodes", "1", "--masters", "0"]);
    cluster.json(&["put", "small", "found in the log"]);
    // Write enough to evict the first record from memory.
    let large = vec![b'x'; limits::VALUE_BYTES_MAX];
    for _ in 0..5 {
        harness::finish(&mut cluster.command(&["put", "large", "-"]), &large).ended(0);
    }
    let log = cluster.node(1).dir.join("log/segment-0000000001");
    let held = std::fs::read(&log).expect("a segment");
    let value = b"found in the log";
    let at = held.windows(value.len()).position(|bytes| bytes == value);
    let file = std::fs::OpenOptions::new().write(true).open(&log);
    file.and_then(|file| file.write_at(b"F", at.expect("the value is in the log") as u64))
        .expect("the byte is overwritten");
    let ended = cluster.run(&["watch", "small", "--from-seq", "0", "--output", "json"]);
    assert_eq!(ended.ended(1).error()["code"], "compacted");
}

#[test]
fn a_running_watch_warns_when_every_node_is_dead_and_continues_afterwards() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--masters", "0"]);
    cluster.json(&["put", "k", "before"]);
    let dir = tempfile::tempdir().expect("a directory");
    let create = |name: String| std::fs::File::create(dir.path().join(name)).expect("a file");
    let _watches = ["table", "json"].map(|format| {
        let mut watch = cluster.command(&["watch", "k", "--from-seq=0", "--timeout=2s"]);
        watch.args(["--output", format]);
        watch.stdout(create(format!("{format}.out")));
        watch.stderr(create(format!("{format}.err")));
        WatchProcess(watch.spawn().expect("the binary starts"))
    });
    let wait_for = |name: &str, text: &str| {
        wait_until(&format!("{name} has {text}"), || {
            let printed = std::fs::read_to_string(dir.path().join(name));
            printed.is_ok_and(|printed| printed.contains(text))
        });
    };
    wait_for("table.out", "before");
    wait_for("json.out", "before");
    cluster.kill(1);
    wait_for("table.err", "warning: watch: cluster unavailable, retrying");
    wait_for("json.err", r#""message":"watch: cluster unavailable"#);
    cluster.restart(1);
    cluster.wait_healthy();
    cluster.json(&["put", "k", "after"]);
    wait_for("table.out", "after");
    wait_for("json.out", "after");
}
