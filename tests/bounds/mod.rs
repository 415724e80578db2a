//! Overload: a pause under load, state transfer under load, thousands of idle connections, and
//! clients that exhaust the connection limit.
//!
//! By default the assertions do not depend on the machine's speed. Environment variables turn the
//! same tests into the measurements of `docs/performance.md`:
//!
//! ```sh
//! CATENA_TEST_PAUSE=30 CATENA_TEST_LOAD=90 \
//!     cargo test --workspace --test main bounds::throughput -- --include-ignored --nocapture
//! CATENA_TEST_COPIED_ROWS=1500000 \
//!     cargo test --workspace --test main bounds::state_is_copied -- --include-ignored --nocapture
//! CATENA_TEST_CONNECTIONS=5000 \
//!     cargo test --workspace --test main bounds::idle -- --include-ignored --nocapture
//! ```

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "runtime: these tests drive processes, open sockets and read the clock"
)]

mod shares;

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
use catena_testkit::{WAIT_TIMEOUT, wait_until};
use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use rustix::process::{Resource, Signal, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use crate::harness::nodes::memory_kib;
use crate::harness::{self, Cluster, signal};

/// Returns the number in the environment variable `name`, or `default`.
fn env_or(name: &str, default: u64) -> u64 {
    let given = std::env::var(name).ok();
    given.map_or(default, |text| text.parse().expect("a number"))
}

async fn client(cluster: &Cluster, timeout: Duration) -> Client {
    let options = Options {
        timeout,
        ..Options::default()
    };
    Client::connect(cluster.ready().endpoints.clone(), options)
        .await
        .expect("the client connects")
}

// --- A pause ---------------------------------------------------------------

/// The window over which throughput is measured.
const WINDOW: Duration = Duration::from_secs(1);
/// The resolution at which acknowledgements are counted.
const SLOT: Duration = Duration::from_millis(100);
/// The timeout of each operation of the load; shorter than a pause.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The target time for throughput to recover after a 30 s pause at 90 % load.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(5);

/// Counts of acknowledged writes, by time slot.
#[derive(Debug)]
struct Throughput {
    began: Instant,
    slots: Vec<AtomicU64>,
}

impl Throughput {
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

    /// Returns the number of writes in the window that ends at `until`.
    fn before(&self, until: Instant) -> u64 {
        let from = until
            .checked_sub(WINDOW)
            .map_or(self.began, |from| from.max(self.began));
        self.between(from, until)
    }

    /// Returns the number of writes in an interval, rounded to slots.
    fn between(&self, from: Instant, until: Instant) -> u64 {
        let slots = self.slots[self.slot(from)..self.slot(until)].iter();
        slots.map(|slot| slot.load(Ordering::Relaxed)).sum()
    }
}

/// Writes `value` from 64 workers until `stop` is set. Each waits for its previous response.
async fn closed_loop(client: Client, value: Bytes, served: Arc<Throughput>, stop: Arc<AtomicBool>) {
    let workers = (0..64_u64).map(|worker| {
        let (client, value) = (client.clone(), value.clone());
        let (served, stop) = (Arc::clone(&served), Arc::clone(&stop));
        async move {
            while !stop.load(Ordering::Relaxed) {
                let written = client.put(format!("load/{worker}"), value.clone()).await;
                if written.is_ok() {
                    served.count();
                }
            }
        }
    });
    futures::future::join_all(workers).await;
}

/// Returns the closed-loop throughput, in writes per second.
async fn capacity(client: &Client) -> u64 {
    let (served, stop) = (
        Arc::new(Throughput::new()),
        Arc::new(AtomicBool::new(false)),
    );
    let value = Bytes::from_static(b"x");
    let loading = closed_loop(
        client.clone(),
        value,
        Arc::clone(&served),
        Arc::clone(&stop),
    );
    let measuring = async {
        tokio::time::sleep(2 * WINDOW).await;
        stop.store(true, Ordering::Relaxed);
        served.before(Instant::now())
    };
    futures::future::join(loading, measuring).await.1
}

/// Starts `rate` writes per second, without waiting for earlier ones, until `stop` is set.
async fn open_loop(client: Client, rate: u64, served: Arc<Throughput>, stop: Arc<AtomicBool>) {
    let began = Instant::now();
    let mut begun = 0;
    while !stop.load(Ordering::Relaxed) {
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
#[ignore = "slow"]
fn throughput_recovers_after_a_pause_under_load() {
    let pause = Duration::from_secs(env_or("CATENA_TEST_PAUSE", 3));
    let load = env_or("CATENA_TEST_LOAD", 30);
    let cluster = Cluster::start(&[]);
    let runtime = Runtime::new().expect("a runtime");
    let client = runtime.block_on(client(&cluster, OPERATION_TIMEOUT));
    let capacity = runtime.block_on(capacity(&client));
    let (served, stop) = (
        Arc::new(Throughput::new()),
        Arc::new(AtomicBool::new(false)),
    );
    let rate = (capacity * load / 100).max(1);
    let loading = runtime.spawn(open_loop(
        client,
        rate,
        Arc::clone(&served),
        Arc::clone(&stop),
    ));
    std::thread::sleep(3 * WINDOW);
    let before = served.before(Instant::now());
    assert!(before > 0, "no write succeeded before the pause");

    let nodes = cluster.node_ids();
    let all = |with| nodes.iter().for_each(|id| signal(cluster.pid(*id), with));
    all(Signal::STOP);
    std::thread::sleep(pause);
    assert_eq!(
        served.before(Instant::now()),
        0,
        "writes succeeded while all nodes were stopped"
    );
    all(Signal::CONT);
    let resumed = Instant::now();
    wait_until("throughput is back to 90 %", || {
        served.before(Instant::now()) * 10 >= before * 9
    });
    let back = resumed.elapsed();
    stop.store(true, Ordering::Relaxed);
    runtime.block_on(loading).expect("the load ends");
    println!(
        "peak {capacity} writes/s; {rate} offered and {before} served in the second before a \
         pause of {pause:?}; back to 90 % after {back:?}"
    );
    if std::env::var_os("CATENA_TEST_PAUSE").is_some() {
        assert!(back <= RECOVERY_TIME_MAX, "{back:?}");
    }
}

#[test]
fn requests_that_expire_in_a_stopped_node_are_not_executed() {
    const REQUESTS: usize = 50;
    let cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let runtime = Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = client(&cluster, Duration::from_millis(300)).await;
        let first = client
            .increment("n", 1)
            .await
            .expect("the increment succeeds");
        let node = cluster.pid(1);
        signal(node, Signal::STOP);
        // All are sent at once and time out long before the node resumes. The connection stays
        // open.
        let sent = (0..REQUESTS).map(|_| client.increment("n", 1));
        let responses = futures::future::join_all(sent).await;
        assert!(responses.iter().all(Result::is_err), "{responses:?}");
        tokio::time::sleep(Duration::from_millis(700)).await;
        signal(node, Signal::CONT);
        let long_timeout_client = self::client(&cluster, WAIT_TIMEOUT).await;
        // Wait until the node has read them, so that the next increment comes after them.
        wait_until("the node counts the requests as expired", || {
            let response = cluster.http_get(1, "/metrics").body;
            let line = response.lines().find(|line| line.contains("DEADLINE"));
            let count = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
            count >= Some(REQUESTS)
        });
        let second = long_timeout_client
            .increment("n", 1)
            .await
            .expect("the increment succeeds");
        assert_eq!(second.value, first.value + 1);
    });
}

// --- State transfer --------------------------------------------------------

/// The minimum write throughput during a state transfer, in percent of the usual rate.
const THROUGHPUT_PERCENT_MIN: f64 = 67.0;

/// Returns the bytes of state that a node has received since it started.
fn copied(cluster: &Cluster, id: u64) -> u64 {
    let status = cluster
        .node_status(id)
        .expect("the status request succeeds");
    status.replicas.iter().map(|r| r.copied_state_bytes).sum()
}

#[test]
#[ignore = "slow"]
fn state_is_copied_under_load_at_little_cost_to_writes() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let measured = std::env::var_os("CATENA_TEST_COPIED_ROWS").is_some();
    let rows = env_or("CATENA_TEST_COPIED_ROWS", 24_000).to_string();
    let (value, moves, measure_for) = if measured {
        (100, 3, 10 * WINDOW)
    } else {
        (4096, 1, WINDOW)
    };
    let scratch = tempfile::tempdir().expect("a directory");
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
    let client = runtime.block_on(client(&cluster, WAIT_TIMEOUT));
    let (served, stop) = (
        Arc::new(Throughput::new()),
        Arc::new(AtomicBool::new(false)),
    );
    // With large values, the records that the learner needs next would be trimmed from the log
    // unless they are retained for it.
    let written = Bytes::from(vec![b'x'; value]);
    let loading = runtime.spawn(closed_loop(
        client,
        written,
        Arc::clone(&served),
        Arc::clone(&stop),
    ));
    let rate = |from: Instant| {
        let until = Instant::now();
        served.between(from, until) as f64 / (until - from).as_secs_f64()
    };
    let alone = || {
        let from = Instant::now();
        std::thread::sleep(measure_for);
        rate(from)
    };
    std::thread::sleep(WINDOW);
    let (mut before, mut kept) = (alone(), Vec::new());
    let members = |cluster: &Cluster| -> Vec<u64> {
        let status = cluster.status().expect("the status request succeeds");
        let members = status["chains"][0]["members"].as_array();
        let members = members.expect("a chain").iter();
        members.filter_map(|m| m["node"].as_u64()).collect()
    };
    // Use only new nodes: a former member would catch up from the log, without a state transfer.
    let mut fresh = cluster.node_ids();
    fresh.retain(|id| !members(&cluster).contains(id));
    for to in fresh {
        let from = *members(&cluster).last().expect("a tail");
        let began = Instant::now();
        cluster.json(&["chain", "move", "1", &from.to_string(), &to.to_string()]);
        let (during, took) = (rate(began), began.elapsed());
        let copied = copied(&cluster, to);
        assert!(copied > 0, "no state was transferred");
        std::thread::sleep(WINDOW);
        let after = alone();
        let percent = 200.0 * during / (before + after);
        println!(
            "{percent:.0} %: {before:.0} writes/s before, {during:.0} while transferring {} \
             MiB of state in {took:.0?}, {after:.0} after",
            copied >> 20
        );
        kept.push(percent);
        before = after;
    }
    stop.store(true, Ordering::Relaxed);
    runtime.block_on(loading).expect("the load ends");
    if measured {
        let held = kept
            .iter()
            .all(|percent| *percent >= THROUGHPUT_PERCENT_MIN);
        assert!(held, "throughput during the transfers: {kept:?} %");
    }
}

// --- Connections -----------------------------------------------------------

/// An idle connection with an open pipe, like the SDK's.
#[derive(Debug)]
struct Idle {
    _channel: Channel,
    _responses: Streaming<wire::PipeResponse>,
}

async fn idle(addr: &str) -> Result<Idle, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
    let connected = endpoint.connect().await;
    let channel = connected.map_err(|error| Status::unavailable(error.to_string()))?;
    let first = wire::PipeRequest::default();
    let frames = stream::iter([first]).chain(stream::pending());
    let responses = KvStreamClient::new(channel.clone()).pipe(frames).await?;
    Ok(Idle {
        _channel: channel,
        _responses: responses.into_inner(),
    })
}

/// Opens `count` idle connections, at most 50 at a time.
async fn many_idle(addr: &str, count: usize) -> Vec<Idle> {
    let mut opening = FuturesUnordered::new();
    let mut held = Vec::with_capacity(count);
    for _ in 0..count {
        if opening.len() >= 50 {
            held.extend(opening.next().await);
        }
        opening.push(async { idle(addr).await.expect("the connection is accepted") });
    }
    held.extend(opening.collect::<Vec<_>>().await);
    held
}

/// Returns the CPU time of a process, in hundredths of a second.
fn ticks(pid: u32) -> u64 {
    let stat =
        std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process is running");
    let fields = stat
        .rsplit(')')
        .next()
        .expect("fields after the process name");
    let fields = fields.split_whitespace().skip(11).take(2);
    fields
        .map(|field| field.parse::<u64>().expect("a number"))
        .sum()
}

#[test]
fn idle_connections_use_little_memory_and_cpu() {
    /// The memory allowed per connection, in KiB. `limits::CONNECTIONS_PER_NODE_MAX` assumes less.
    const CONNECTION_KIB_MAX: u64 = 100;
    let count = env_or("CATENA_TEST_CONNECTIONS", 300);
    let measure_for = Duration::from_secs(if count > 1000 { 30 } else { 1 });
    // Each connection also takes a file descriptor in this process.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("the soft limit can be raised to the hard limit");
    let cluster = Cluster::start(&[]);
    let node = cluster.pid(1);
    let runtime = Runtime::new().expect("a runtime");
    let use_of_cpu = || {
        let (before, began) = (ticks(node), Instant::now());
        std::thread::sleep(measure_for);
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
    assert!(each <= CONNECTION_KIB_MAX, "{each} KiB");
    cluster.wait_healthy();
    cluster.json(&["put", "k", "v"]);
    drop(held);
}

/// A node restarted with a low limit on open files.
struct LimitedNode(Child);

impl Drop for LimitedNode {
    fn drop(&mut self) {
        // The process may have exited already; the test's assertions detect that.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn restart_with_files(cluster: &Cluster, node: u64, files: u32) -> LimitedNode {
    let command = cluster.restart_command(node);
    let child = Command::new("sh")
        .args(["-c", &format!("ulimit -n {files} && exec \"$0\" \"$@\"")])
        .arg(command.get_program())
        .args(command.get_args())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    LimitedNode(child.expect("a shell"))
}

#[test]
fn clients_over_the_connection_limit_get_retry_after_and_do_not_lock_out_peers() {
    const FILES: u32 = 256;
    let mut cluster = Cluster::start(&[]);
    let addr = cluster.node(2).addr.clone();
    cluster.kill(2);
    let _limited = restart_with_files(&cluster, 2, FILES);
    cluster.wait_healthy();

    let runtime = Runtime::new().expect("a runtime");
    let mut held = Vec::new();
    let mut fill = || {
        runtime.block_on(async {
            loop {
                match idle(&addr).await {
                    Ok(idle) => held.push(idle),
                    Err(error) => return (held.len(), error),
                }
            }
        })
    };
    let (taken, error) = fill();
    assert!(taken > 50 && taken < 256, "{taken}");
    let assert_overloaded = |error: &Status| {
        let refusal = Refusal::from_status(error);
        assert_eq!(
            (error.code(), refusal.reason),
            (Code::ResourceExhausted, Reason::Overloaded)
        );
        assert!(refusal.retry_after.is_some(), "{refusal:?}");
    };
    assert_overloaded(&error);
    // A unary call gets the same error.
    let sent = runtime.block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
        let channel = endpoint
            .connect()
            .await
            .expect("the overflow pool accepts the connection");
        let get = wire::GetRequest {
            key: Bytes::from_static(b"k"),
            ..wire::GetRequest::default()
        };
        KvClient::new(channel).get(get).await
    });
    assert_overloaded(&sent.expect_err("the connection limit is reached"));

    // The restarted peer needs a new connection while clients hold every permit.
    cluster.kill(1);
    fill();
    cluster.restart(1);
    cluster.wait_healthy();
    cluster.json(&["put", "k", "v"]);
}
