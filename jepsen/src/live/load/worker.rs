//! One client of a workload, which records each request and its outcome in the history.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: pauses between requests and measures their latency"
)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{Client, Error, Expect as SdkExpect, Options, ReadFrom, Seq, Swap, Written};
use catena_proto::rng::Rng;
use parking_lot::Mutex;

use super::recorder::Recorder;
use super::{ReplyStats, Workload};
use crate::check::json_lines::{end_line, invoke_line};
use crate::check::json_watch::watch_line;
use crate::check::operation::{Expect, Op, Outcome, Process, Response};
use crate::check::watch::WatchRecord;
use crate::live::testbed::Credentials;
use crate::live::timeline::{OpOutcome, Timeline};

/// Total timeout of an operation. It is short so that faults produce operations with unknown
/// outcomes.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum pause between operations. About a hundred operations a second per client leave enough
/// CPU for the cluster.
const PAUSE_MS_MAX: u64 = 16;
/// A client reconnects about once in this many operations, which exercises cluster discovery.
const RECONNECT_ONE_IN: u64 = 400;
/// Distance between the process numbers of one client. It exceeds the number of clients.
const PROCESS_STRIDE: u64 = 10_000;

/// State shared by the clients of a segment.
#[derive(Debug)]
pub(super) struct SharedState {
    /// The addresses of any nodes of the cluster.
    pub(super) endpoints: Vec<String>,
    pub(super) credentials: Credentials,
    pub(super) recorder: Recorder,
    pub(super) timeline: Arc<Timeline>,
    /// Keys that a write with an unknown outcome may change at any later time.
    pub(super) uncertain: Mutex<BTreeSet<Bytes>>,
    /// The replies to Redis clients, over all segments.
    pub(super) replies: Arc<Mutex<ReplyStats>>,
    pub(super) stop: AtomicBool,
}

/// A client with at most one operation in flight.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) process: Process,
    pub(super) rng: Rng,
    shared: Arc<SharedState>,
    /// The workload whose user the client is; `None` for the operator.
    workload: Option<Workload>,
    /// The revision of the credentials with which `client` connected.
    credentials_revision: u64,
    /// The SDK client; `None` while the worker is disconnected.
    client: Option<Client>,
    /// The number of values generated so far. Each value includes it, and is therefore unique.
    writes: u64,
}

impl Worker {
    pub(super) fn new(
        shared: Arc<SharedState>,
        workload: Option<Workload>,
        process: u64,
        seed: u64,
    ) -> Self {
        Self {
            process: Process::new(process),
            rng: Rng::new(seed),
            shared,
            workload,
            credentials_revision: 0,
            client: None,
            writes: 0,
        }
    }

    /// Returns the process for one of several concurrent operations, since a process has at most
    /// one in flight. Slot 0 is `self.process`.
    pub(super) const fn process_for(&self, slot: u64) -> Process {
        Process::new(self.process.get() + slot * PROCESS_STRIDE)
    }

    /// Pauses before the next operation. Returns false once the segment is stopping.
    pub(super) async fn should_continue(&mut self) -> bool {
        self.pause().await;
        if self.rng.one_in(RECONNECT_ONE_IN) {
            self.client = None;
        }
        !self.shared.stop.load(Ordering::Relaxed)
    }

    /// Sleeps for a short random time.
    pub(super) async fn pause(&mut self) {
        let pause = Duration::from_millis(self.rng.below(PAUSE_MS_MAX));
        tokio::time::sleep(pause).await;
    }

    /// Returns a unique value, so that a read identifies the write that it observed.
    pub(super) fn fresh_value(&mut self) -> Bytes {
        self.writes += 1;
        format!("{}.{}", self.process.get(), self.writes).into()
    }

    /// Performs and records an operation on one key.
    pub(super) async fn invoke(&mut self, key: Bytes, op: Op) -> Outcome {
        self.invoke_with_ttl(key, op, None).await
    }

    /// Like [`Self::invoke`], with an optional TTL for a put.
    pub(super) async fn invoke_with_ttl(
        &mut self,
        key: Bytes,
        op: Op,
        ttl: Option<Duration>,
    ) -> Outcome {
        let shared = Arc::clone(&self.shared);
        let began = Instant::now();
        let Some(client) = self.client().await else {
            let waited = began.elapsed();
            shared
                .timeline
                .record_operation(op.is_read(), OpOutcome::Failed, waited);
            return Outcome::Failed;
        };
        let now = Some(shared.recorder.now_ns());
        let ttl_ms = ttl.and_then(|ttl| u64::try_from(ttl.as_millis()).ok());
        let call = invoke_line(self.process, &key, &op, ttl_ms, now);
        shared.recorder.line(&call);
        let began = Instant::now();
        let (outcome, why) = send(&client, &key, &op, ttl).await;
        let end = end_line(
            self.process,
            &outcome,
            why.as_deref(),
            Some(shared.recorder.now_ns()),
        );
        shared.recorder.line(&end);
        let done = match outcome {
            Outcome::Ok(_) => OpOutcome::Ok,
            Outcome::Failed => OpOutcome::Failed,
            Outcome::Unknown => {
                shared.uncertain.lock().insert(key);
                OpOutcome::Unknown
            }
        };
        shared
            .timeline
            .record_operation(op.is_read(), done, began.elapsed());
        outcome
    }

    /// Returns the SDK client, connecting first if necessary, or `None` if that fails.
    pub(super) async fn client(&mut self) -> Option<Client> {
        let credentials = &self.shared.credentials;
        let revision = credentials.revision();
        if self.client.is_none() || self.credentials_revision != revision {
            self.credentials_revision = revision;
            let connector = match self.workload {
                Some(workload) => credentials.user(workload.name()),
                None => credentials.operator(),
            };
            let options = Options {
                timeout: OPERATION_TIMEOUT,
                connect_timeout: OPERATION_TIMEOUT,
                read_from: if self.rng.one_in(3) {
                    ReadFrom::Tail
                } else {
                    ReadFrom::Any
                },
                ..Options::default()
            };
            let builder = Client::builder(self.shared.endpoints.clone()).options(options);
            self.client = builder.connector(connector).connect().await.ok();
        }
        self.client.clone()
    }

    /// Returns the version of a key without recording the read, retrying until it succeeds.
    pub(super) async fn version_of(&mut self, key: &Bytes) -> Option<Seq> {
        loop {
            if let Some(client) = self.client().await
                && let Ok(read) = client.get(key.clone()).await
            {
                return read.map(|read| read.version);
            }
            self.pause().await;
        }
    }

    /// Drops the connection, so that the next operation rediscovers the cluster.
    pub(super) fn disconnect(&mut self) {
        self.client = None;
    }

    /// Records the changes that a watch delivered.
    pub(super) fn watched(&self, watched: &WatchRecord) {
        let recorder = &self.shared.recorder;
        recorder.line(&watch_line(watched, Some(recorder.now_ns())));
    }

    pub(super) fn shared(&self) -> &SharedState {
        &self.shared
    }
}

/// Sends a request. Returns its outcome for the history, and the error message if it did not
/// succeed.
async fn send(
    client: &Client,
    key: &Bytes,
    op: &Op,
    ttl: Option<Duration>,
) -> (Outcome, Option<String>) {
    let key = key.clone();
    let result = match op {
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
        // Expiry happens in the cluster; no workload requests it.
        Op::Expire { .. } => return (Outcome::Failed, None),
    };
    match result {
        Ok(response) => (Outcome::Ok(response), None),
        Err(Error::Failed(why)) => (Outcome::Failed, Some(why.to_string())),
        Err(Error::Unknown(why)) => (Outcome::Unknown, Some(why.to_string())),
    }
}

fn written(done: Written) -> Response {
    Response::Written {
        version: Some(done.version),
    }
}

/// Converts a condition to the SDK's type.
pub(super) fn condition(expect: &Expect) -> SdkExpect {
    match expect {
        Expect::Absent => SdkExpect::Absent,
        Expect::Value(value) => SdkExpect::Value(value.clone()),
        Expect::Version(version) => SdkExpect::Version(*version),
    }
}
