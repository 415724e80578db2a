//! The task that drives the pure leader (`crate::leader`): timers, Raft proposals, and operators'
//! requests. It runs on every master and is idle until that master leads.

use std::sync::Arc;
use std::time::Duration;

use catena_daemon::essential;
use catena_proto::report::NodeFrame;
use catena_proto::time::Mono;
use catena_snapshots::SnapshotStore;
use futures::StreamExt;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tonic::Status;

use super::plan::chains::{self, Asked, Placed, Plan, Question};
use super::plan::nodes;
use super::admin::rollouts;
use super::snapshots;
use super::subscriptions::streams::{self, Streams};
use super::subscriptions::Heard;
use super::view::LeaderView;
use super::{Bootstrap, Inner, clock};
use crate::control::{self, Thing, Why};
use crate::leader::{self, TICK, TurnInput};
use crate::state::{Applied, Change, Command, MasterState};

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
    leader: leader::Leader,
    streams: Streams,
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
            work.streams
                .pace
                .brake(work.leader.observed(), ended.since(began), ended);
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
            leader: leader::Leader::new(now, None),
            streams: Streams::new(now),
            postponed: Vec::new(),
            viewers: Vec::new(),
            proposing: None,
        }
    }

    fn hear(&mut self, heard: Heard) {
        let now = clock::now();
        match heard {
            Heard::Opened(id, open, out) => {
                let (node, incarnation, version) =
                    (open.node, open.incarnation, open.position.version);
                match self.leader.on_open(now, id, open, &mut self.streams) {
                    Ok(()) => {
                        tracing::info!(%node, %incarnation, %version, "a node subscribed");
                        self.streams.insert(id, out);
                    }
                    Err(why) => {
                        tracing::warn!(%node, %incarnation, %why, "a second process with this node's id is turned away");
                        let _ = out.try_send(Err(streams::status_of(&why)));
                    }
                }
            }
            Heard::Frame(id, node, frame) => {
                if let NodeFrame::Outcome(outcome) = &frame
                    && let Some(first) = outcome.refused.first()
                {
                    let items = outcome.refused.len();
                    tracing::warn!(%node, items, item = first.index, why = first.reason, "a node refused an item of a push");
                }
                self.leader.on_frame(now, id, node, frame);
            }
            Heard::Closed(id, node) => {
                if self.leader.is_current(node, id) {
                    tracing::info!(%node, "a node's subscription is over");
                }
                self.leader.on_closed(now, id, node, &mut self.streams);
            }
            Heard::Asked(asked) => self.ask(asked),
            Heard::Viewed(answer) => self.viewers.push(answer),
            Heard::Wondered(thing, answer) => {
                let _ = answer.send(self.why(thing));
            }
        }
    }

    /// Runs one turn of the leader; returns the time of the next one.
    fn turn(&mut self, state: &Arc<MasterState>, bootstrap: Option<&Bootstrap>) -> Mono {
        let now = clock::now();
        let bootstrap = bootstrap.filter(|_| state.config().is_none());
        let create = bootstrap.map(|plan| Change::CreateCluster {
            cluster: self.inner.cluster,
            split_keys: plan.split_keys.clone(),
            replicas: plan.replicas,
            nodes: plan.nodes,
            settings: plan.settings.clone(),
        });
        self.proposing.take_if(|proposing| proposing.is_finished());
        let input = TurnInput {
            state,
            now,
            wall: clock::wall(),
            create: create.as_ref(),
            voters: &self.inner.raft.voters(),
            masters_level: self.inner.raft.level(),
            is_proposing: self.proposing.is_some(),
        };
        let turn = self.leader.turn(input, &mut self.streams);
        if self.proposing.is_none() {
            self.proposing = self.propose(turn.commands);
        }
        for asked in std::mem::take(&mut self.postponed) {
            self.ask(asked);
        }
        let leader = &self.leader;
        for answer in self.viewers.drain(..) {
            let (observed, since) = (leader.observed(), leader.since());
            let view = LeaderView::new(state, observed, &turn.found, since, leader.rollout(), now);
            let _ = answer.send(view);
        }
        match self.postponed.is_empty() {
            true => turn.next_at,
            false => now.next(TICK),
        }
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
                let plan = chains::plan(&state, self.leader.observed(), request, now, at);
                let dry_run = request.dry_run;
                self.answer(asked, plan, dry_run).map(Asked::Chain)
            }
            Asked::Node(asked) => {
                let request = &asked.request;
                let plan = nodes::plan(&state, self.leader.observed(), request, now, at);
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
            return rollouts::why(&state, self.leader.rollout());
        }
        let found = control::compare(&state, self.leader.observed(), now);
        let wall = clock::wall();
        control::why(
            thing,
            &state,
            self.leader.observed(),
            &found,
            self.leader.since(),
            now,
            wall,
        )
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        let led = clock::now().since(self.began);
        tracing::debug!(?led, "a term ends");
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
