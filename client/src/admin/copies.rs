//! Requests about the number of members that a chain should have, and that a write needs.

use std::time::Duration;

use catena_proto::wire;
use catena_proto::wire::copies_client::CopiesClient;

use super::Masters;
use super::leader::Api;
use crate::{Channel, Error};

const COPIES: Api<CopiesClient<Channel>> = Api {
    client: CopiesClient::new,
    unsupported: Some("the masters do not support min_copies, which needs catena 0.6 or later"),
};

const REPLICAS: Api<CopiesClient<Channel>> = Api {
    client: CopiesClient::new,
    unsupported: Some("the masters cannot change the number of replicas before catena 0.7"),
};

impl Masters {
    /// Sets the desired number of members of every chain. With `dry_run`, only returns the effects
    /// and risks.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn set_replicas(
        &self,
        request: wire::SetReplicasRequest,
        timeout: Duration,
    ) -> Result<wire::SetReplicasResponse, Error> {
        let request = wire::SetReplicasRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        self.call_leader_on(REPLICAS, timeout, !request.dry_run, async |mut copies| {
            copies.set_replicas(request.clone()).await
        })
        .await
        .map(|(response, _)| response.into_inner())
    }

    /// Sets the number of members that must have a write on disk before it is acknowledged, for one
    /// chain or for all. With `dry_run`, only returns the effects and risks.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn set_min_copies(
        &self,
        request: wire::SetMinCopiesRequest,
        timeout: Duration,
    ) -> Result<wire::SetMinCopiesResponse, Error> {
        let request = wire::SetMinCopiesRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        self.call_leader_on(COPIES, timeout, !request.dry_run, async |mut copies| {
            copies.set_min_copies(request.clone()).await
        })
        .await
        .map(|(response, _)| response.into_inner())
    }
}
