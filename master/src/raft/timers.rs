//! Drives the [`Elector`](super::elector::Elector): polls it, carries out its actions, and publishes
//! its verdict on this master. It replaces openraft's timers, and makes no decision itself.
//!
//! openraft 0.9 has no pre-vote, uses one value as the heartbeat interval and as the timeout of an
//! append, and neither sends nor handles a message while it waits for an fsync.

use catena_daemon::clock;
use catena_proto::ids::MasterId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::Raft;
use openraft::raft::VoteRequest;
use tokio::sync::watch;
use tokio::time::sleep;

use super::elections::{Elections, random};
use super::elector::Action;
use super::timing::Timing;
use super::transport::fetch::fetch;
use super::transport::network::{Network, Peer};
use super::transport::snapshots::SnapshotReceiver;
use super::types::{MasterRaft, Term, Vote};

/// The elector's verdict on this master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Standing {
    /// The term in which this master leads with the support of a majority.
    pub(super) leads_in: Option<Term>,
    /// True while this master waits unusually long for its disk.
    pub(super) has_stalled_disk: bool,
}

/// The task that drives a master's elector.
pub(super) struct Timers {
    pub(super) raft: Raft<MasterRaft>,
    pub(super) elections: Elections,
    pub(super) network: Network,
    pub(super) timing: Timing,
    pub(super) standing: watch::Sender<Standing>,
}

impl Timers {
    /// Runs until Raft stops.
    pub(super) async fn run(self) {
        let mut roles = self.raft.server_metrics();
        // Bounded: each request has a timeout, and the elector starts no other work while Raft or
        // the disk is blocked.
        let mut in_flight = FuturesUnordered::new();
        let mut actions = Vec::new();
        loop {
            let replicated = self.network.book.peers.take_replicated();
            let (poll_at, standing) = self.elections.with(|elector, local| {
                for (from, (vote, at)) in replicated {
                    elector.on_replicated(local, from, vote, at);
                }
                let poll_at = elector.poll(local, random(), &mut actions);
                let term = Term::new(local.vote.leader_id.term);
                let standing = Standing {
                    leads_in: elector.leads(local).then_some(term),
                    has_stalled_disk: elector.has_stalled_disk(local),
                };
                (poll_at, standing)
            });
            self.publish(standing);
            in_flight.extend(actions.drain(..).map(|action| self.perform(action)));
            let mut due = std::pin::pin!(sleep(poll_at.since(clock::now())));
            tokio::select! {
                () = &mut due => {}
                () = self.elections.poll_requested() => {}
                Some(()) = in_flight.next() => {}
                changed = roles.changed() => if changed.is_err() { break },
            }
        }
        self.publish(Standing::default());
    }

    fn publish(&self, standing: Standing) {
        self.standing.send_if_modified(|published| {
            match (published.has_stalled_disk, standing.has_stalled_disk) {
                (false, true) => tracing::warn!("a write has stalled: check this master's disk"),
                (true, false) => tracing::info!("the disk responds again"),
                _ => {}
            }
            std::mem::replace(published, standing) != standing
        });
    }

    /// Returns a client for a member of the Raft group.
    fn peer(&self, master: MasterId) -> Option<Peer> {
        let roles = self.raft.server_metrics();
        let roles = roles.borrow();
        let node = roles.membership_config.membership().get_node(&master)?;
        Some(self.network.peer(master, node))
    }

    async fn perform(&self, action: Action) {
        let timeout = self.timing.election_timeout();
        match action {
            Action::PreVote(to, round, request) => {
                let response = async { self.peer(to)?.pre_vote(&request, timeout).await }.await;
                self.elections
                    .with(|elector, _| elector.on_pre_vote_response(to, round, response));
            }
            Action::Vote(to, request) => {
                // Unlike a pre-vote, a vote waits for the voter's fsync.
                let timeout = timeout + self.timing.write_timeout();
                let response = async { self.peer(to)?.collect_vote(&request, timeout).await }.await;
                self.elections.with(|elector, local| {
                    elector.on_vote_response(local, to, request.vote, response.as_ref());
                });
            }
            Action::Ping(to, request) => {
                let response = async { self.peer(to)?.ping(&request, timeout).await }.await;
                self.elections
                    .with(|elector, local| elector.on_ping_response(local, to, response));
            }
            Action::Elect(vote) => drop(self.elect(vote).await),
            // An error means that Raft has stopped, which ends `run`.
            Action::Heartbeat => drop(self.raft.trigger().heartbeat().await),
            Action::ProbeDisk => self.elections.log().probe().await,
            Action::FetchLog(from) => {
                self.fetch_log(from).await;
                self.elections
                    .with(|elector, local| elector.on_fetch_ended(local));
            }
        }
    }

    /// Makes openraft campaign with exactly `vote`, so that it finds the votes collected for it.
    /// Returns `None` if Raft has stopped.
    async fn elect(&self, vote: Vote) -> Option<()> {
        // openraft campaigns in the term after its own, so a master that is further behind skips
        // ahead first, with a vote for no master.
        let previous = vote.leader_id.term - 1;
        let (own, last_log_id) = self.elections.log().position();
        if own.leader_id.term < previous {
            let skip = VoteRequest::new(Vote::new(previous, MasterId::ZERO), last_log_id);
            self.raft.vote(skip).await.ok()?;
        }
        let term = |state: &openraft::RaftState<_, _, _>| state.vote_ref().leader_id.term;
        // If the term has moved on, the collected votes are void, and a campaign would only disturb
        // the next leader.
        if self.raft.with_raft_state(term).await.ok()? == previous {
            tracing::info!(
                term = vote.leader_id.term,
                "a majority has voted for this master"
            );
            self.raft.trigger().elect().await.ok()?;
        }
        Some(())
    }

    async fn fetch_log(&self, from: MasterId) {
        let Some(source) = self.peer(from) else {
            return;
        };
        let snapshots = SnapshotReceiver::new(self.network.cluster);
        let timeout = self.timing.snapshot_chunk_timeout();
        match fetch(&self.raft, &snapshots, self.network.me, source, timeout).await {
            Ok(()) => tracing::warn!(
                %from,
                "copied the longer log of a master that failed to get elected: check that it can \
                 connect to the other masters"
            ),
            Err(error) => {
                let why = error.to_string();
                tracing::warn!(%from, why, "cannot copy the longer log of another master");
            }
        }
    }
}
