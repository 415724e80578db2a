//! Waiting for a change that the masters have committed to take effect.
//!
//! Each wait polls the cluster, reports [`Progress`] to a callback after every poll, and retries
//! polls that fail, as they do during restarts and elections. No wait has a time limit: wrap it in
//! `tokio::time::timeout`. Dropping a wait does not cancel the change.

#![allow(clippy::disallowed_methods, reason = "runtime: sleeps between polls")]

mod chain;
mod copies;
mod masters;
mod merge;
mod node;
mod rollout;
mod split;

use std::ops::ControlFlow;
use std::time::Duration;

pub use self::chain::ChainGoal;
pub use self::masters::MastersGoal;
use super::monitor::Needs;
use super::{ClusterMonitor, ClusterView};

/// Pause between two polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest such pause. A poll costs every node some work while the change already loads them,
/// so a long wait pauses for a tenth of the time that it has taken.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The state of a change that has not taken effect yet.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Progress {
    /// A human-readable description of the step that is pending.
    pub message: String,
    /// The completed fraction, from 0 to 1, if it is known.
    pub fraction: Option<f64>,
}

impl Progress {
    fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            fraction: None,
        }
    }

    fn no_leader() -> Self {
        Self::new("waiting for the masters to elect a leader")
    }
}

/// The error of a wait whose change will not complete: the masters abandoned the change, or an
/// operator canceled it. [`Masters::events`](super::Masters::events) has the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the change was canceled by an operator or abandoned by the masters")]
#[non_exhaustive]
pub struct ChangeCanceled;

/// The result of checking one poll: `Break` with the wait's result, or `Continue` with its
/// progress.
type Check<T> = ControlFlow<T, Progress>;

/// Returns a check result that continues the wait and reports `message` as progress.
fn pending<T>(message: String) -> Check<T> {
    ControlFlow::Continue(Progress::new(message))
}

impl ClusterMonitor {
    /// Polls the cluster until `check` returns `Break`, and returns that value.
    async fn poll_until<T>(
        &self,
        on_progress: impl FnMut(&Progress),
        check: impl FnMut(&ClusterView) -> Check<T>,
    ) -> T {
        self.poll_for_until(Needs::LiveProcesses, on_progress, check)
            .await
    }

    /// Like [`Self::poll_until`], for a `check` that may need fewer responses.
    async fn poll_for_until<T>(
        &self,
        needs: Needs,
        mut on_progress: impl FnMut(&Progress),
        mut check: impl FnMut(&ClusterView) -> Check<T>,
    ) -> T {
        let began = tokio::time::Instant::now();
        loop {
            match self.poll_for(needs).await.map(|view| check(&view)) {
                Ok(ControlFlow::Break(result)) => return result,
                Ok(ControlFlow::Continue(progress)) => on_progress(&progress),
                Err(error) => on_progress(&Progress::new(error.to_string())),
            }
            let pause = began.elapsed() / 10;
            tokio::time::sleep(pause.clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)).await;
        }
    }
}
