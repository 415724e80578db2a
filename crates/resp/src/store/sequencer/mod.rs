//! The one place where the groups of all nodes queue for a contended row.
//!
//! A group takes a ticket from the sequencer, runs, sends its own batch, and returns the ticket with
//! a forecast, on which the next group runs at once. No command leaves its node, and every batch
//! keeps its conditions. So nothing here may affect a result: a group that gets no ticket in time
//! runs without one.

mod election;
mod messages;
mod queues;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

pub(crate) use self::messages::GREETING;
use self::messages::{Grant, Request};
use self::queues::{HOLD_MAX, Peer, Queues};
use super::Store;
use crate::node::{Dialer, Node};
use crate::reply::Reply;
use crate::transaction::Forecast;

/// Conflicts on a row from which its groups take tickets. A rare conflict is cheaper than they are.
const CONFLICTS_MIN: u32 = 3;
/// Time without a conflict or a rival's forecast after which a row is no longer contended.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of contended rows of one node.
const CONTENDED_ROWS_MAX: usize = 256;
/// Time for which a group waits for its ticket.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// Time for which a row's groups take no tickets after such a wait was in vain.
const BACKOFF: Duration = Duration::from_secs(1);
/// Maximum number of unsent messages on one connection. A further one is dropped.
const MESSAGES_MAX: usize = 1024;
/// This listener, in its own queues.
const LOCAL: Peer = 0;

const _: () = assert!(HOLD_MAX.as_millis() < WAIT_MAX.as_millis());

/// A listener's part in sequencing: as a client of the sequencer, and as the sequencer if elected.
#[derive(Debug)]
pub(crate) struct Sequencer {
    internal: Store,
    /// The value of the sequencer's row while this listener is elected.
    record: Bytes,
    dialer: Option<Arc<dyn Dialer>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    contended: BTreeMap<Bytes, Contention>,
    /// True while the task of [`election::run`] exists.
    is_electing: bool,
    route: Option<Route>,
    /// This listener's groups that wait for a grant, by ticket.
    waiting: HashMap<u64, oneshot::Sender<Grant>>,
    /// The last number that was given to a ticket or a follower.
    serial: u64,
    queues: Queues,
    followers: HashMap<Peer, mpsc::Sender<Grant>>,
}

#[derive(Debug)]
struct Contention {
    conflicts: u32,
    /// The time of the last sign of another writer.
    seen: Instant,
    /// The end of the backoff, or an earlier time.
    resumes: Instant,
}

impl Contention {
    fn is_current(&self, now: Instant) -> bool {
        now - self.seen < CONTENTION_TIMEOUT
    }

    fn needs_sequencer(&self, now: Instant) -> bool {
        self.conflicts >= CONFLICTS_MIN && self.is_current(now)
    }
}

/// The way to the elected sequencer.
#[derive(Clone, Debug)]
enum Route {
    Local,
    Remote(mpsc::Sender<Request>),
}

impl State {
    fn send(&mut self, route: &Route, request: Request) {
        match route {
            Route::Local => self.step(LOCAL, request),
            // The timeouts cover a lost message.
            Route::Remote(requests) => drop(requests.try_send(request)),
        }
    }

    fn step(&mut self, peer: Peer, request: Request) {
        if let Some((peer, grant)) = self.queues.step(Instant::now(), peer, request) {
            self.deliver(peer, grant);
        }
    }

    fn deliver(&mut self, peer: Peer, grant: Grant) {
        if let Some(follower) = self.followers.get(&peer) {
            drop(follower.try_send(grant));
        } else if peer == LOCAL
            && let Some(group) = self.waiting.remove(&grant.ticket)
        {
            drop(group.send(grant));
        }
    }

    fn has_contention(&self) -> bool {
        let now = Instant::now();
        self.contended.values().any(|row| row.needs_sequencer(now))
    }
}

impl Sequencer {
    pub(super) fn new(internal: Store, node: &Node) -> Self {
        Self {
            internal,
            record: election::record_of(&node.peer_addr),
            dialer: node.dialer.clone(),
            state: Mutex::default(),
        }
    }

    /// Records that a batch has failed on `row`.
    pub(super) fn note_conflict(self: &Arc<Self>, row: &Bytes) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.contended.retain(|_, row| row.is_current(now));
        if state.contended.len() >= CONTENDED_ROWS_MAX && !state.contended.contains_key(row) {
            return;
        }
        let contention = state.contended.entry(row.clone()).or_insert(Contention {
            conflicts: 0,
            seen: now,
            resumes: now,
        });
        (contention.conflicts, contention.seen) = (contention.conflicts.saturating_add(1), now);
        if contention.needs_sequencer(now) && !std::mem::replace(&mut state.is_electing, true) {
            tokio::spawn(election::run(Arc::clone(self)));
        }
    }

    /// Returns true if there is a sequencer to ask. Without recent conflicts there is none.
    pub(super) fn is_connected(&self) -> bool {
        self.state.lock().route.is_some()
    }

    /// Returns the row for which a group with these rows should take a ticket.
    pub(super) fn contended_row(&self, rows: Vec<&Bytes>) -> Option<Bytes> {
        let (state, now) = (self.state.lock(), Instant::now());
        let is_contended = |row: &&Bytes| {
            let contention = state.contended.get(*row);
            contention.is_some_and(|known| known.needs_sequencer(now) && known.resumes <= now)
        };
        rows.into_iter().filter(is_contended).min().cloned()
    }

    /// Waits for a ticket, and returns it with the forecast of the group before.
    pub(super) async fn take(&self, row: Bytes) -> Option<(Ticket<'_>, Forecast)> {
        let (sender, granted) = oneshot::channel();
        let ticket = {
            let mut state = self.state.lock();
            let route = state.route.clone()?;
            state.serial += 1;
            let number = state.serial;
            state.waiting.insert(number, sender);
            let request = Request::Take {
                row: row.clone(),
                ticket: number,
            };
            state.send(&route, request);
            Ticket {
                sequencer: self,
                route,
                row,
                number,
                forecast: Forecast::default(),
            }
        };
        let grant = timeout(WAIT_MAX, granted).await;
        if let Some(contention) = self.state.lock().contended.get_mut(&ticket.row) {
            match &grant {
                Ok(Ok(grant)) if grant.has_rival => contention.seen = Instant::now(),
                Ok(_) => {}
                Err(_) => contention.resumes = Instant::now() + BACKOFF,
            }
        }
        Some((ticket, grant.ok()?.ok()?.forecast))
    }

    /// Accepts another listener, unless its greeting is meant for another process.
    pub(crate) fn accept(self: &Arc<Self>, record: &[u8]) -> Option<Follower> {
        if record != self.record {
            return None;
        }
        let (sender, grants) = mpsc::channel(MESSAGES_MAX);
        let mut state = self.state.lock();
        state.serial += 1;
        let peer = state.serial;
        state.followers.insert(peer, sender);
        Some(Follower {
            sequencer: Arc::clone(self),
            peer,
            grants,
        })
    }

    fn has_contention(&self) -> bool {
        self.state.lock().has_contention()
    }

    /// Returns false if the election's task must end. The next contended row starts another.
    fn continues_election(&self) -> bool {
        let mut state = self.state.lock();
        state.is_electing = state.has_contention();
        state.is_electing
    }

    /// Changes the route. The groups that wait on the old one run without a ticket.
    fn set_route(&self, route: Option<Route>) {
        let mut state = self.state.lock();
        state.route = route;
        state.waiting.clear();
    }
}

/// A position in a row's queue. Dropping it lets the next group run.
#[derive(Debug)]
pub(super) struct Ticket<'a> {
    sequencer: &'a Sequencer,
    route: Route,
    pub(super) row: Bytes,
    number: u64,
    /// The forecast for the next group.
    pub(super) forecast: Forecast,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let request = Request::Return {
            row: std::mem::take(&mut self.row),
            ticket: self.number,
            forecast: std::mem::take(&mut self.forecast),
        };
        let mut state = self.sequencer.state.lock();
        state.waiting.remove(&self.number);
        state.send(&self.route, request);
    }
}

/// The sequencer's end of another listener's connection. Dropping it returns all its tickets.
#[derive(Debug)]
pub(crate) struct Follower {
    sequencer: Arc<Sequencer>,
    peer: Peer,
    grants: mpsc::Receiver<Grant>,
}

impl Follower {
    /// Handles a message. Returns false if it is malformed.
    pub(crate) fn receive(&self, words: &[Bytes]) -> bool {
        let step = |request| self.sequencer.state.lock().step(self.peer, request);
        Request::decode(words).map(step).is_some()
    }

    /// Waits for the next message to send. It is safe to cancel.
    pub(crate) async fn next_message(&mut self) -> Option<Reply> {
        Some(self.grants.recv().await?.encode())
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let mut state = self.sequencer.state.lock();
        state.followers.remove(&self.peer);
        for (peer, grant) in state.queues.remove_peer(Instant::now(), self.peer) {
            state.deliver(peer, grant);
        }
    }
}
