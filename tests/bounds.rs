//! What a cluster bears: a stall under load, thousands of idle connections, clients that take every place.
//!
//! The slices that run here depend on no machine's speed. With variables the same tests measure, and
//! `docs/OPERATIONS.md` has the figures:
//!
//! ```sh
//! CATENA_TEST_STALL=30 CATENA_TEST_LOAD=90 cargo test --workspace --test bounds stall -- --nocapture
//! CATENA_TEST_COPIED_ROWS=1500000 cargo test --workspace --test bounds copied -- --nocapture
//! CATENA_TEST_CONNECTIONS=5000 cargo test --workspace --test bounds idle -- --nocapture
//! ```

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "runtime: these tests drive processes, open sockets and read the clock"
)]

mod harness;

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{Client, Options};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::wire;
use catena_proto::wire::kv_client::KvClient;
use catena_proto::wire::kv_stream_client::KvStreamClient;
use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use harness::nodes::memory_kib;
use harness::{Cluster, PATIENCE, signal, wait_until};
use rustix::process::{Resource, Signal, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

/// A figure from outside, for those who measure.
fn wanted(name: &str, usual: u64) -> u64 {
    let given = std::env::var(name).ok();
    given.map_or(usual, |text| text.parse().expect("a number"))
}

async fn client(cluster: &Cluster, timeout: Duration) -> Client {
    let options = Options {
        timeout,
        ..Options::default()
    };
    Client::connect(cluster.ready().endpoints.clone(), options)
        .await
        .expect("the cluster is there")
}

// --- A stall ---------------------------------------------------------------

/// Throughput is looked at in spans of this length.
const SPAN: Duration = Duration::from_secs(1);
/// Answers are counted in slots of this length.
const SLOT: Duration = Duration::from_millis(100);
/// What the load gives an operation: less than a stall lasts.
const OPERATION_WITHIN: Duration = Duration::from_secs(1);
/// Back to what was served before, within this time: what DESIGN asks for after 30 s at 90 % load.
const BACK_WITHIN: Duration = Duration::from_secs(5);

/// Answered writes by time.
#[derive(Debug)]
struct Served {
    began: Instant,
    slots: Vec<AtomicU64>,
}

impl Served {
    fn new() -> Self {
        Self {
            began: Instant::now(),
            slots: (0..10_000).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    fn slot(&self, at: Instant) -> usize {
        let slot = (at - self.began).as_millis() / SLOT.as_millis();
        usize::try_from(slot).expect("a short test")
    }

    fn count(&self) {
        self.slots[self.slot(Instant::now())].fetch_add(1, Ordering::Relaxed);
    }

    /// Answers in the span that ended last before `until`.
    fn before(&self, until: Instant) -> u64 {
        let from = until
            .checked_sub(SPAN)
            .map_or(self.began, |from| from.max(self.began));
        self.between(from, until)
    }

    /// Answers in a time, to a slot.
    fn between(&self, from: Instant, until: Instant) -> u64 {
        let slots = self.slots[self.slot(from)..self.slot(until)].iter();
        slots.map(|slot| slot.load(Ordering::Relaxed)).sum()
    }
}

/// 64 clients write this value until it is over, each waiting for its answer.
async fn closed_loop(client: Client, value: Bytes, served: Arc<Served>, over: Arc<AtomicBool>) {
    let workers = (0..64_u64).map(|worker| {
        let (client, value) = (client.clone(), value.clone());
        let (served, over) = (Arc::clone(&served), Arc::clone(&over));
        async move {
            while !over.load(Ordering::Relaxed) {
                let written = client.put(format!("load/{worker}"), value.clone()).await;
                if written.is_ok() {
                    served.count();
                }
            }
        }
    });
    futures::future::join_all(workers).await;
}

/// Writes a second that they get done.
async fn capacity(client: &Client) -> u64 {
    let (served, over) = (Arc::new(Served::new()), Arc::new(AtomicBool::new(false)));
    let value = Bytes::from_static(b"x");
    let loading = closed_loop(
        client.clone(),
        value,
        Arc::clone(&served),
        Arc::clone(&over),
    );
    let looking = async {
        tokio::time::sleep(2 * SPAN).await;
        over.store(true, Ordering::Relaxed);
        served.before(Instant::now())
    };
    futures::future::join(loading, looking).await.1
}

/// Begins `rate` writes a second, whatever became of the earlier ones, until `over`.
async fn open_loop(client: Client, rate: u64, served: Arc<Served>, over: Arc<AtomicBool>) {
    let began = Instant::now();
    let mut begun = 0;
    while !over.load(Ordering::Relaxed) {
        let due = u64::try_from(began.elapsed().as_micros()).expect("short") * rate / 1_000_000;
        for number in begun..due {
            let (client, served) = (client.clone(), Arc::clone(&served));
            tokio::spawn(async move {
                let key = format!("load/{}", number % 10_000);
                if client.put(key, "x").await.is_ok() {
                    served.count();
                }
            });
        }
        begun = due;
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[test]
fn after_a_stall_under_load_as_much_is_served_as_before() {
    let stall = Duration::from_secs(wanted("CATENA_TEST_STALL", 3));
    let load = wanted("CATENA_TEST_LOAD", 30);
    let cluster = Cluster::start(&[]);
    let runtime = Runtime::new().expect("a runtime");
    let client = runtime.block_on(client(&cluster, OPERATION_WITHIN));
    let capacity = runtime.block_on(capacity(&client));
    let (served, over) = (Arc::new(Served::new()), Arc::new(AtomicBool::new(false)));
    let rate = (capacity * load / 100).max(1);
    let loading = runtime.spawn(open_loop(
        client,
        rate,
        Arc::clone(&served),
        Arc::clone(&over),
    ));
    std::thread::sleep(3 * SPAN);
    let before = served.before(Instant::now());
    assert!(before > 0, "nothing is served at all");

    let nodes = cluster.node_ids();
    let all = |with| nodes.iter().for_each(|id| signal(cluster.pid(*id), with));
    all(Signal::STOP);
    std::thread::sleep(stall);
    assert_eq!(served.before(Instant::now()), 0, "it does not stand still");
    all(Signal::CONT);
    let resumed = Instant::now();
    wait_until("as much is served as before", || {
        served.before(Instant::now()) * 10 >= before * 9
    });
    let back = resumed.elapsed();
    over.store(true, Ordering::Relaxed);
    runtime.block_on(loading).expect("the load ends");
    println!(
        "{capacity} writes/s at most; {rate} wanted and {before} served in the second before a stall of {stall:?}; \
         back to 90 % after {back:?}"
    );
    if std::env::var_os("CATENA_TEST_STALL").is_some() {
        assert!(back <= BACK_WITHIN, "{back:?}");
    }
}

#[test]
fn what_waited_in_a_stopped_node_for_longer_than_its_time_is_not_done() {
    const ASKED: usize = 50;
    let cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let runtime = Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = client(&cluster, Duration::from_millis(300)).await;
        let first = client.increment("n", 1).await.expect("it is counted");
        let node = cluster.pid(1);
        signal(node, Signal::STOP);
        // Each is sent at once, and given up long before the node goes on; the connection lives for longer.
        let asked = (0..ASKED).map(|_| client.increment("n", 1));
        let answers = futures::future::join_all(asked).await;
        assert!(answers.iter().all(Result::is_err), "{answers:?}");
        tokio::time::sleep(Duration::from_millis(700)).await;
        signal(node, Signal::CONT);
        let patient = self::client(&cluster, PATIENCE).await;
        // It comes after them, on whatever connection: the node has read them by then.
        wait_until("the node says that they were too late", || {
            let page = cluster.page(1, "/metrics");
            let line = page.lines().find(|line| line.contains("DEADLINE"));
            let count = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
            count >= Some(ASKED)
        });
        let second = patient.increment("n", 1).await.expect("it is counted");
        assert_eq!(second.value, first.value + 1);
    });
}

// --- Copies -----------------------------------------------------------------

/// What clients that write keep of their throughput while a state is copied beside them, in hundredths
/// (`docs/OPERATIONS.md`).
const KEPT_BESIDE_COPIES: f64 = 67.0;

/// Bytes of states that a node has copied since its start.
fn copied(cluster: &Cluster, id: u64) -> u64 {
    let status = cluster.node_status(id).expect("it answers");
    status.replicas.iter().map(|r| r.copied_state_bytes).sum()
}

#[test]
fn a_state_is_copied_beside_clients_that_never_pause_and_costs_them_little() {
    let measured = std::env::var_os("CATENA_TEST_COPIED_ROWS").is_some();
    let rows = wanted("CATENA_TEST_COPIED_ROWS", 24_000).to_string();
    let (value, moves, looked_at) = if measured {
        (100, 3, 10 * SPAN)
    } else {
        (4096, 1, SPAN)
    };
    let scratch = tempfile::tempdir().expect("a folder");
    let settings = harness::write(
        scratch.path(),
        "settings.toml",
        "log_retained_bytes = 67108864\n",
    );
    let nodes = (3 + moves).to_string();
    let cluster = Cluster::start_with_masters(&["--nodes", &nodes, "--settings", &settings]);
    let fill = format!("bench --workload get --seconds 1 --keys {rows} --value-size {value}");
    let fill: Vec<&str> = fill.split(' ').collect();
    cluster.json(&fill);

    let runtime = Runtime::new().expect("a runtime");
    let client = runtime.block_on(client(&cluster, PATIENCE));
    let (served, over) = (Arc::new(Served::new()), Arc::new(AtomicBool::new(false)));
    // With long values the log leaves what the new member needs next behind, unless it is kept for it.
    let written = Bytes::from(vec![b'x'; value]);
    let loading = runtime.spawn(closed_loop(
        client,
        written,
        Arc::clone(&served),
        Arc::clone(&over),
    ));
    let rate = |from: Instant| {
        let until = Instant::now();
        served.between(from, until) as f64 / (until - from).as_secs_f64()
    };
    let alone = || {
        let from = Instant::now();
        std::thread::sleep(looked_at);
        rate(from)
    };
    std::thread::sleep(SPAN);
    let (mut before, mut kept) = (alone(), Vec::new());
    let members = |cluster: &Cluster| -> Vec<u64> {
        let status = cluster.status().expect("it answers");
        let members = status["chains"][0]["members"].as_array();
        let members = members.expect("a chain").iter();
        members.filter_map(|m| m["node"].as_u64()).collect()
    };
    // A node that was a member before would find all that it missed in the log.
    let mut fresh = cluster.node_ids();
    fresh.retain(|id| !members(&cluster).contains(id));
    for to in fresh {
        let from = *members(&cluster).last().expect("a tail");
        let began = Instant::now();
        cluster.json(&["chain", "move", "1", &from.to_string(), &to.to_string()]);
        let (beside, took) = (rate(began), began.elapsed());
        let copied = copied(&cluster, to);
        assert!(copied > 0, "nothing of the state was copied");
        std::thread::sleep(SPAN);
        let after = alone();
        let part = 200.0 * beside / (before + after);
        println!(
            "{part:.0} %: {before:.0} writes/s before, {beside:.0} beside {} MiB of state in {took:.0?}, {after:.0} after",
            copied >> 20
        );
        kept.push(part);
        before = after;
    }
    over.store(true, Ordering::Relaxed);
    runtime.block_on(loading).expect("the load ends");
    if measured {
        let held = kept.iter().all(|part| *part >= KEPT_BESIDE_COPIES);
        assert!(held, "{kept:?} % of the writes");
    }
}

// --- Connections -----------------------------------------------------------

/// A connection as the SDK has it, with an open pipe and nothing to say.
#[derive(Debug)]
struct Idle {
    _channel: Channel,
    _answers: Streaming<wire::PipeResponse>,
}

async fn idle(addr: &str) -> Result<Idle, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
    let connected = endpoint.connect().await;
    let channel = connected.map_err(|why| Status::unavailable(why.to_string()))?;
    let first = wire::PipeRequest::default();
    let frames = stream::iter([first]).chain(stream::pending());
    let answers = KvStreamClient::new(channel.clone()).pipe(frames).await?;
    Ok(Idle {
        _channel: channel,
        _answers: answers.into_inner(),
    })
}

/// Opens connections until there are `count`, some at a time.
async fn many_idle(addr: &str, count: usize) -> Vec<Idle> {
    let mut opening = FuturesUnordered::new();
    let mut held = Vec::with_capacity(count);
    for _ in 0..count {
        if opening.len() >= 50 {
            held.extend(opening.next().await);
        }
        opening.push(async { idle(addr).await.expect("there is room") });
    }
    held.extend(opening.collect::<Vec<_>>().await);
    held
}

/// Hundredths of a second of CPU that a process has used.
fn ticks(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it runs");
    let fields = stat.rsplit(')').next().expect("behind the name");
    let fields = fields.split_whitespace().skip(11).take(2);
    fields
        .map(|field| field.parse::<u64>().expect("a number"))
        .sum()
}

#[test]
fn idle_connections_cost_little_memory_and_hardly_any_time() {
    /// KiB a connection; `limits::CONNECTIONS_PER_NODE_MAX` and `docs/OPERATIONS.md` count with less.
    const EACH_MAX: u64 = 100;
    let count = wanted("CATENA_TEST_CONNECTIONS", 300);
    let looked_at = Duration::from_secs(if count > 1000 { 30 } else { 1 });
    // Each has an end in this process too.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("up to the maximum is allowed");
    let cluster = Cluster::start(&[]);
    let node = cluster.pid(1);
    let runtime = Runtime::new().expect("a runtime");
    let use_of_cpu = || {
        let (before, began) = (ticks(node), Instant::now());
        std::thread::sleep(looked_at);
        (ticks(node) - before) as f64 / began.elapsed().as_secs_f64()
    };
    let (alone, before) = (use_of_cpu(), memory_kib(node, "VmRSS"));
    let addr = cluster.node(1).addr.clone();
    let held = runtime.block_on(many_idle(&addr, usize::try_from(count).expect("small")));
    let (kept, after) = (use_of_cpu(), memory_kib(node, "VmRSS"));
    let each = after.saturating_sub(before) / count;
    println!(
        "{count} idle connections: {} MiB, {each} KiB each; {kept:.1} % of a core, {alone:.1} % without them",
        after.saturating_sub(before) / 1024,
    );
    assert!(each <= EACH_MAX, "{each} KiB");
    cluster.wait_healthy();
    cluster.json(&["put", "k", "v"]);
    drop(held);
}

/// A node of the cluster that was started again, with few files to open.
struct Poor(Child);

impl Drop for Poor {
    fn drop(&mut self) {
        // It may have ended, which the test has seen by then.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn restart_with_files(cluster: &Cluster, node: u64, files: u32) -> Poor {
    let command = cluster.restart_command(node);
    let child = Command::new("sh")
        .args(["-c", &format!("ulimit -n {files} && exec \"$0\" \"$@\"")])
        .arg(command.get_program())
        .args(command.get_args())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    Poor(child.expect("a shell"))
}

#[test]
fn clients_that_take_every_place_are_refused_with_a_hint_and_keep_no_fellow_out() {
    const FILES: u32 = 256;
    let mut cluster = Cluster::start(&[]);
    let addr = cluster.node(2).addr.clone();
    cluster.kill(2);
    let _poor = restart_with_files(&cluster, 2, FILES);
    cluster.wait_healthy();

    let runtime = Runtime::new().expect("a runtime");
    let mut held = Vec::new();
    let mut fill = || {
        runtime.block_on(async {
            loop {
                match idle(&addr).await {
                    Ok(idle) => held.push(idle),
                    Err(why) => return (held.len(), why),
                }
            }
        })
    };
    let (taken, why) = fill();
    assert!(taken > 50 && taken < 256, "{taken}");
    let told = |why: &Status| {
        let refusal = Refusal::from_status(why);
        assert_eq!(
            (why.code(), refusal.reason),
            (Code::ResourceExhausted, Reason::Overloaded)
        );
        assert!(refusal.retry_after.is_some(), "{refusal:?}");
    };
    told(&why);
    // A unary call hears the same.
    let asked = runtime.block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
        let channel = endpoint.connect().await.expect("it is let into the porch");
        let get = wire::GetRequest {
            key: Bytes::from_static(b"k"),
            ..wire::GetRequest::default()
        };
        KvClient::new(channel).get(get).await
    });
    told(&asked.expect_err("there is no room"));

    // Its neighbour has to find a way in that it had not before.
    cluster.kill(1);
    fill();
    cluster.restart(1);
    cluster.wait_healthy();
    cluster.json(&["put", "k", "v"]);
}
