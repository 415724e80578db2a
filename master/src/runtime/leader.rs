//! The leader's loop: hears nodes, keeps what it observed, compares, acts, pushes.
//!
//! It runs on every master and does nothing until its master leads. All that it
//! decides is decided by pure code: `control` (what to do), `push` (who is
//! owed what), `changes` (what an operator's request means). What it observed
//! begins anew with each term: a new leader takes nobody's word for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catena_daemon::essential;
use catena_proto::config::ConfigPosition;
use catena_proto::ids::{Generation, NodeId};
use catena_proto::report::{Deletion, MasterFrame, NodeOpen};
use catena_proto::time::Mono;
use catena_proto::wire;
use catena_snapshots::SnapshotStore;
use futures::StreamExt;
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tonic::Status;

use super::changes::{self, Asked, Placed, Plan, Question};
use super::nodes;
use super::pace::Pace;
use super::rollouts;
use super::snapshots;
use super::subscriptions::{Heard, Outgoing, SubscriptionId};
use super::views::LeaderView;
use super::{Bootstrap, Inner, clock};
use crate::control::{self, Action, Observed, Since, Thing, Why};
use crate::push::{Due, Pushes, everything, is_bulk, way};
use crate::rollout::Progress;
use crate::state::{Applied, Change, Command, Controller, MasterState};

/// Time passes for the loop in steps of this, when nothing else happens: a tenth of the shortest time that it judges
/// by (the silence of a link).
const TICK: Duration = Duration::from_millis(40);
/// Nodes hear that the leader lives in the first turn after this.
const ALIVE_EVERY: Duration = Duration::from_secs(1);
/// There is a turn by then, even with nothing to correct: less than half of what nodes wait for.
const ALIVE_WITHIN: Duration = Duration::from_millis(1_400);
/// Frames that the loop takes before it looks at the whole again.
const HEARD_AT_ONCE: usize = 512;
/// After a turn the loop rests for so many times as long as the turn took, so that however large the cluster is, a
/// master has most of a core for Raft and its connections; but for no longer than `REST_MAX`.
const REST_FACTOR: u32 = 3;
const REST_MAX: Duration = Duration::from_millis(250);
/// Commands of one turn that are proposed together: Raft takes them in order and syncs them in batches.
const PROPOSED_AT_ONCE: usize = 64;
/// Nodes find a new leader within this time; until then a change is not refused for want of evidence.
const EVIDENCE_COMES_WITHIN: Duration = control::limits::GRACE;

/// A node that is subscribed to this leader.
struct Subscriber {
    id: SubscriptionId,
    open: NodeOpen,
    out: Outgoing,
    heard_alive: Mono,
}

/// The loop's own things, for all terms.
pub(crate) struct Leader {
    inner: Arc<Inner>,
    heard: mpsc::Receiver<Heard>,
    bootstrap: Option<Bootstrap>,
    store: Option<SnapshotStore>,
}

/// What one term of leadership has.
struct Term {
    inner: Arc<Inner>,
    began: Mono,
    observed: Observed,
    since: Since,
    subscribers: BTreeMap<NodeId, Subscriber>,
    pushes: Pushes,
    /// Who got the last push: when the pace allows no more, the next turn goes on behind it.
    pushed_last: NodeId,
    rollout: Progress,
    pace: Pace,
    /// What operators asked before this leader had heard from the nodes.
    postponed: Vec<Asked>,
    /// Who wants to see what the leader sees, at the end of the turn.
    viewers: Vec<oneshot::Sender<LeaderView>>,
    /// Commands that are being proposed; the loop acts again when they are applied.
    proposing: Option<JoinHandle<()>>,
}

impl Leader {
    pub(crate) const fn new(
        inner: Arc<Inner>,
        heard: mpsc::Receiver<Heard>,
        bootstrap: Option<Bootstrap>,
        store: Option<SnapshotStore>,
    ) -> Self {
        Self {
            inner,
            heard,
            bootstrap,
            store,
        }
    }

    /// Leads whenever this master is the leader, until it stops.
    pub(crate) async fn run(mut self) {
        let inner = Arc::clone(&self.inner);
        let stopped = inner.stopped();
        tokio::pin!(stopped);
        let mut leading = inner.raft.leadership();
        loop {
            if leading.borrow_and_update().is_some() {
                tokio::select! {
                    () = self.lead(leading.clone()) => {}
                    () = &mut stopped => return,
                }
                continue;
            }
            tokio::select! {
                changed = leading.changed() => if changed.is_err() { return },
                // Whoever reaches a master that does not lead is sent away: dropping ends the stream.
                heard = self.heard.recv() => if heard.is_none() { return },
                () = &mut stopped => return,
            }
        }
    }

    async fn lead(&mut self, mut leading: watch::Receiver<Option<crate::raft::Term>>) {
        let term = *leading.borrow();
        tracing::info!(?term, "this master leads");
        let now = clock::now();
        let mut work = Term::new(Arc::clone(&self.inner), now);
        let mut states = self.inner.raft.states();
        let snapshots = self.store.clone().map(|store| {
            AbortOnDrop(essential::spawn(
                "snapshot store",
                snapshots::write(Arc::clone(&self.inner), store),
            ))
        });
        let mut rest_until = now;
        let mut turn_at = now.next(TICK);
        while *leading.borrow() == term {
            tokio::select! {
                heard = self.heard.recv() => match heard {
                    Some(heard) => work.hear(heard),
                    None => break,
                },
                _ = states.changed() => {}
                _ = leading.changed() => continue,
                () = tokio::time::sleep(turn_at.since(clock::now())) => {}
            }
            for _ in 0..HEARD_AT_ONCE {
                let Ok(heard) = self.heard.try_recv() else {
                    break;
                };
                work.hear(heard);
            }
            let began = clock::now();
            if began < rest_until {
                turn_at = rest_until;
                continue;
            }
            let state = Arc::clone(&states.borrow_and_update());
            turn_at = work.turn(&state, self.bootstrap.as_ref());
            let ended = clock::now();
            work.pace.brake(&work.observed, ended.since(began), ended);
            rest_until = ended.plus(REST_MAX.min(ended.since(began) * REST_FACTOR));
        }
        drop(snapshots);
        tracing::info!(?term, "this master leads no more");
    }
}

impl Term {
    fn new(inner: Arc<Inner>, now: Mono) -> Self {
        Self {
            inner,
            began: now,
            observed: Observed::new(now),
            since: Since::default(),
            subscribers: BTreeMap::new(),
            pushes: Pushes::default(),
            pushed_last: NodeId::ZERO,
            rollout: Progress::default(),
            pace: Pace::new(now),
            postponed: Vec::new(),
            viewers: Vec::new(),
            proposing: None,
        }
    }

    fn hear(&mut self, heard: Heard) {
        let now = clock::now();
        match heard {
            Heard::Opened(_, open, out) if self.is_impostor(&open, now) => {
                tracing::warn!(node = %open.node, disk = %open.disk, "a second process with this node's id is turned away");
                let why = format!(
                    "node {} is here already, with another disk: give this process a node id of its own, or stop the other one",
                    open.node
                );
                let _ = out.try_send(Err(catena_proto::redirect::change_refused(why)));
            }
            Heard::Opened(id, open, out) => {
                let node = open.node;
                tracing::info!(%node, incarnation = %open.incarnation, version = %open.position.version, "a node subscribed");
                self.observed.on_open(now, &open);
                self.pushes.opened(node, open.position);
                let subscriber = Subscriber {
                    id,
                    open,
                    out,
                    heard_alive: now,
                };
                // The one before it, if any, ends with its queue.
                self.subscribers.insert(node, subscriber);
            }
            Heard::Report(id, node, report) if self.is_present(id, node) => {
                self.observed.on_report(now, node, *report);
            }
            Heard::Outcome(id, node, outcome) if self.is_present(id, node) => {
                for refused in &outcome.refused {
                    tracing::warn!(%node, item = refused.index, why = refused.reason, "a node refused an item of a push");
                }
                self.pushes.answered(node, outcome.to);
                self.observed.on_outcome(now, node, outcome);
            }
            Heard::Held(id, node, config) if self.is_present(id, node) => {
                if config.cluster == self.inner.cluster {
                    self.observed.on_told(now, node, *config);
                }
            }
            Heard::Closed(id, node) if self.is_present(id, node) => {
                tracing::info!(%node, "a node's subscription is over");
                self.forget(now, node);
            }
            Heard::Asked(asked) => self.ask(asked),
            Heard::Viewed(answer) => self.viewers.push(answer),
            Heard::Wondered(thing, answer) => {
                let _ = answer.send(self.why(thing));
            }
            // Of a subscription that another one has replaced.
            Heard::Report(..) | Heard::Outcome(..) | Heard::Held(..) | Heard::Closed(..) => {}
        }
    }

    /// C4: another disk under the id of a node that is there and reports is another process, not a replaced disk.
    fn is_impostor(&self, open: &NodeOpen, now: Mono) -> bool {
        let held = self.subscribers.get(&open.node);
        held.is_some_and(|s| s.open.disk != open.disk) && self.observed.is_reporting(open.node, now)
    }

    fn is_present(&self, id: SubscriptionId, node: NodeId) -> bool {
        self.subscribers.get(&node).is_some_and(|s| s.id == id)
    }

    fn forget(&mut self, now: Mono, node: NodeId) {
        self.subscribers.remove(&node);
        self.pushes.closed(node);
        self.observed.on_closed(now, node);
    }

    /// One turn of monitor, compare, act; when the next one is, if nothing is heard until then.
    fn turn(&mut self, state: &Arc<MasterState>, bootstrap: Option<&Bootstrap>) -> Mono {
        let (now, at) = (clock::now(), clock::wall());
        let found = control::compare(state, &self.observed, now);
        self.since.note(&found, now);
        if self.proposing.as_ref().is_none_or(JoinHandle::is_finished) {
            let mut commands = self.beginnings(state, bootstrap, at);
            let newest = state.position();
            let is_bulk = state.config().is_some_and(|config| is_bulk(config));
            for action in control::act(state, &self.observed, &found, &self.since, now, at) {
                match action {
                    Action::Propose(command) => commands.push(command),
                    // When everybody is late, it is this master that is slow: each node gets what it lacks in its turn,
                    // and a whole large state for each would make it slower still (FAULTS 26).
                    Action::PushAgain(node) if is_bulk && !self.pushes.has(node, newest) => {}
                    Action::PushAgain(node) => self.pushes.again(node),
                }
            }
            commands.extend(self.rollout.turn(state, &self.observed, now, at));
            self.proposing = self.propose(commands);
        }
        for asked in std::mem::take(&mut self.postponed) {
            self.ask(asked);
        }
        match state.frozen() {
            Some(_) => self.ask_what_they_hold(now),
            None => self.push(state, now),
        }
        self.say_alive(control::deletions(state, &found, &self.since, now), now);
        for answer in self.viewers.drain(..) {
            let view = LeaderView::new(
                state,
                &self.observed,
                &found,
                &self.since,
                &self.rollout,
                now,
            );
            let _ = answer.send(view);
        }
        let is_quiet = found.is_empty()
            && self.proposing.is_none()
            && self.postponed.is_empty()
            && state.rollout().is_none();
        if is_quiet {
            self.quiet_until(now)
        } else {
            now.next(TICK)
        }
    }

    /// With nothing to correct, reports bring the turns: time alone makes a node silent, or has it miss its leader.
    fn quiet_until(&self, now: Mono) -> Mono {
        let silent = self
            .subscribers
            .keys()
            .filter_map(|node| self.observed.node(*node)?.silent_at());
        let unheard = self
            .subscribers
            .values()
            .map(|s| s.heard_alive.plus(ALIVE_WITHIN));
        let moments = silent.chain(unheard).filter(|at| *at > now);
        moments.fold(now.plus(ALIVE_WITHIN), Mono::min)
    }

    /// The cluster's creation, and registrations: what comes before any chain can be judged.
    fn beginnings(
        &self,
        state: &MasterState,
        bootstrap: Option<&Bootstrap>,
        at: crate::state::WallMs,
    ) -> Vec<Command> {
        let by_system = |cause: &str, change: Change| Command {
            at,
            by: Controller::System,
            cause: cause.to_owned(),
            change,
        };
        let Some(config) = state.config() else {
            let create = bootstrap.map(|plan| Change::CreateCluster {
                cluster: self.inner.cluster,
                split_keys: plan.split_keys.clone(),
                replicas: plan.replicas,
                nodes: plan.nodes,
                settings: plan.settings.clone(),
            });
            return create
                .map(|change| by_system("the masters were started with --bootstrap", change))
                .into_iter()
                .collect();
        };
        let opens = self.subscribers.values().map(|s| &s.open);
        let mut commands = control::registrations(config, opens, at);
        let masters = self.inner.raft.voters();
        if config.masters != masters {
            let ids: Vec<String> = masters.iter().map(|m| m.master.to_string()).collect();
            let cause = format!("the masters that vote are {}", ids.join(", "));
            commands.push(by_system(&cause, Change::SetMasters { masters }));
        }
        let masters = self.inner.raft.level();
        commands.extend(control::raise_level(
            state,
            &self.observed,
            masters,
            clock::now(),
            at,
        ));
        commands
    }

    fn propose(&self, commands: Vec<Command>) -> Option<JoinHandle<()>> {
        if commands.is_empty() {
            return None;
        }
        let inner = Arc::clone(&self.inner);
        Some(essential::spawn("proposals", async move {
            let proposals = commands.into_iter().map(|command| propose(&inner, command));
            let mut proposals = futures::stream::iter(proposals).buffered(PROPOSED_AT_ONCE);
            while proposals.next().await == Some(true) {}
        }))
    }

    fn ask(&mut self, asked: Asked) {
        let (state, now, at) = (self.inner.state(), clock::now(), clock::wall());
        let later = match asked {
            Asked::Chain(asked) => {
                let request = &asked.request;
                let plan = changes::plan(&state, &self.observed, request, now, at);
                let dry_run = request.dry_run;
                self.answer(asked, plan, dry_run).map(Asked::Chain)
            }
            Asked::Node(asked) => {
                let request = &asked.request;
                let plan = nodes::plan(&state, &self.observed, request, now, at);
                let dry_run = request.dry_run;
                self.answer(asked, plan, dry_run).map(Asked::Node)
            }
        };
        self.postponed.extend(later);
    }

    /// Answers a question and carries out what is planned; or gives the question back, to be looked at again.
    fn answer<Q, R: Placed + Send + 'static>(
        &self,
        asked: Question<Q, R>,
        plan: Result<Plan<R>, Status>,
        dry_run: bool,
    ) -> Option<Question<Q, R>> {
        let answer = match plan {
            // A new leader has no evidence yet (M2): it hears from the nodes first.
            Err(_) if clock::now().since(self.began) < EVIDENCE_COMES_WITHIN => return Some(asked),
            Ok(plan) if !dry_run => {
                let inner = Arc::clone(&self.inner);
                essential::spawn("operator change", async move {
                    let _ = asked.answer.send(carry_out(&inner, plan).await);
                });
                return None;
            }
            Ok(plan) => Ok(plan.response),
            Err(why) => Err(why),
        };
        let _ = asked.answer.send(answer);
        None
    }

    fn why(&self, thing: Thing) -> Option<Why> {
        let (state, now) = (self.inner.state(), clock::now());
        if thing == Thing::Rollout {
            return rollouts::why(&state, &self.rollout);
        }
        let found = control::compare(&state, &self.observed, now);
        let wall = clock::wall();
        control::why(
            thing,
            &state,
            &self.observed,
            &found,
            &self.since,
            now,
            wall,
        )
    }

    /// Sends what is due, as far as the pace allows; what is left is due again in the next turn.
    fn push(&mut self, state: &MasterState, now: Mono) {
        let Some(config) = state.config() else {
            return;
        };
        let newest = state.position();
        // Many nodes hold the same state, and get the same frame.
        let mut frames: BTreeMap<ConfigPosition, wire::MasterFrame> = BTreeMap::new();
        let mut all = self.pushes.due(newest);
        let served = all.partition_point(|(node, _)| *node <= self.pushed_last);
        all.rotate_left(served);
        for (node, due) in all {
            let frame = match due {
                Due::Since(held) => frames
                    .entry(held)
                    .or_insert_with(|| match way(state, held) {
                        Some(delta) => MasterFrame::Push(delta).into(),
                        None => MasterFrame::ReadSnapshot(newest).into(),
                    }),
                Due::Anew(held) => &mut MasterFrame::Push(everything(config, held)).into(),
            };
            if !self.pace.allows(frame.encoded_len()) {
                break;
            }
            let ends = matches!(
                frame.frame,
                Some(wire::master_frame::Frame::ReadSnapshot(_))
            );
            self.pushed_last = node;
            self.send(node, frame.clone(), now);
            if ends {
                // It comes back with what it has read.
                self.forget(now, node);
                continue;
            }
            self.pushes.sent(node, newest);
            self.observed.on_pushed(now, node, newest);
        }
    }

    /// A restored state is pushed to nobody: nodes know more than it does.
    fn ask_what_they_hold(&mut self, now: Mono) {
        // Also the generation of an earlier restore of the same backup was the moment at which it began.
        let beyond = Generation::new(clock::wall().0);
        for node in control::to_ask(&self.observed, now) {
            if !self.pace.allows(0) {
                return;
            }
            let beyond = self.observed.on_asked(now, node, beyond);
            self.send(node, MasterFrame::Tell(beyond).into(), now);
        }
    }

    /// Sends heartbeats, which carry the permissions to delete replicas.
    fn say_alive(&mut self, mut deletions: BTreeMap<NodeId, Vec<Deletion>>, now: Mono) {
        let quiet: Vec<NodeId> = self
            .subscribers
            .iter()
            .filter(|(_, s)| now.since(s.heard_alive) >= ALIVE_EVERY)
            .map(|(node, _)| *node)
            .collect();
        for node in quiet {
            let frame = deletions
                .remove(&node)
                .map_or(MasterFrame::Alive, MasterFrame::Delete);
            self.send(node, frame.into(), now);
        }
    }

    /// A node whose queue is full does not read: its subscription is over.
    fn send(&mut self, node: NodeId, frame: wire::MasterFrame, now: Mono) {
        let Some(subscriber) = self.subscribers.get_mut(&node) else {
            return;
        };
        subscriber.heard_alive = now;
        if subscriber.out.try_send(Ok(frame)).is_err() {
            self.forget(now, node);
        }
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        let led = clock::now().since(self.began);
        tracing::debug!(?led, nodes = self.subscribers.len(), "a term ends");
    }
}

/// Proposes one command and tells what came of it; false if Raft did not take it.
async fn propose(inner: &Inner, command: Command) -> bool {
    let cause = command.cause.clone();
    let change = format!("{:?}", command.change);
    match inner.raft.propose(command).await {
        Ok(Applied::Refused(why)) => {
            tracing::debug!(%why, cause, change, "a command was refused");
        }
        Ok(Applied::Changed(_)) => tracing::info!(cause, change, "done"),
        Ok(Applied::Kept) => tracing::debug!(cause, change, "kept"),
        Err(why) => {
            tracing::warn!(%why, cause, change, "a command was not proposed");
            return false;
        }
    }
    true
}

async fn carry_out<R: Placed>(inner: &Inner, plan: Plan<R>) -> Result<R, Status> {
    for command in plan.commands {
        match inner.raft.propose(command).await {
            Ok(Applied::Refused(why)) => {
                return Err(catena_proto::redirect::change_refused(why.to_string()));
            }
            Ok(_) => {}
            Err(why) => return Err(inner.unproposed(&why)),
        }
    }
    let mut response = plan.response;
    response.place(inner.state().position());
    Ok(response)
}

/// A task that ends with its owner.
struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
