//! Requests about the quotas of prefixes and the limits of users.

use std::time::Duration;

use catena_proto::wire;
use catena_proto::wire::quotas_client::QuotasClient;

use super::Masters;
use super::leader::Api;
use crate::{Channel, Error};

const QUOTAS: Api<QuotasClient<Channel>> = Api {
    client: QuotasClient::new,
    unsupported: Some("the masters do not support quotas, which need catena 0.6 or later"),
};

impl Masters {
    /// Sets or removes the quota of a prefix or the limits of a user. The nodes enforce the change
    /// shortly after this returns.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn change_quota(
        &self,
        request: wire::ChangeQuotaRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeQuotaResponse, Error> {
        let request = wire::ChangeQuotaRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        self.call_leader_on(QUOTAS, timeout, true, async |mut quotas| {
            quotas.change_quota(request.clone()).await
        })
        .await
        .map(|(response, _)| response.into_inner())
    }

    /// Returns all quotas, and their use as the nodes have last reported it.
    ///
    /// # Errors
    /// No leader responded in time, or the caller lacks the role `monitor`.
    pub async fn quotas(&self, timeout: Duration) -> Result<wire::ListQuotasResponse, Error> {
        let request = wire::ListQuotasRequest {
            cluster_id: self.cluster.clone(),
        };
        self.call_leader_on(QUOTAS, timeout, false, async |mut quotas| {
            quotas.list_quotas(request.clone()).await
        })
        .await
        .map(|(response, _)| response.into_inner())
    }
}
