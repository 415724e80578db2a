//! Turns on contended keys, for `transact` and the listeners. See `docs/internals/contention.md`.
//!
//! A turn only makes a conflict unlikely. No failure here is an error: the caller then runs without
//! a turn, after a random pause.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: ages, pauses, and the tasks that renew and end a turn"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::backoff::Backoff;
use catena_proto::call::CallResponse;
use catena_proto::conversion::frames::CallBodyRef;
use catena_proto::errors::Reason;
use catena_proto::op::{Command, Expect, Row};
use catena_proto::turn::{
    GrantRequest, Granted, HOLD_MAX, HOLD_MIN, RENEWED_HOLD_MAX, TurnRequest, {self},
};
use catena_proto::wire;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::call::unary::{chain_call, invalid_response, routed, timed};
use crate::context::ClientContext;
use crate::limits::{
    LATE_AFTER, PAUSE_MAX, PIPE_REQUEST_BYTES_MAX, REQUEST_OVERHEAD_BYTES_MAX, TURN_ATTEMPTS_MAX,
    TURN_BUSY_SHARD_WAIT, TURN_NEXT_SHARD_WAIT, TURN_RENEWAL_INTERVAL, TURNLESS_PAUSE_MIN,
};
use crate::node::Node;
use crate::plan::retry::AttemptError;
use crate::routing::topology::ChainHandle;
use crate::{Batch, Client, KeyRange, Value};

/// The keys that a batch is expected to name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// The keys that it may change.
    pub writes: BTreeSet<Bytes>,
    /// The keys that it depends on, whose rows a turn delivers.
    pub reads: BTreeSet<Bytes>,
    /// The ranges that it depends on.
    pub ranges: Vec<KeyRange>,
}

/// The age and past turns of one request, which it keeps across its attempts at the heads' queues.
#[derive(Debug)]
pub struct Contender {
    /// The time from which its age counts.
    since: Instant,
    /// The time for which its last turn was granted.
    hold: Option<Duration>,
    /// The longest pause after its next request that fails.
    pause_max: Backoff,
    /// True if its requests fail instead of waiting for a stuck turn.
    is_no_wait: bool,
    /// True if its last try has waited long for a turn while it held another.
    has_waited_long: bool,
}

/// The turns of one try, in all its shards. Dropping it ends them.
#[derive(Debug)]
pub struct Turn {
    client: Client,
    held: Vec<turn::Turn>,
    rows: BTreeMap<Bytes, Option<Value>>,
    /// The tasks that renew long turns. They stop when this is dropped.
    renewals: JoinSet<()>,
}

/// Makes a batch fail with [`Cause::TimedOut`](crate::Cause::TimedOut) as soon as it meets a
/// stuck lock, or a shard that is known to be unavailable.
#[must_use]
pub fn no_wait(mut batch: Batch) -> Batch {
    batch.queueing.no_wait = true;
    batch
}

impl Contender {
    /// Creates the state of a request whose first attempt began at `since`.
    #[must_use]
    pub const fn new(since: Instant) -> Self {
        Self {
            since,
            hold: None,
            pause_max: Backoff::new(TURNLESS_PAUSE_MIN, PAUSE_MAX),
            is_no_wait: false,
            has_waited_long: false,
        }
    }

    /// Makes its requests fail instead of waiting for a stuck turn, for a caller that has other
    /// work waiting behind them.
    #[must_use]
    pub const fn no_wait(mut self) -> Self {
        self.is_no_wait = true;
        self
    }

    /// Waits for a turn on `claim`, at most until `deadline`. `work` is the time that the last try
    /// took before it sent its batch.
    pub async fn take_turn(
        &mut self,
        client: &Client,
        claim: &Claim,
        work: Duration,
        deadline: Instant,
    ) -> Option<Turn> {
        // Q2: a holder that has let its turn run out goes to the back.
        let last_hold = self.hold.take();
        if last_hold.is_some_and(|hold| work > hold) {
            self.since = Instant::now();
        }
        // A turn that is sure to run out would only delay the other writers.
        if work < RENEWED_HOLD_MAX {
            // The last turn may have run out while its grant waited for a slow commit.
            let doubled = (2 * last_hold.unwrap_or_default()).min(HOLD_MAX);
            let hold = (HOLD_MIN + 2 * work).max(doubled).min(RENEWED_HOLD_MAX);
            if let Some(turn) = self.take_all(client, claim, hold, deadline).await {
                self.hold = Some(hold);
                return Some(turn);
            }
        }
        let random = client.shared().topology.env().seeds.next() as u16;
        let pause = self.pause_max.next_delay() * u32::from(random) / u32::from(u16::MAX);
        sleep_until(deadline.min(Instant::now() + pause)).await;
        None
    }

    /// Takes a turn in each shard. They follow in key order, like the locks of a transaction, so
    /// that no two holders wait for each other.
    async fn take_all(
        &mut self,
        client: &Client,
        claim: &Claim,
        hold: Duration,
        deadline: Instant,
    ) -> Option<Turn> {
        let shared = client.shared();
        let mut turn = Turn {
            client: client.clone(),
            held: Vec::new(),
            rows: BTreeMap::new(),
            renewals: JoinSet::new(),
        };
        // Only a try that got all its turns makes the next one hold its keys for longer, so a shard
        // that is blocked does not.
        let is_busy = std::mem::take(&mut self.has_waited_long);
        let (requests, mut first_granted_at) = (divide(shared, claim), None);
        for (later, (chain, mut request)) in (0..requests.len() as u32).rev().zip(requests) {
            let hold = hold + wait_for_shards(later, is_busy);
            request.hold = hold.min(HOLD_MAX);
            let Granted { turn: held, rows } =
                self.take(shared, &chain, &request, deadline).await?;
            first_granted_at.get_or_insert_with(Instant::now);
            if hold > HOLD_MAX {
                let renewal = TurnRequest {
                    renew: Some(held.token),
                    ..request.clone()
                };
                let renewing = renew(client.clone(), Arc::clone(&chain), renewal, hold);
                turn.renewals
                    .spawn_on(renewing, &shared.topology.env().runtime);
            }
            turn.held.push(held);
            let value = |row: Row| Value {
                value: row.value,
                version: row.version,
                shard: chain.shard,
                ttl: row.ttl,
                freshness: None,
            };
            let rows = rows.into_iter().flatten().map(|row| row.map(value));
            turn.rows.extend(request.reads.into_iter().zip(rows));
        }
        self.has_waited_long = first_granted_at?.elapsed() > TURN_NEXT_SHARD_WAIT;
        Some(turn)
    }

    async fn take(
        &self,
        shared: &ClientContext,
        chain: &ChainHandle,
        request: &TurnRequest,
        deadline: Instant,
    ) -> Option<Granted> {
        let head = chain.head()?;
        for _ in 0..TURN_ATTEMPTS_MAX {
            let request = TurnRequest {
                age: self.since.elapsed(),
                no_wait: self.is_no_wait,
                ..request.clone()
            };
            let span = request.span.clone();
            let refusal = match send(shared, chain, head, request.into(), deadline).await {
                Ok(granted) => return Some(granted),
                Err(AttemptError::Refused(refusal)) => refusal,
                Err(_) => return None,
            };
            if let Some(route) = refusal.chain.as_deref() {
                shared
                    .topology
                    .learn(std::slice::from_ref(route), &refusal.nodes);
            }
            match refusal.reason {
                Reason::NotReady => {}
                // The shard has been split, and the route of its upper half is not known yet.
                Reason::CrossShard => {
                    shared.refresher.want(&span.start);
                    return None;
                }
                _ => return None,
            }
        }
        None
    }
}

/// Returns the time by which a turn is prolonged for the waits in `later` shards.
fn wait_for_shards(later: u32, is_busy: bool) -> Duration {
    if is_busy {
        TURN_BUSY_SHARD_WAIT * later
    } else {
        TURN_NEXT_SHARD_WAIT * later.min(1)
    }
}

/// Q2: keeps a turn for `hold` in all. If this process stops, the head ends it after [`HOLD_MAX`].
async fn renew(client: Client, chain: Arc<ChainHandle>, mut renewal: TurnRequest, hold: Duration) {
    let Some(head) = chain.head() else {
        return;
    };
    let mut sent_at = Instant::now();
    let end = sent_at + hold;
    while sent_at + HOLD_MAX < end {
        sleep_until(sent_at + TURN_RENEWAL_INTERVAL).await;
        sent_at = Instant::now();
        renewal.hold = (end - sent_at).min(HOLD_MAX);
        let next = sent_at + TURN_RENEWAL_INTERVAL;
        // After a failure the next renewal may still be in time, and costs little if it is not.
        drop(send(client.shared(), &chain, head, renewal.clone().into(), next).await);
    }
}

/// Returns the request for each shard of `claim`, in key order. Keys without a route are left out.
fn divide(shared: &ClientContext, claim: &Claim) -> Vec<(Arc<ChainHandle>, TurnRequest)> {
    let topology = &shared.topology;
    let keys = claim.writes.iter().chain(&claim.reads);
    let mut chains = BTreeMap::<Bytes, Arc<ChainHandle>>::new();
    let mut add = |key: &Bytes| {
        let chain = topology.chain_for(key)?;
        let end = chain.range.end.clone();
        chains.entry(chain.range.start.clone()).or_insert(chain);
        end
    };
    keys.for_each(|key| drop(add(key)));
    for range in &claim.ranges {
        let mut next = Some(range.start.clone());
        while let Some(key) = next.filter(|key| range.contains(key)) {
            next = add(&key).filter(|end| *end > key);
        }
    }
    let request = |chain: Arc<ChainHandle>| {
        let within = |keys: &BTreeSet<Bytes>| {
            let from = keys.range::<Bytes, _>(&chain.range.start..);
            Vec::from_iter(from.take_while(|key| chain.range.contains(key)).cloned())
        };
        let ranges = claim
            .ranges
            .iter()
            .filter_map(|range| range.overlap(&chain.range));
        let request = TurnRequest::new(
            within(&claim.writes),
            within(&claim.reads),
            ranges.collect(),
        );
        Some((chain, request?))
    };
    chains.into_values().filter_map(request).collect()
}

/// Sends one request to the head: on its pipe, unless it is too large for that, or `head` is only a
/// member that forwards it.
pub(crate) async fn send(
    shared: &ClientContext,
    chain: &ChainHandle,
    head: &Node,
    request: GrantRequest,
    deadline: Instant,
) -> Result<Granted, AttemptError> {
    let weigh = |key: &Bytes| key.len() + REQUEST_OVERHEAD_BYTES_MAX;
    let weight = match &request {
        GrantRequest::Turn(turn) => {
            let ranges = turn.locks.ranges.iter();
            let bounds = ranges.flat_map(|range| range.end.iter().chain([&range.start]));
            let keys = turn.writes().chain(&turn.reads).chain(bounds);
            keys.map(weigh).sum()
        }
        GrantRequest::Stamp { key, .. } => weigh(key),
    };
    if weight > PIPE_REQUEST_BYTES_MAX || !chain.is_head(head.id()) {
        let message = wire::TurnRequest {
            header: Some(shared.header().into()),
            ..request.into()
        };
        let mut turns = wire::turns_client::TurnsClient::new(head.channel());
        let call = chain_call(
            chain,
            head,
            deadline,
            turns.take(routed(timed(message, deadline), chain)),
        );
        let response = Box::pin(shared.unless_removed(chain, head, LATE_AFTER, call)).await?;
        return Granted::try_from(response).map_err(|why| invalid_response(&why.to_string()));
    }
    let command = Command::Turn(request);
    let (body, span) = (
        CallBodyRef::Command(&command, None),
        Instant::now()..deadline,
    );
    match shared.pipe_call(chain, head, body, weight, span).await? {
        CallResponse::Turn(granted) => Ok(*granted),
        CallResponse::Refused(refusal) => Err(AttemptError::Refused(Box::new(refusal))),
        _ => Err(invalid_response("the node returned no turn")),
    }
}

impl Turn {
    /// Returns the rows that the heads have delivered. They may never be committed, so nothing may
    /// depend on them before a batch from [`Self::end_with`] has confirmed them.
    #[must_use]
    pub const fn rows(&self) -> &BTreeMap<Bytes, Option<Value>> {
        &self.rows
    }

    /// Makes `batch` the one that ends the turn.
    #[must_use]
    pub fn end_with(mut self, mut batch: Batch) -> Batch {
        // The batch does not reach the heads of the other turns.
        let is_reached = |held: &mut turn::Turn| {
            batch.inner.keys().any(|key| held.span.contains(key))
                || batch
                    .ranges
                    .iter()
                    .any(|range| range.overlap(&held.span).is_some())
        };
        let reached = self.held.extract_if(.., is_reached).collect();
        batch.queueing.turns = reached;
        batch
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        for held in self.held.drain(..) {
            // Any batch ends a turn. This one changes nothing, and names a key that its user may
            // read.
            let key = held.span.start.clone().max(Bytes::from_static(b"\0"));
            let mut batch = Batch::new().expect(key, Expect::Present);
            batch.queueing.turns.push(held);
            let client = self.client.clone();
            let runtime = &self.client.shared().topology.env().runtime;
            // After a failure, the turn runs out.
            runtime.spawn(async move { drop(client.batch(batch).await) });
        }
    }
}
