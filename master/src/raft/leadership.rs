//! Publishes whether this master is the leader and its state is up to date.
//!
//! Raft's leader role is not enough. A new leader may not have applied everything that its
//! predecessor committed, so it first passes a linearizable read barrier. A partitioned leader does
//! not learn that it was replaced, so it stops counting as leader when no majority responds. That
//! is not needed for safety, since its commands need a majority anyway.

use openraft::metrics::RaftMetrics;
use openraft::{Raft, ServerState};
use tokio::sync::watch;

use super::fatal::{Fatal, FatalSignal};
use super::timing::{BARRIER_RETRY, Timing};
use super::types::{MasterNode, MasterRaft, Term};
use catena_proto::ids::MasterId;

type Metrics = RaftMetrics<MasterId, MasterNode>;

/// Returns the current term if this master is Raft's leader and a majority has responded recently.
fn leads(metrics: &Metrics, timing: Timing) -> Option<Term> {
    let silence = metrics.millis_since_quorum_ack?;
    let responded = u128::from(silence) <= timing.silence_max().as_millis();
    let leads = metrics.state == ServerState::Leader && metrics.running_state.is_ok();
    (responded && leads).then(|| Term::new(metrics.current_term))
}

/// Keeps `leadership` up to date until Raft stops.
pub(super) async fn watch(
    raft: Raft<MasterRaft>,
    leadership: watch::Sender<Option<Term>>,
    fatal_signal: FatalSignal,
    timing: Timing,
) {
    let mut metrics = raft.metrics();
    loop {
        let (term, ended) = {
            let metrics = metrics.borrow_and_update();
            (leads(&metrics, timing), metrics.running_state.clone().err())
        };
        if let Some(why) = ended {
            leadership.send_replace(None);
            if !matches!(why, openraft::error::Fatal::Stopped) {
                // If a storage error caused this, it was reported first and takes precedence.
                fatal_signal.raise(Fatal::Raft {
                    why: why.to_string(),
                });
            }
            return;
        }
        let published = *leadership.borrow();
        if term.is_none() || term != published {
            leadership.send_if_modified(|published| published.take().is_some());
        }
        let Some(term) = term.filter(|_| term != published) else {
            if metrics.changed().await.is_err() {
                leadership.send_replace(None);
                return;
            }
            continue;
        };
        match raft.ensure_linearizable().await {
            // The next iteration checks that it still leads in this term.
            Ok(_) if leads(&metrics.borrow(), timing) == Some(term) => {
                leadership.send_replace(Some(term));
            }
            Ok(_) => {}
            Err(why) => {
                tracing::debug!(%why, %term, "leadership barrier failed; retrying");
                tokio::time::sleep(BARRIER_RETRY).await;
            }
        }
    }
}
