//! Sends the quota changes of Redis admins to the leader, on the connection of the subscription.
//!
//! The caller checks the client's rights. A node makes one call at a time and pauses between calls,
//! so no number of clients can overload the masters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::ConfigPosition;
use catena_proto::ids::ClusterId;
use catena_proto::internal::quota::QuotaChange;
use catena_proto::level::Level;
use catena_proto::redirect;
use catena_proto::wire::{self, quotas_client::QuotasClient};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};

use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::Topology;

/// The pause between calls, per node of the cluster, because each change is pushed to every node.
const PAUSE_PER_NODE: Duration = Duration::from_millis(50);
/// The longest pause. It lets a client set the limit and the policy in two commands.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The longest wait behind the changes of other clients.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The time limit of a call and of the push that follows. Many Redis clients wait five seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the node's config is checked for that push.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The reason why a quota change is not known to be in effect on this node.
#[derive(Clone, Debug, thiserror::Error)]
pub enum QuotaChangeError {
    /// The change is invalid.
    #[error("{0}")]
    Refused(String),
    /// The change was not made, because no leader is connected.
    #[error("this node does not reach the leader of the masters, which stores quotas")]
    NoLeader,
    /// The change was not made, because of the rate limit.
    #[error("other clients are changing quotas too often")]
    Busy,
    /// The change may still take effect.
    #[error("the masters did not confirm the change in time")]
    Unconfirmed,
}

/// A node's way to change quotas for its clients.
pub struct QuotaChanger {
    cluster: ClusterId,
    topology: Arc<Topology>,
    signals: Arc<ControlSignals>,
    /// The start of the last call. The lock is held during a call.
    called_at: Mutex<Option<Instant>>,
    /// True if a change with an unknown outcome may be missing from this node's config.
    is_in_doubt: AtomicBool,
}

impl std::fmt::Debug for QuotaChanger {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("QuotaChanger")
            .finish_non_exhaustive()
    }
}

impl QuotaChanger {
    pub(crate) fn new(
        cluster: ClusterId,
        topology: Arc<Topology>,
        signals: Arc<ControlSignals>,
    ) -> Self {
        Self {
            cluster,
            topology,
            signals,
            called_at: Mutex::default(),
            is_in_doubt: AtomicBool::new(false),
        }
    }

    /// Makes a change for the caller `actor`, and returns once this node's config has it.
    ///
    /// # Errors
    /// [`QuotaChangeError`]. A change that this node has already needs no master.
    pub async fn change(&self, change: QuotaChange, actor: String) -> Result<(), QuotaChangeError> {
        // The leader is asked even for such a change, because this node's config may be behind.
        let result = self.change_in_turn(&change, actor).await;
        if result.is_err() && self.is_in_effect(&change)? {
            return Ok(());
        }
        result
    }

    async fn change_in_turn(
        &self,
        change: &QuotaChange,
        actor: String,
    ) -> Result<(), QuotaChangeError> {
        let (arrived, config) = (Instant::now(), self.topology.config());
        if config.level < Level::RELEASE_0_6 {
            let why = "quotas need catena 0.6 on every node and master: finish the upgrade";
            return Err(QuotaChangeError::Refused(why.into()));
        }
        let turn = timeout(QUEUE_TIMEOUT, self.called_at.lock()).await;
        let mut called_at = turn.map_err(|_| QuotaChangeError::Busy)?;
        // Programs repeat their settings on every connection, and one call serves all that wait.
        if self.is_in_effect(change)? && *called_at > Some(arrived) {
            return Ok(());
        }
        if let Some(last) = *called_at {
            let nodes = u32::try_from(config.nodes.len()).unwrap_or(u32::MAX);
            sleep_until(last + PAUSE_MAX.min(PAUSE_PER_NODE * nodes)).await;
        }
        *called_at = Some(Instant::now());
        let called = timeout(CHANGE_TIMEOUT, self.call(change.clone(), actor)).await;
        let result = called.unwrap_or(Err(QuotaChangeError::Unconfirmed));
        match result {
            Ok(()) => self.is_in_doubt.store(false, Ordering::Relaxed),
            Err(QuotaChangeError::Unconfirmed) if !self.is_in_effect(change)? => {
                self.is_in_doubt.store(true, Ordering::Relaxed);
            }
            Err(_) => {}
        }
        result
    }

    async fn call(&self, change: QuotaChange, actor: String) -> Result<(), QuotaChangeError> {
        let channel = self.signals.master_channel.lock().clone();
        let mut leader = QuotasClient::new(channel.ok_or(QuotaChangeError::NoLeader)?);
        let request = wire::ChangeQuotaRequest {
            cluster_id: Bytes::copy_from_slice(&self.cluster.to_bytes()),
            actor,
            ..change.into()
        };
        let response = leader.change_quota(request).await;
        let response = response.map_err(|status| error_of(&status))?.into_inner();
        let position = response.position.ok_or(QuotaChangeError::Unconfirmed)?;
        while self.topology.config().position < ConfigPosition::from(position) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns true if the change is known to be in effect, and fails if it is invalid.
    fn is_in_effect(&self, change: &QuotaChange) -> Result<bool, QuotaChangeError> {
        let config = self.topology.config();
        let mut changed = config.quotas.clone();
        let applied = changed.apply(change);
        applied.map_err(|error| QuotaChangeError::Refused(error.to_string()))?;
        Ok(changed == config.quotas && !self.is_in_doubt.load(Ordering::Relaxed))
    }
}

fn error_of(status: &Status) -> QuotaChangeError {
    match status.code() {
        _ if redirect::leader_of(status).is_some() => QuotaChangeError::NoLeader,
        Code::ResourceExhausted => QuotaChangeError::Busy,
        Code::InvalidArgument
        | Code::FailedPrecondition
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented => QuotaChangeError::Refused(status.message().into()),
        _ => QuotaChangeError::Unconfirmed,
    }
}
