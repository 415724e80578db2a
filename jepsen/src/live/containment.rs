//! The containment workload: a blocked chain must cost only the requests that need it.
//!
//! The masters are killed, so that nobody repairs a chain. Each round measures *bystanders*, which
//! use only keys of the first shard: once in a quiet cluster, and once while a member of the second
//! chain is stopped and *blocked* clients name its keys, its locks, and the bystanders' own keys.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: stops processes, and paces clients"
)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Client, Error, KeyRange, Options, ScanRange};
use futures::future::join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use super::load::resp::connection::{Connection, Reply};
use super::testbed::{Member, Testbed, resp_address};

/// The boundary between the two shards. Redis clients can name the keys on both sides.
pub const SPLIT_KEY: &str = "resp/0/m";
/// The share of its quiet throughput that each kind of bystander must keep.
const KEPT_MIN: f64 = 0.8;
/// A bystander's pause after each request, so that its rate shows waits, and not a lack of CPU time.
const PAUSE: Duration = Duration::from_millis(20);
/// A blocked client's pause after each request.
const BLOCKED_PAUSE: Duration = Duration::from_millis(200);
/// The shortest phase. A home needs up to a second to notice an obstacle.
const PHASE_MIN: Duration = Duration::from_secs(10);
/// The time for which transactions run before a member stops, so that it leaves some unfinished.
const LOCKING_TIME: Duration = Duration::from_millis(500);
/// The time after which the cluster must serve again.
const RECOVERY_TIME_MAX: Duration = Duration::from_mins(1);

/// One kind of request. In its keys, `a` is in the first shard and `z` in the second.
#[derive(Clone, Copy, Debug)]
enum Request {
    /// A batch that increments these keys.
    Batch(&'static str),
    /// A `transact` that reads and writes them.
    Transact(&'static str),
    Get(&'static str),
    /// A batch with a condition on the whole first shard.
    RangeCondition,
    /// A scan of both shards at one point in time.
    Snapshot,
    Redis(&'static str),
}

/// The requests with their numbers of clients. `#` stands for the number of a client.
type Load = &'static [(Request, usize)];

const BYSTANDERS: Load = &[
    (Request::Batch("a/shared"), 2),
    (Request::Get("a/shared"), 2),
    (Request::Transact("a/own/#"), 2),
    (Request::Redis("INCR a/shared"), 2),
    // Enough that the listener lets different keys share commits.
    (Request::Redis("SET a/set/# 1"), 32),
];
/// The second shard is their home, so that its outage leaves locks in the first.
const LOCKERS: Load = &[(Request::Batch("z/home/# a/locked/#"), 16)];
const BLOCKED: Load = &[
    (Request::Batch("a/shared z/#"), 32),
    (Request::Batch("z/# a/shared"), 32),
    (Request::Batch("a/locked/# a/shared"), 16),
    (Request::Transact("a/shared a/locked/# z/#"), 16),
    (Request::RangeCondition, 2),
    (Request::Snapshot, 2),
    (Request::Redis("SET a/locked/# 1"), 16),
    (Request::Redis("MSET a/set/# 1 z/# 1"), 16),
    (Request::Redis("SET z/# 1"), 16),
];

/// The result of one kind of bystander in one round.
#[derive(Clone, Debug, Serialize)]
pub struct Measurement {
    /// The stopped node.
    pub stopped: u64,
    /// The kind of request.
    pub request: String,
    /// The throughput during the outage, as a share of the throughput before it.
    pub kept: f64,
    /// The number of each error.
    pub errors: BTreeMap<String, u64>,
}

impl Measurement {
    /// Returns true if the outage has not reached these requests.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.kept >= KEPT_MIN && self.errors.is_empty()
    }
}

/// The successes and errors of one kind of request in one phase.
#[derive(Default)]
struct Tally {
    done: u64,
    errors: BTreeMap<String, u64>,
}

struct Run<'a> {
    testbed: &'a Testbed,
    /// One client for all requests, as in an application.
    client: Client,
    /// The listener of the first shard's head.
    redis: SocketAddr,
}

/// Stops each member that only the second chain has, for an equal share of `length`. `progress` is
/// called with a line of text for each round.
///
/// # Errors
/// The cluster does not serve before a round, or both chains have the same members.
pub async fn run(
    testbed: &Testbed,
    length: Duration,
    progress: &dyn Fn(&str),
) -> Result<Vec<Measurement>, String> {
    let (masters, nodes): (Vec<_>, Vec<_>) =
        (testbed.members()).partition(|member| matches!(member, Member::Master(_)));
    let endpoints = nodes.iter().map(|node| testbed.address(*node).grpc);
    let client = Client::connect(endpoints.map(|addr| addr.to_string()), Options::default());
    let client = client.await.map_err(|why| why.to_string())?;
    wait_for_transactions(&client).await?;
    testbed.retire(&masters).await;
    let members = |key: &str| {
        let mut chains = client.chains().into_iter();
        let chain = chains.find(|chain| chain.range.contains(&row(key, 0)));
        Vec::from_iter(
            chain
                .iter()
                .flat_map(|chain| &chain.members)
                .map(|m| m.node.get()),
        )
    };
    let (healthy, mut victims) = (members("a"), members("z"));
    victims.retain(|node| !healthy.contains(node));
    let (Some(head), false) = (healthy.first(), victims.is_empty()) else {
        return Err("both chains have the same members: raise --nodes".into());
    };
    let redis = resp_address(testbed.address(Member::Node(*head)).grpc);
    let phase = (length / (2 * victims.len() as u32)).max(PHASE_MIN);
    let run = Run {
        testbed,
        client,
        redis,
    };
    let mut measurements = Vec::new();
    for victim in victims {
        progress(&format!(
            "{phase:?} quiet, and as long without node {victim}"
        ));
        measurements.extend(run.round(victim, phase).await);
        wait_for_transactions(&run.client).await?;
    }
    Ok(measurements)
}

/// Waits until a transaction can have the whole first shard, and a key of the second.
async fn wait_for_transactions(client: &Client) -> Result<(), String> {
    let batch = Batch::new().if_no_other_keys(KeyRange::prefix(row("a", 0)));
    let batch = batch.delete(row("z", 0));
    let began = Instant::now();
    while let Err(why) = client.batch(batch.clone()).await {
        if began.elapsed() > RECOVERY_TIME_MAX {
            return Err(format!("no transaction for {RECOVERY_TIME_MAX:?}: {why}"));
        }
        sleep(BLOCKED_PAUSE).await;
    }
    Ok(())
}

fn row(key: &str, client_no: usize) -> Bytes {
    format!("resp/0/{}", key.replace('#', &client_no.to_string())).into()
}

impl Run<'_> {
    async fn round(&self, victim: u64, phase: Duration) -> Vec<Measurement> {
        let quiet = self.apply(BYSTANDERS, PAUSE, phase).await;
        let outage = async {
            sleep(LOCKING_TIME).await;
            self.testbed.stop(Member::Node(victim));
            // Its last requests would outlast the phase.
            let blocked = timeout(phase, self.apply(BLOCKED, BLOCKED_PAUSE, phase));
            let (tallies, _) = tokio::join!(self.apply(BYSTANDERS, PAUSE, phase), blocked);
            self.testbed.resume(Member::Node(victim));
            tallies
        };
        let (tallies, _) = tokio::join!(outage, self.apply(LOCKERS, Duration::ZERO, phase));
        let measure = |((request, _), (quiet, mut tally)): (&(Request, usize), (Tally, Tally))| {
            tally.errors.extend(quiet.errors);
            Measurement {
                stopped: victim,
                request: format!("{request:?}"),
                kept: tally.done as f64 / quiet.done.max(1) as f64,
                errors: tally.errors,
            }
        };
        let phases = quiet.into_iter().zip(tallies);
        BYSTANDERS.iter().zip(phases).map(measure).collect()
    }

    /// Runs all clients of `load`, and returns a tally for each of its requests.
    async fn apply(&self, load: Load, pause: Duration, length: Duration) -> Vec<Tally> {
        let until = Instant::now() + length;
        let apply = async |&(request, clients): &(Request, usize)| {
            let clients = (0..clients).map(|no| self.repeat(request, no, pause, until));
            let mut total = Tally::default();
            for tally in join_all(clients).await {
                total.done += tally.done;
                for (error, count) in tally.errors {
                    *total.errors.entry(error).or_default() += count;
                }
            }
            total
        };
        join_all(load.iter().map(apply)).await
    }

    async fn repeat(&self, request: Request, no: usize, pause: Duration, until: Instant) -> Tally {
        let (mut tally, mut connection) = (Tally::default(), None);
        while Instant::now() < until {
            let result = match request {
                Request::Redis(line) => self.call_redis(&mut connection, line, no).await,
                _ => (self.call_sdk(request, no).await).map_err(|why| why.to_string()),
            };
            match result {
                Ok(()) => tally.done += 1,
                Err(error) => *tally.errors.entry(error).or_default() += 1,
            }
            sleep(pause).await;
        }
        tally
    }

    async fn call_sdk(&self, request: Request, no: usize) -> Result<(), Error> {
        let rows = |keys: &str| Vec::from_iter(keys.split(' ').map(|key| row(key, no)));
        let client = &self.client;
        match request {
            Request::Batch(keys) => {
                let increment = |batch: Batch, row| batch.increment(row, 1);
                let batch = rows(keys).into_iter().fold(Batch::new(), increment);
                client.batch(batch).await.map(drop)
            }
            Request::Transact(keys) => {
                let transacted = client.transact(|tx| async move {
                    tx.get_many(rows(keys)).await?;
                    rows(keys).into_iter().for_each(|row| tx.put(row, "1"));
                    Ok(())
                });
                transacted.await
            }
            Request::Get(key) => client.get(row(key, no)).await.map(drop),
            Request::RangeCondition => {
                let batch = Batch::new().if_no_other_keys(KeyRange::prefix(row("a", no)));
                client.batch(batch).await.map(drop)
            }
            Request::Snapshot => {
                let mut scan = client.scan_consistent(ScanRange::prefix(row("", no)));
                scan.next().await.map(drop)
            }
            Request::Redis(_) => unreachable!("a listener serves it"),
        }
    }

    async fn call_redis(
        &self,
        kept: &mut Option<Connection>,
        line: &str,
        no: usize,
    ) -> Result<(), String> {
        let line = line.replace('#', &no.to_string());
        let command = Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.to_owned())));
        let call = async {
            let mut connection = match kept.take() {
                Some(connection) => connection,
                None => Connection::open(self.redis).await?,
            };
            connection.send(&[&command]).await?;
            let reply = connection.receive().await?;
            *kept = Some(connection);
            Ok::<_, std::io::Error>(reply)
        };
        match call.await.map_err(|why| why.to_string())? {
            Reply::Error(error) => Err(error),
            _ => Ok(()),
        }
    }
}
