//! Heartbeat and election timers that replace openraft's. They affect only timing, not safety.
//!
//! openraft 0.9 uses one value as the heartbeat interval and as the timeout of an append, checks
//! its timers only every 1.5 intervals, and draws the election delay once per process. With a
//! timeout that suits a slow network, its failover would take twice as long as with these timers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::{Raft, ServerState};
use tokio::time::{Instant, sleep, sleep_until};

use super::timing::Timing;
use super::transport::peers::Peers;
use super::types::MasterRaft;

/// Sends heartbeats while this master leads and `paused` is not set. Returns when Raft stops.
pub(super) async fn heartbeats(raft: Raft<MasterRaft>, timing: Timing, paused: Arc<AtomicBool>) {
    let mut roles = raft.server_metrics();
    loop {
        let leads = roles.wait_for(|role| role.state == ServerState::Leader);
        if leads.await.is_err() {
            return;
        }
        sleep(timing.heartbeat_interval()).await;
        if !paused.load(Ordering::Relaxed) && raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

/// Starts an election whenever the leader has been silent for the election delay. Returns when Raft
/// stops.
pub(super) async fn elections(raft: Raft<MasterRaft>, timing: Timing, peers: Peers) {
    let draw = || timing.election_delay(getrandom::u32().unwrap_or(0));
    let mut delay = draw();
    let mut not_before = Instant::now() + timing.election_yield();
    loop {
        let now = Instant::now();
        // This queues behind the leader's messages, so a slow disk here causes no election.
        let seen = raft.with_raft_state(|state| {
            let voters = state.membership_state.effective().voter_ids().count();
            (state.server_state, voters, state.vote_last_modified())
        });
        let Ok((role, voters, vote_refreshed)) = seen.await else {
            return;
        };
        let last_contact = vote_refreshed.max(peers.snapshot_received_at());
        let mut due = last_contact
            .map_or(now, |last_contact| last_contact + delay)
            .max(not_before);
        if peers.has_longer_log() {
            due += timing.election_yield();
        }
        let due = match role {
            ServerState::Follower if voters == 1 => now,
            ServerState::Follower | ServerState::Candidate => due,
            ServerState::Leader | ServerState::Learner | ServerState::Shutdown => now + delay,
        };
        if now < due {
            sleep_until(due.min(now + delay)).await;
            continue;
        }
        peers.set_longer_log(false);
        if raft.trigger().elect().await.is_err() {
            return;
        }
        delay = draw();
        not_before = now + delay;
        sleep(timing.heartbeat_interval()).await;
    }
}
