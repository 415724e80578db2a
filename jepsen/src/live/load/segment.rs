//! A history segment: a few minutes of load, with its own clients, keys and history file.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: starts a task for each client"
)]

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::cross_shard::{self, Layout};
use super::etcd::{self, Compactions};
use super::keys::Keys;
use super::ledger::Ledger;
use super::recorder::Recorder;
use super::worker::{SharedState, Worker};
use super::{ReplyStats, Workload, append, bank, counter, lock, register, resp, scan, ttl, watch};
use crate::check::operation::{Op, Outcome, Response};
use crate::live::testbed::Credentials;
use crate::live::timeline::Timeline;

/// The TTL of the final values in the TTL workload.
const LAST_TTL: Duration = Duration::from_millis(500);

/// The parameters of a segment.
#[derive(Clone, Debug)]
pub struct SegmentSpec {
    /// The segment's number, from 1. It is part of the segment's keys.
    pub number: u64,
    /// The workloads to run.
    pub workloads: Vec<Workload>,
    /// Number of clients per workload.
    pub clients: u64,
    /// The seed of the clients' requests.
    pub seed: u64,
    /// The addresses of any nodes of the cluster.
    pub endpoints: Vec<String>,
    /// The path of the history file.
    pub history: PathBuf,
    /// The start of the run, from which history timestamps count.
    pub began: Instant,
}

/// A running segment.
#[derive(Debug)]
pub struct Segment {
    number: u64,
    shared: Arc<SharedState>,
    keys: Vec<(Workload, Arc<Keys>)>,
    clients: JoinSet<()>,
    /// The watchers, which end after the final write.
    watchers: JoinSet<()>,
    /// The etcd clients, which choose their own keys.
    etcd: Option<etcd::Clients>,
    /// The client for the final writes and reads.
    finalizer: Worker,
}

impl Segment {
    /// Starts the segment's clients.
    ///
    /// # Errors
    /// The history file cannot be created.
    pub fn begin(spec: &SegmentSpec, timeline: Arc<Timeline>) -> io::Result<Self> {
        let (replies, compactions) = (Arc::default(), Arc::default());
        Self::begin_with(Credentials::default(), replies, compactions, spec, timeline)
    }

    /// Starts the segment's clients, which follow changes of `credentials`.
    pub(crate) fn begin_with(
        credentials: Credentials,
        replies: Arc<Mutex<ReplyStats>>,
        compactions: Arc<Compactions>,
        spec: &SegmentSpec,
        timeline: Arc<Timeline>,
    ) -> io::Result<Self> {
        let shared = Arc::new(SharedState {
            endpoints: spec.endpoints.clone(),
            credentials,
            recorder: Recorder::create(&spec.history, spec.began)?,
            timeline,
            uncertain: Mutex::default(),
            replies,
            stop: AtomicBool::new(false),
        });
        let seed = spec.seed ^ spec.number.rotate_left(32);
        let (mut clients, mut watchers) = (JoinSet::new(), JoinSet::new());
        let mut processes = 0..;
        let mut worker = |workload| {
            let process = processes.next().unwrap_or(0);
            Worker::new(
                Arc::clone(&shared),
                workload,
                process,
                seed.wrapping_add(process),
            )
        };
        let (mut all_keys, takeovers) = (Vec::new(), Arc::<lock::Takeovers>::default());
        for workload in &spec.workloads {
            let (slots, uses_max) = match workload {
                Workload::Register | Workload::RespRegister => {
                    (register::ACTIVE_KEYS, register::USES_MAX)
                }
                Workload::Counter | Workload::RespCounter => {
                    (counter::ACTIVE_KEYS, counter::USES_MAX)
                }
                Workload::Append => (append::ACTIVE_KEYS, append::USES_MAX),
                Workload::Scan => (scan::ACTIVE_KEYS, scan::USES_MAX),
                Workload::Bank | Workload::RespBank => (bank::ACTIVE_KEYS, bank::USES_MAX),
                Workload::Ttl => (ttl::ACTIVE_KEYS, ttl::USES_MAX),
                Workload::Watch => (watch::ACTIVE_KEYS, watch::USES_MAX),
                Workload::Lock => (lock::ACTIVE_KEYS, lock::USES_MAX),
                Workload::RespPipeline => (resp::pipeline::ACTIVE_KEYS, resp::pipeline::USES_MAX),
                Workload::ListAppend | Workload::CrossShardBank | Workload::Phantoms => {
                    (cross_shard::ACTIVE_KEYS, cross_shard::USES_MAX)
                }
                // The queues last for the segment, and use only the prefix.
                Workload::RespQueue => (0, 0),
                Workload::Etcd => continue,
            };
            let prefix = format!("{}{:05}/", workload.prefix(), spec.number);
            let keys = Arc::new(Keys::new(prefix, slots, uses_max));
            for client in 0..spec.clients {
                let (worker, keys) = (worker(Some(*workload)), Arc::clone(&keys));
                match workload {
                    Workload::Register => clients.spawn(register::run(worker, keys)),
                    Workload::Counter => clients.spawn(counter::run(worker, keys)),
                    Workload::Append => clients.spawn(append::run(worker, keys)),
                    Workload::Scan => clients.spawn(scan::run(worker, keys)),
                    Workload::Bank => clients.spawn(bank::run(worker, keys)),
                    Workload::Ttl => clients.spawn(ttl::run(worker, keys)),
                    Workload::Watch => clients.spawn(watch::run(worker, keys)),
                    Workload::Lock => {
                        clients.spawn(lock::run(worker, keys, Arc::clone(&takeovers)))
                    }
                    Workload::RespRegister => clients.spawn(resp::register::run(worker, keys)),
                    Workload::RespCounter => clients.spawn(resp::counter::run(worker, keys)),
                    Workload::RespBank => clients.spawn(resp::bank::run(worker, keys)),
                    Workload::RespQueue => clients.spawn(resp::queue::run(worker, keys)),
                    Workload::RespPipeline => {
                        clients.spawn(resp::pipeline::run(worker, keys, client == 0))
                    }
                    Workload::ListAppend | Workload::CrossShardBank | Workload::Phantoms => {
                        let layout = Layout {
                            workload: *workload,
                            segment: spec.number,
                        };
                        clients.spawn(cross_shard::run(worker, layout, keys))
                    }
                    Workload::Etcd => continue,
                };
            }
            if *workload == Workload::Watch {
                watchers.spawn(watch::follow(worker(Some(*workload)), Arc::clone(&keys)));
            }
            all_keys.push((*workload, keys));
        }
        let etcd = (spec.workloads.contains(&Workload::Etcd))
            .then(|| etcd::Clients::begin(Arc::clone(&shared), compactions, spec));
        Ok(Self {
            number: spec.number,
            keys: all_keys,
            clients,
            watchers,
            etcd,
            finalizer: worker(None),
            shared,
        })
    }

    /// Adds a human-readable note to the history.
    pub fn note(&self, text: &str) {
        self.shared.recorder.note(text);
    }

    /// Stops the clients, reads each key a final time, and closes the history.
    ///
    /// It retries until every key has been read, so the caller should apply a timeout.
    ///
    /// # Errors
    /// The history could not be written.
    pub async fn end(mut self, ledger: &Mutex<Ledger>) -> io::Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended.map_err(io::Error::other)?;
        }
        for (workload, keys) in self.keys.clone() {
            if workload == Workload::Watch {
                for key in watch::last_keys(&keys) {
                    self.write_last(&key, None).await;
                }
                while let Some(ended) = self.watchers.join_next().await {
                    ended.map_err(io::Error::other)?;
                }
            }
            if workload == Workload::RespQueue {
                resp::queue::finish(&mut self.finalizer, &keys).await;
            }
            let keys = keys.all();
            match workload {
                Workload::Bank => {
                    for account in keys.iter().flat_map(bank::accounts) {
                        self.read_last(account, ledger, false).await;
                    }
                }
                Workload::Watch => {
                    for key in keys.iter().flat_map(watch::in_lanes) {
                        self.read_last(key, ledger, false).await;
                    }
                }
                Workload::Lock => {
                    for resource in keys.iter().map(lock::resource) {
                        self.read_last(resource, ledger, false).await;
                    }
                }
                Workload::Ttl => {
                    for key in &keys {
                        self.write_last(key, Some(LAST_TTL)).await;
                    }
                    for key in keys {
                        self.read_last(key, ledger, true).await;
                    }
                }
                Workload::RespRegister
                | Workload::RespCounter
                | Workload::RespBank
                | Workload::RespPipeline => {
                    for (row, key) in resp::read_last(&mut self.finalizer, workload, keys).await {
                        let version = self.finalizer.version_of(&row).await;
                        let is_certain = !self.shared.uncertain.lock().contains(&key);
                        ledger.lock().add(self.number, row, version, is_certain);
                    }
                }
                Workload::Register | Workload::Counter | Workload::Append | Workload::Scan => {
                    for key in keys {
                        self.read_last(key, ledger, false).await;
                    }
                }
                Workload::ListAppend | Workload::CrossShardBank | Workload::Phantoms => {
                    let layout = Layout {
                        workload,
                        segment: self.number,
                    };
                    for key in cross_shard::finish(&mut self.finalizer, layout, &keys).await {
                        let key = Bytes::from(key);
                        let version = self.finalizer.version_of(&key).await;
                        let is_certain = !self.shared.uncertain.lock().contains(&key);
                        ledger.lock().add(self.number, key, version, is_certain);
                    }
                }
                Workload::Etcd | Workload::RespQueue => {}
            }
        }
        if let Some(etcd) = self.etcd {
            etcd.end().await?;
        }
        self.shared.recorder.finish()
    }

    /// Writes a final value, optionally with a TTL, retrying until it succeeds.
    async fn write_last(&mut self, key: &Bytes, ttl: Option<Duration>) {
        loop {
            let value = self.finalizer.fresh_value();
            let put = Op::Put { value };
            let outcome = self.finalizer.invoke_with_ttl(key.clone(), put, ttl).await;
            if matches!(outcome, Outcome::Ok(_)) {
                return;
            }
        }
    }

    /// Reads a key until the read succeeds or, with `must_expire`, until the key is gone. Records
    /// the result in the ledger.
    async fn read_last(&mut self, key: Bytes, ledger: &Mutex<Ledger>, must_expire: bool) {
        let version = loop {
            let outcome = self.finalizer.invoke(key.clone(), Op::Get).await;
            match outcome {
                Outcome::Ok(Response::Read { version, .. })
                    if version.is_none() || !must_expire =>
                {
                    break version;
                }
                _ => self.finalizer.pause().await,
            }
        };
        let is_certain = !self.shared.uncertain.lock().contains(&key);
        ledger.lock().add(self.number, key, version, is_certain);
    }
}
