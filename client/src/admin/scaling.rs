//! Requests to the masters' scaling controller, which splits shards automatically.

use std::time::Duration;

use catena_proto::wire;
use catena_proto::wire::scaling_client::ScalingClient;

use super::Masters;
use super::leader::Api;
#[cfg(doc)]
use crate::Cause;
use crate::{Channel, Error};

const SCALING: Api<ScalingClient<Channel>> = Api {
    client: ScalingClient::new,
    unsupported: Some("the masters do not support splitting, which needs catena 0.3 or later"),
};

impl Masters {
    /// Returns the policy of automatic splitting, and the shards that are too large or hot.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] if no leader responds within `timeout`, and [`Cause::Refused`] if the
    /// masters refuse the caller or are too old.
    pub async fn scaling(&self, timeout: Duration) -> Result<wire::ScalingStatus, Error> {
        let request = wire::GetScalingRequest {
            cluster_id: self.cluster.clone(),
        };
        self.call_leader_on(SCALING, timeout, false, async |mut scaling| {
            scaling.get_scaling(request.clone()).await
        })
        .await
        .map(|(response, _)| response.into_inner())
    }

    /// Turns automatic splitting on or off, or changes its thresholds. With `dry_run`, only returns
    /// the resulting policy.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn change_scaling(
        &self,
        request: wire::ChangeScalingRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeScalingResponse, Error> {
        let request = wire::ChangeScalingRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        self.call_leader_on(SCALING, timeout, !request.dry_run, async |mut scaling| {
            scaling.change_scaling(request.clone()).await
        })
        .await
        .map(|(response, _)| response.into_inner())
    }
}
