//! Sends the quota changes of Redis admins to the leader, unless they are in effect already.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use catena_proto::config::ConfigPosition;
use catena_proto::quota::QuotaChange;
use catena_proto::wire::quotas_client::QuotasClient;
use catena_proto::wire::{self};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::leader_relay::{Relay, RelayError};

/// The interval at which the node's config is checked for the push of a change.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A node's way to change quotas for its clients.
#[derive(Debug)]
pub struct QuotaChanger {
    relay: Arc<Relay>,
    /// True if a change with an unknown outcome may be missing from this node's config.
    is_in_doubt: AtomicBool,
}

impl QuotaChanger {
    /// Returns the changer of a node. Its listener must have only one.
    #[must_use]
    pub const fn new(relay: Arc<Relay>) -> Self {
        let is_in_doubt = AtomicBool::new(false);
        Self { relay, is_in_doubt }
    }

    /// Makes a change for the caller `actor`, and returns once this node's config has it.
    ///
    /// # Errors
    /// [`RelayError`]. A change that this node has already needs no master.
    pub async fn change(&self, change: QuotaChange, actor: String) -> Result<(), RelayError> {
        // The leader is asked even for such a change, because this node's config may be behind.
        let result = self.change_in_turn(&change, actor).await;
        if result.is_err() && self.is_in_effect(&change)? {
            return Ok(());
        }
        result
    }

    async fn change_in_turn(&self, change: &QuotaChange, actor: String) -> Result<(), RelayError> {
        let arrived = Instant::now();
        let mut turn = self.relay.take_turn().await?;
        // Programs repeat their settings on every connection, and one call serves all that wait.
        if self.is_in_effect(change)? && *turn.called_at > Some(arrived) {
            return Ok(());
        }
        let call = |channel| self.call(channel, change.clone(), actor);
        let result = turn.call(call).await;
        match result {
            Ok(()) => self.is_in_doubt.store(false, Ordering::Relaxed),
            Err(RelayError::Unconfirmed) if !self.is_in_effect(change)? => {
                self.is_in_doubt.store(true, Ordering::Relaxed);
            }
            Err(_) => {}
        }
        result
    }

    async fn call(
        &self,
        channel: Channel,
        change: QuotaChange,
        actor: String,
    ) -> Result<(), RelayError> {
        let request = wire::ChangeQuotaRequest {
            cluster_id: self.relay.cluster_id(),
            actor,
            ..change.into()
        };
        let response = QuotasClient::new(channel).change_quota(request).await?;
        let position = response.into_inner().position;
        let position = ConfigPosition::from(position.ok_or(RelayError::Unconfirmed)?);
        while self.relay.topology.config().position < position {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns true if the change is known to be in effect, and fails if it is invalid.
    fn is_in_effect(&self, change: &QuotaChange) -> Result<bool, RelayError> {
        let config = self.relay.topology.config();
        let mut changed = config.quotas.clone();
        let applied = changed.apply(change);
        applied.map_err(|error| RelayError::Refused(error.to_string()))?;
        Ok(changed == config.quotas && !self.is_in_doubt.load(Ordering::Relaxed))
    }
}
