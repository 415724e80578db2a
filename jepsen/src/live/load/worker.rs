//! One client: it asks, and writes down what it asked and what it was told.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: pauses between requests, measures them"
)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{Client, Error, Expect as SdkExpect, Options, ReadFrom, Swap, Written};
use catena_proto::rng::Rng;
use parking_lot::Mutex;

use super::recorder::Recorder;
use crate::check::json_lines::{end_line, invoke_line};
use crate::check::json_watch::watch_line;
use crate::check::operation::{Expect, Op, Outcome, Process, Response};
use crate::check::watch::WatchRecord;
use crate::live::timeline::{OpOutcome, Timeline};

/// What an operation may take in all. Short, so that a fault leaves operations of unknown outcome behind.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest pause between two operations: some hundred a second for each client leave the machine to the cluster.
const PAUSE_MS_MAX: u64 = 16;
/// Once in so many operations a client forgets the cluster, and has to find it anew behind its endpoints.
const FORGETS_ONE_IN: u64 = 400;

/// What the clients of a chapter share.
#[derive(Debug)]
pub(super) struct Circle {
    /// Any nodes of the cluster.
    pub(super) endpoints: Vec<String>,
    pub(super) recorder: Recorder,
    pub(super) timeline: Arc<Timeline>,
    /// Keys that a write of unknown outcome may change at any later time.
    pub(super) uncertain: Mutex<BTreeSet<Bytes>>,
    pub(super) stop: AtomicBool,
}

/// A client with one operation in flight.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) process: Process,
    pub(super) rng: Rng,
    circle: Arc<Circle>,
    /// `None` until the cluster is found.
    client: Option<Client>,
    /// Writes so far: each gets a value of its own.
    writes: u64,
}

impl Worker {
    pub(super) fn new(circle: Arc<Circle>, process: u64, seed: u64) -> Self {
        Self {
            process: Process::new(process),
            rng: Rng::new(seed),
            circle,
            client: None,
            writes: 0,
        }
    }

    /// Pauses, and says whether to go on.
    pub(super) async fn goes_on(&mut self) -> bool {
        self.pause().await;
        if self.rng.one_in(FORGETS_ONE_IN) {
            self.client = None;
        }
        !self.circle.stop.load(Ordering::Relaxed)
    }

    /// Lets a moment pass.
    pub(super) async fn pause(&mut self) {
        let pause = Duration::from_millis(self.rng.below(PAUSE_MS_MAX));
        tokio::time::sleep(pause).await;
    }

    /// A value that nobody else writes: then what was read tells which write it came from.
    pub(super) fn fresh_value(&mut self) -> Bytes {
        self.writes += 1;
        format!("{}.{}", self.process.get(), self.writes).into()
    }

    /// Asks for one key.
    pub(super) async fn ask(&mut self, key: Bytes, op: Op) -> Outcome {
        self.ask_for(key, op, None).await
    }

    /// The same; a `put` may write for some time only.
    pub(super) async fn ask_for(&mut self, key: Bytes, op: Op, ttl: Option<Duration>) -> Outcome {
        let circle = Arc::clone(&self.circle);
        let began = Instant::now();
        let Some(client) = self.client().await else {
            let waited = began.elapsed();
            circle
                .timeline
                .record_operation(op.is_read(), OpOutcome::Failed, waited);
            return Outcome::Failed;
        };
        let now = Some(circle.recorder.now_ns());
        let ttl_ms = ttl.and_then(|ttl| u64::try_from(ttl.as_millis()).ok());
        let call = invoke_line(self.process, &key, &op, ttl_ms, now);
        circle.recorder.line(&call);
        let began = Instant::now();
        let (outcome, why) = send(&client, &key, &op, ttl).await;
        let end = end_line(
            self.process,
            &outcome,
            why.as_deref(),
            Some(circle.recorder.now_ns()),
        );
        circle.recorder.line(&end);
        let done = match outcome {
            Outcome::Ok(_) => OpOutcome::Ok,
            Outcome::Failed => OpOutcome::Failed,
            Outcome::Unknown => {
                circle.uncertain.lock().insert(key);
                OpOutcome::Unknown
            }
        };
        circle
            .timeline
            .record_operation(op.is_read(), done, began.elapsed());
        outcome
    }

    /// The client, which first has to find the cluster; `None` while it does not.
    pub(super) async fn client(&mut self) -> Option<Client> {
        if self.client.is_none() {
            let options = Options {
                timeout: OPERATION_TIMEOUT,
                connect_timeout: OPERATION_TIMEOUT,
                read_from: match self.rng.one_in(3) {
                    true => ReadFrom::Tail,
                    false => ReadFrom::Any,
                },
                ..Options::default()
            };
            let found = Client::connect(self.circle.endpoints.clone(), options).await;
            self.client = found.ok();
        }
        self.client.clone()
    }

    /// The next client has to find the cluster anew.
    pub(super) fn forget(&mut self) {
        self.client = None;
    }

    /// Writes down what a watch told.
    pub(super) fn watched(&self, told: Option<WatchRecord>) {
        let recorder = &self.circle.recorder;
        if let Some(told) = told {
            recorder.line(&watch_line(&told, Some(recorder.now_ns())));
        }
    }

    pub(super) fn circle(&self) -> &Circle {
        &self.circle
    }
}

/// Sends a request, and says its outcome in the words of a history, with the reason when there is no answer.
async fn send(
    client: &Client,
    key: &Bytes,
    op: &Op,
    ttl: Option<Duration>,
) -> (Outcome, Option<String>) {
    let key = key.clone();
    let answered = match op {
        Op::Get => client.get(key).await.map(|read| {
            let (value, version) = read.map(|read| (read.value, read.version)).unzip();
            Response::Read { value, version }
        }),
        Op::Put { value } => {
            let put = match ttl {
                Some(ttl) => client.put_with_ttl(key, value.clone(), ttl).await,
                None => client.put(key, value.clone()).await,
            };
            put.map(written)
        }
        Op::Append { value } => client.append(key, value.clone()).await.map(written),
        Op::Delete => client.delete(key).await.map(|deleted| Response::Deleted {
            existed: Some(deleted.existed),
            version: deleted.existed.then_some(deleted.version),
        }),
        Op::Incr { by } => client
            .increment(key, *by)
            .await
            .map(|counter| Response::Counted {
                value: Some(counter.value),
                version: Some(counter.version),
            }),
        Op::Cas { expect, value } => {
            let expect = condition(expect);
            let swapped = client.compare_and_swap(key, expect, value.clone()).await;
            swapped.map(|swap| match swap {
                Swap::Swapped(done) => written(done),
                Swap::Mismatch { actual, .. } => Response::Mismatch { version: actual },
            })
        }
        // It happens by itself, and no workload asks for it.
        Op::Expire { .. } => return (Outcome::Failed, None),
    };
    match answered {
        Ok(answer) => (Outcome::Ok(answer), None),
        Err(Error::Failed(why)) => (Outcome::Failed, Some(why.to_string())),
        Err(Error::Unknown(why)) => (Outcome::Unknown, Some(why.to_string())),
    }
}

fn written(done: Written) -> Response {
    Response::Written {
        version: Some(done.version),
    }
}

/// A condition as the SDK takes it.
pub(super) fn condition(expect: &Expect) -> SdkExpect {
    match expect {
        Expect::Absent => SdkExpect::Absent,
        Expect::Value(value) => SdkExpect::Value(value.clone()),
        Expect::Version(version) => SdkExpect::Version(*version),
    }
}
