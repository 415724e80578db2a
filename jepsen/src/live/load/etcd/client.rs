//! One etcd client. It uses one listener at a time, and never sends a request twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_client::Channel;
use catena_proto::rng::Rng;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::{Shared, convert};
use crate::check::etcd::history::{Call, Op, Outcome, Record, Response, Txn};
use crate::live::load::Workload;
use crate::live::testbed::member::etcd_address;
use crate::live::timeline::OpOutcome;

/// The timeouts of calls. One abandons calls halfway, and the other outlasts the listener's own
/// limits, so that its errors arrive.
const TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(8)];
/// A client moves to another listener about once in this many calls.
const MOVE_ONE_IN: u64 = 30;
/// Pause after an error, which limits the calls of unknown outcome to a dead node.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Interval at which a long pause checks for the end of the segment.
const STOP_POLL: Duration = Duration::from_millis(100);

pub(super) const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

#[derive(Debug)]
pub(super) struct Client {
    pub(super) shared: Arc<Shared>,
    pub(super) rng: Rng,
    /// The index of the listener in use.
    listener: usize,
    channels: BTreeMap<usize, Channel>,
    /// The revision of the credentials with which `channels` connect.
    credentials_revision: u64,
}

impl Client {
    pub(super) fn new(shared: Arc<Shared>, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        Self {
            listener: rng.index(shared.segment.endpoints.len()),
            shared,
            rng,
            channels: BTreeMap::new(),
            credentials_revision: 0,
        }
    }

    /// Returns the ID of the node in use.
    pub(super) const fn node(&self) -> usize {
        self.listener + 1
    }

    /// Pauses for a random time, and until the reference has started. Returns false once the segment
    /// is stopping.
    pub(super) async fn should_continue(&mut self, pause_ms_max: u64) -> bool {
        let until = Instant::now() + Duration::from_millis(self.rng.below(pause_ms_max));
        while !self.shared.is_stopping() {
            let left = until.saturating_duration_since(Instant::now());
            if !left.is_zero() {
                sleep(left.min(STOP_POLL)).await;
            } else if self.shared.first_revision.load(Ordering::Relaxed) == 0 {
                sleep(STOP_POLL).await;
            } else {
                return true;
            }
        }
        false
    }

    /// Moves to another listener.
    pub(super) fn move_on(&mut self) {
        let listeners = self.shared.segment.endpoints.len().max(1);
        self.listener = (self.listener + 1 + self.rng.index(listeners - 1)) % listeners;
    }

    /// Closes the connection after an error, and moves to another listener.
    pub(super) async fn fail_over(&mut self) {
        self.channels.remove(&self.listener);
        self.move_on();
        sleep(RETRY_DELAY).await;
    }

    pub(super) fn channel(&mut self) -> Result<Channel, Status> {
        let segment = &self.shared.segment;
        let revision = segment.credentials.revision();
        if std::mem::replace(&mut self.credentials_revision, revision) != revision {
            self.channels.clear();
        }
        if let Some(channel) = self.channels.get(&self.listener) {
            return Ok(channel.clone());
        }
        let grpc = segment.endpoints.get(self.listener);
        let grpc = grpc.and_then(|addr| addr.parse().ok());
        let grpc = grpc.ok_or_else(|| Status::unavailable("the endpoint is no IP address"))?;
        let connector = segment.credentials.user(Workload::Etcd.name());
        let channel = connector.channel(&etcd_address(grpc).to_string());
        let channel = channel.map_err(|why| Status::unavailable(why.to_string()))?;
        self.channels.insert(self.listener, channel.clone());
        Ok(channel)
    }

    /// Makes one call, and counts it in the timeline.
    pub(super) async fn call<T, F>(
        &mut self,
        is_read: bool,
        send: impl FnOnce(Channel) -> F,
    ) -> Call<T>
    where
        F: Future<Output = Result<T, Status>>,
    {
        if self.rng.one_in(MOVE_ONE_IN) {
            self.move_on();
        }
        let shared = Arc::clone(&self.shared);
        let limit = TIMEOUTS[self.rng.index(TIMEOUTS.len())];
        let acknowledged = shared.compactions.acknowledged();
        let sent_ns = shared.segment.recorder.now_ns();
        let result = match self.channel() {
            Ok(channel) => timeout(limit, Box::pin(send(channel))).await,
            Err(status) => Ok(Err(status)),
        };
        let ended_ns = shared.segment.recorder.now_ns();
        let outcome = match result {
            Ok(Ok(response)) => Outcome::Ok(response),
            Ok(Err(status)) => self.outcome_of(&status),
            Err(_) => Outcome::Unknown(format!("no response within {limit:?}")),
        };
        let counted = match outcome {
            Outcome::Ok(_) | Outcome::Compacted | Outcome::LeaseEnded => OpOutcome::Ok,
            Outcome::Failed(_) => OpOutcome::Failed,
            Outcome::Unknown(_) => OpOutcome::Unknown,
        };
        let latency = Duration::from_nanos(ended_ns - sent_ns);
        (shared.segment.timeline).record_operation(is_read, counted, latency);
        let (compacted_min, compacted_max) = shared.compactions.bounds(acknowledged);
        let node = self.node();
        if counted != OpOutcome::Ok {
            self.fail_over().await;
        }
        Call {
            node,
            sent_ns,
            ended_ns,
            compacted_min,
            compacted_max,
            outcome,
        }
    }

    /// Returns the meaning of an error. Like etcd's clients, it goes by the text.
    pub(super) fn outcome_of<T>(&self, status: &Status) -> Outcome<T> {
        let text = status.message().to_owned();
        match status.message() {
            "etcdserver: mvcc: required revision has been compacted" => Outcome::Compacted,
            LEASE_NOT_FOUND => Outcome::LeaseEnded,
            NO_SPACE => {
                self.shared.compactions.note_full_disk();
                Outcome::Failed(text)
            }
            "etcdserver: no leader"
            | "etcdserver: too many requests"
            | "etcdserver: server stopped"
            // A node that has lost its data knows no users for a while.
            | "etcdserver: invalid auth token" => Outcome::Failed(text),
            "etcdserver: request timed out" => Outcome::Unknown(text),
            _ => {
                let is_from_listener = text.starts_with("etcdserver:") || text.starts_with("catena:");
                if is_from_listener && !text.starts_with("catena: the write took effect") {
                    self.record_unexpected(&text);
                }
                Outcome::Unknown(text)
            }
        }
    }

    pub(super) fn record_unexpected(&self, what: &str) {
        let (node, time_ns) = (self.node(), self.shared.segment.recorder.now_ns());
        let what = format!("node {node} at {time_ns}: {what}");
        self.shared.record(&Record::Unexpected(what));
    }

    /// Performs and records a transaction.
    pub(super) async fn txn(&mut self, txn: Txn) -> Outcome<Response> {
        let is_read = txn.ops().all(|op| matches!(op, Op::Range { .. }));
        let request = convert::request(&txn);
        let send = |channel| convert::send(channel, request);
        let call = self.call(is_read, send).await;
        let outcome = call.outcome.clone();
        match &outcome {
            Outcome::Ok(response) => {
                (self.shared.newest_revision).fetch_max(response.revision, Ordering::Relaxed);
            }
            Outcome::LeaseEnded => self.shared.ended_leases.lock().extend(txn.lease()),
            _ => {}
        }
        self.shared.record(&Record::Txn { txn, call });
        outcome
    }

    /// Performs and records a single operation.
    pub(super) async fn op(&mut self, op: Op) -> Outcome<Response> {
        let txn = Txn {
            success: vec![op],
            ..Txn::default()
        };
        self.txn(txn).await
    }
}
