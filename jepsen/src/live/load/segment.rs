//! The clients of some minutes: started together, ended together, their history in one file.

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

use super::keys::Keys;
use super::ledger::Ledger;
use super::recorder::Recorder;
use super::worker::{Circle, Worker};
use super::{Workload, append, bank, counter, register, scan, ttl, watch};
use crate::check::operation::{Op, Outcome, Response};
use crate::live::timeline::Timeline;

/// How long the last values live that have a time to live.
const LAST_TTL: Duration = Duration::from_millis(500);

/// What a chapter consists of.
#[derive(Clone, Debug)]
pub struct SegmentSpec {
    /// Its number, from 1: it is part of its keys' names.
    pub number: u64,
    /// What its clients do.
    pub workloads: Vec<Workload>,
    /// Clients for each workload.
    pub clients: u64,
    /// Decides what they ask for.
    pub seed: u64,
    /// Any nodes of the cluster.
    pub endpoints: Vec<String>,
    /// The history file.
    pub history: PathBuf,
    /// The start of the run.
    pub began: Instant,
}

/// A chapter whose clients are at work.
#[derive(Debug)]
pub struct Segment {
    number: u64,
    circle: Arc<Circle>,
    keys: Vec<(Workload, Arc<Keys>)>,
    clients: JoinSet<()>,
    /// They end when all is written.
    watchers: JoinSet<()>,
    /// Reads everything at the end.
    closing: Worker,
}

impl Segment {
    /// Starts the clients.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn begin(contents: &SegmentSpec, timeline: Arc<Timeline>) -> io::Result<Self> {
        let circle = Arc::new(Circle {
            endpoints: contents.endpoints.clone(),
            recorder: Recorder::create(&contents.history, contents.began)?,
            timeline,
            uncertain: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let seed = contents.seed ^ contents.number.rotate_left(32);
        let (mut clients, mut watchers) = (JoinSet::new(), JoinSet::new());
        let mut processes = 0..;
        let mut worker = || {
            let process = processes.next().unwrap_or(0);
            Worker::new(Arc::clone(&circle), process, seed.wrapping_add(process))
        };
        let mut all_keys = Vec::new();
        for workload in &contents.workloads {
            let (slots, uses_max) = match workload {
                Workload::Register => (register::SLOTS, register::USES_MAX),
                Workload::Counter => (counter::SLOTS, counter::USES_MAX),
                Workload::Append => (append::SLOTS, append::USES_MAX),
                Workload::Scan => (scan::SLOTS, scan::USES_MAX),
                Workload::Bank => (bank::SLOTS, bank::USES_MAX),
                Workload::Ttl => (ttl::SLOTS, ttl::USES_MAX),
                Workload::Watch => (watch::SLOTS, watch::USES_MAX),
            };
            let prefix = format!("{workload}/{:05}/", contents.number);
            let keys = Arc::new(Keys::new(prefix, slots, uses_max));
            for _ in 0..contents.clients {
                let (worker, keys) = (worker(), Arc::clone(&keys));
                match workload {
                    Workload::Register => clients.spawn(register::run(worker, keys)),
                    Workload::Counter => clients.spawn(counter::run(worker, keys)),
                    Workload::Append => clients.spawn(append::run(worker, keys)),
                    Workload::Scan => clients.spawn(scan::run(worker, keys)),
                    Workload::Bank => clients.spawn(bank::run(worker, keys)),
                    Workload::Ttl => clients.spawn(ttl::run(worker, keys)),
                    Workload::Watch => clients.spawn(watch::run(worker, keys)),
                };
            }
            if *workload == Workload::Watch {
                watchers.spawn(watch::follow(worker(), Arc::clone(&keys)));
            }
            all_keys.push((*workload, keys));
        }
        Ok(Self {
            number: contents.number,
            keys: all_keys,
            clients,
            watchers,
            closing: worker(),
            circle,
        })
    }

    /// Writes a line for people into the history.
    pub fn note(&self, text: &str) {
        self.circle.recorder.note(text);
    }

    /// Ends the clients, reads each key once more, and ends the history.
    ///
    /// It returns only when every key was read: whoever calls says how long that may take.
    ///
    /// # Errors
    /// The history could not be written.
    pub async fn end(mut self, ledger: &Mutex<Ledger>) -> io::Result<()> {
        self.circle.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended.map_err(io::Error::other)?;
        }
        for (workload, keys) in self.keys.clone() {
            if workload == Workload::Watch {
                self.write_last(&watch::last_key(&keys), None).await;
                while let Some(ended) = self.watchers.join_next().await {
                    ended.map_err(io::Error::other)?;
                }
            }
            let keys = keys.all();
            match workload {
                Workload::Bank => {
                    for account in keys.iter().flat_map(bank::accounts) {
                        self.read_last(account, ledger, false).await;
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
                Workload::Register
                | Workload::Counter
                | Workload::Append
                | Workload::Scan
                | Workload::Watch => {
                    for key in keys {
                        self.read_last(key, ledger, false).await;
                    }
                }
            }
        }
        self.circle.recorder.finish()
    }

    /// Writes a last value, perhaps for a while only.
    async fn write_last(&mut self, key: &Bytes, ttl: Option<Duration>) {
        loop {
            let value = self.closing.fresh_value();
            let put = Op::Put { value };
            let outcome = self.closing.ask_for(key.clone(), put, ttl).await;
            if matches!(outcome, Outcome::Ok(_)) {
                return;
            }
        }
    }

    /// Reads a key until there is an answer; or until it is gone, if it has to go.
    async fn read_last(&mut self, key: Bytes, ledger: &Mutex<Ledger>, must_go: bool) {
        let version = loop {
            let outcome = self.closing.ask(key.clone(), Op::Get).await;
            match outcome {
                Outcome::Ok(Response::Read { version, .. }) if version.is_none() || !must_go => {
                    break version;
                }
                _ => self.closing.pause().await,
            }
        };
        let is_certain = !self.circle.uncertain.lock().contains(&key);
        ledger.lock().add(self.number, key, version, is_certain);
    }
}
