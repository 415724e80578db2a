//! Administrative requests to the masters.

#![allow(clippy::disallowed_methods, reason = "runtime: timeouts")]

use std::time::Duration;

use bytes::Bytes;
use catena_proto::wire;
use catena_proto::wire::copies_client::CopiesClient;
use catena_proto::wire::quotas_client::QuotasClient;
use catena_proto::wire::scaling_client::ScalingClient;
use catena_proto::wire::standby_client::StandbyClient;
use catena_proto::wire::stop_request::Process;
use catena_proto::wire::stops_client::StopsClient;
use tonic::Streaming;

use super::{admin, error_at, status_message};
#[cfg(doc)]
use crate::Cause;
use crate::{Connector, Error};

/// A client for the masters of one cluster. It finds the leader for each request.
///
/// Each method's `timeout` covers finding the leader and waiting for its response.
#[derive(Clone, Debug)]
pub struct Masters {
    /// The `host:port` of each master, with the presumed leader first.
    pub(super) addrs: Vec<String>,
    pub(super) cluster: Bytes,
    pub(super) connector: Connector,
}

/// A stream of the control plane's events, from [`Masters::events`].
#[derive(Debug)]
pub struct Events {
    stream: Streaming<wire::ControlEvent>,
    addr: String,
}

impl Events {
    /// Returns the next event, or `None` after the last one requested.
    ///
    /// # Errors
    /// [`Cause::Unreachable`] if the stream broke. Call [`Masters::events`] again with the number
    /// of the last event received.
    pub async fn next(&mut self) -> Result<Option<wire::ControlEvent>, Error> {
        let next = self.stream.message().await;
        next.map_err(|status| error_at(&self.addr, status_message(&status)))
    }
}

impl Masters {
    /// Creates a client for the masters of `cluster`. `addrs` (`host:port`) are tried in order. No
    /// connection is made yet.
    #[must_use]
    pub fn new(addrs: Vec<String>, cluster: catena_proto::ids::ClusterId) -> Self {
        Self::new_with(Connector::default(), addrs, cluster)
    }

    /// Like [`Masters::new`], with the TLS settings and credentials of `connector`.
    #[must_use]
    pub fn new_with(
        connector: Connector,
        addrs: Vec<String>,
        cluster: catena_proto::ids::ClusterId,
    ) -> Self {
        Self {
            connector: connector.for_endpoints(&addrs),
            addrs,
            cluster: Bytes::copy_from_slice(&cluster.to_bytes()),
        }
    }

    /// Returns a client whose changes the masters accept only from the standby's follower `number`.
    #[doc(hidden)]
    #[must_use]
    pub fn for_follower(self, number: u64) -> Self {
        let connector = self.connector.for_follower(number);
        Self { connector, ..self }
    }

    /// Changes the members of a chain. With `dry_run`, only returns the effects.
    ///
    /// # Errors
    /// - [`Cause::Refused`]: a safety rule or the current state forbids the change.
    /// - [`Cause::NoSuch`]: the chain or node does not exist.
    /// - [`Cause::NoLeader`]: no leader responds within `timeout`.
    /// - [`Error::Unknown`]: the response was lost, and the change may have been made.
    pub async fn change_chain(
        &self,
        request: wire::ChangeChainRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeChainResponse, Error> {
        let request = wire::ChangeChainRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let is_change = !request.dry_run;
        self.call_leader(admin, timeout, is_change, async |mut admin| {
            admin.change_chain(request.clone()).await
        })
        .await
    }

    /// Drains, undrains, decommissions or forgets a node. With `dry_run`, only returns the effects.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn change_node(
        &self,
        request: wire::ChangeNodeRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeNodeResponse, Error> {
        let request = wire::ChangeNodeRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let is_change = !request.dry_run;
        self.call_leader(admin, timeout, is_change, async |mut admin| {
            admin.change_node(request.clone()).await
        })
        .await
    }

    /// Explains what `thing` (`chain/1`, `node/3` or `drain/3`) is waiting for, and what to do.
    ///
    /// # Errors
    /// [`Cause::NoSuch`] if the target does not exist, and [`Cause::NoLeader`] if no leader
    /// responds within `timeout`.
    pub async fn why(&self, thing: &str, timeout: Duration) -> Result<wire::WhyResponse, Error> {
        let request = wire::WhyRequest {
            cluster_id: self.cluster.clone(),
            thing: thing.to_owned(),
        };
        self.call_leader(admin, timeout, false, async |mut admin| {
            admin.why(request.clone()).await
        })
        .await
    }

    /// Pauses or resumes the controller `name`: `membership`, `placement`, `rollout` or `scaling`.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn switch_controller(
        &self,
        name: &str,
        paused: bool,
        timeout: Duration,
    ) -> Result<(), Error> {
        let request = wire::SwitchControllerRequest {
            cluster_id: self.cluster.clone(),
            name: name.to_owned(),
            paused,
        };
        let switch = async |is_change, timeout| {
            let switched = self.call_leader(admin, timeout, is_change, async |mut admin| {
                admin.switch_controller(request.clone()).await
            });
            switched.await.map(drop)
        };
        let began = tokio::time::Instant::now();
        match switch(true, timeout).await {
            // The request is idempotent, so it is then retried like a read.
            Err(error) if error.is_unknown() => {
                let left = timeout.saturating_sub(began.elapsed());
                switch(false, left).await.or(Err(error))
            }
            switched => switched,
        }
    }

    /// Returns the current and earlier versions of the cluster settings, newest first.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] if no leader responds within `timeout`.
    pub async fn settings(&self, timeout: Duration) -> Result<Vec<wire::SettingsEntry>, Error> {
        let request = wire::ListSettingsRequest {
            cluster_id: self.cluster.clone(),
        };
        self.call_leader(admin, timeout, false, async |mut admin| {
            admin.list_settings(request.clone()).await
        })
        .await
        .map(|response| response.versions)
    }

    /// Starts a rollout of new setting values. With `dry_run`, only returns the effects.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn change_settings(
        &self,
        request: wire::ChangeSettingsRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeSettingsResponse, Error> {
        let request = wire::ChangeSettingsRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let is_change = !request.dry_run;
        self.call_leader(admin, timeout, is_change, async |mut admin| {
            admin.change_settings(request.clone()).await
        })
        .await
    }

    /// Adds or removes a master, or transfers leadership. With `dry_run`, only returns the effects.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn change_masters(
        &self,
        request: wire::ChangeMastersRequest,
        timeout: Duration,
    ) -> Result<wire::ChangeMastersResponse, Error> {
        let request = wire::ChangeMastersRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let is_change = !request.dry_run;
        self.call_leader(admin, timeout, is_change, async |mut admin| {
            admin.change_masters(request.clone()).await
        })
        .await
    }

    /// Makes masters that were restored from a backup stop waiting for missing nodes. Returns the
    /// nodes that they were waiting for, in one sentence per chain. With `dry_run`, changes
    /// nothing.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    pub async fn thaw(&self, dry_run: bool, timeout: Duration) -> Result<Vec<String>, Error> {
        let request = wire::ThawMastersRequest {
            cluster_id: self.cluster.clone(),
            dry_run,
        };
        // The request is idempotent, so it is retried like a read.
        self.call_leader(admin, timeout, false, async |mut admin| {
            admin.thaw_masters(request.clone()).await
        })
        .await
        .map(|response| response.waits_for)
    }

    /// Returns a backup of the masters' state, as the contents of a backup file.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] if no leader responds within `timeout`, and [`Cause::Unreachable`] if
    /// the transfer breaks or gets stuck.
    pub async fn backup(&self, timeout: Duration) -> Result<Vec<u8>, Error> {
        let request = wire::BackupRequest {
            cluster_id: self.cluster.clone(),
        };
        let pending = self.find_and_call_leader(admin, timeout, false, async |mut admin| {
            admin.backup(request.clone()).await
        });
        let (response, addr) = pending.await?;
        let mut chunks = response.into_inner();
        let mut bytes = Vec::new();
        loop {
            let next = tokio::time::timeout(timeout, chunks.message()).await;
            match next {
                Err(_) => return Err(error_at(&addr, "the backup transfer is stuck")),
                Ok(Err(status)) => return Err(error_at(&addr, status_message(&status))),
                Ok(Ok(Some(chunk))) => bytes.extend_from_slice(&chunk.data),
                Ok(Ok(None)) => return Ok(bytes),
            }
        }
    }

    /// Returns the current or most recent settings rollout, or `None` if there has never been one.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] if no leader responds within `timeout`.
    pub async fn rollout(&self, timeout: Duration) -> Result<Option<wire::Rollout>, Error> {
        let request = wire::RolloutStatusRequest {
            cluster_id: self.cluster.clone(),
        };
        self.call_leader(admin, timeout, false, async |mut admin| {
            admin.rollout_status(request.clone()).await
        })
        .await
        .map(|response| response.rollout)
    }

    /// Pauses, resumes or aborts the current rollout and returns its new state. With `dry_run`,
    /// changes nothing.
    ///
    /// # Errors
    /// As [`Masters::change_chain`]; [`Cause::NoSuch`] if no rollout is in progress.
    pub async fn change_rollout(
        &self,
        request: wire::ChangeRolloutRequest,
        timeout: Duration,
    ) -> Result<Option<wire::Rollout>, Error> {
        let request = wire::ChangeRolloutRequest {
            cluster_id: self.cluster.clone(),
            ..request
        };
        let is_change = !request.dry_run;
        self.call_leader(admin, timeout, is_change, async |mut admin| {
            admin.change_rollout(request.clone()).await
        })
        .await
        .map(|response| response.rollout)
    }

    /// Streams the newest `limit` events after event number `after_no`; a `limit` of 0 selects all
    /// that are retained. With `follow`, the stream continues with new events.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] if no leader responds within `timeout`.
    pub async fn events(
        &self,
        follow: bool,
        after_no: u64,
        limit: u32,
        timeout: Duration,
    ) -> Result<Events, Error> {
        let request = wire::EventsRequest {
            cluster_id: self.cluster.clone(),
            follow,
            after_no,
            limit,
        };
        let pending = self.find_and_call_leader(admin, timeout, false, async |mut admin| {
            admin.events(request.clone()).await
        });
        let (response, addr) = pending.await?;
        Ok(Events {
            stream: response.into_inner(),
            addr,
        })
    }
}

/// Requests about the number of members that a chain should have, and that a write needs.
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
        self.call_leader(
            CopiesClient::new,
            timeout,
            !request.dry_run,
            async |mut copies| copies.set_replicas(request.clone()).await,
        )
        .await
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
        self.call_leader(
            CopiesClient::new,
            timeout,
            !request.dry_run,
            async |mut copies| copies.set_min_copies(request.clone()).await,
        )
        .await
    }
}

/// Requests about the quotas of prefixes and the limits of users.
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
        self.call_leader(QuotasClient::new, timeout, true, async |mut quotas| {
            quotas.change_quota(request.clone()).await
        })
        .await
    }

    /// Replaces the cluster's mode, as one step of `catena standby`. Returns the stored value.
    ///
    /// # Errors
    /// As [`Masters::change_chain`].
    #[doc(hidden)]
    pub async fn set_standby(
        &self,
        standby: wire::StandbyConfig,
        timeout: Duration,
    ) -> Result<Option<wire::StandbyConfig>, Error> {
        let request = wire::SetStandbyRequest {
            cluster_id: self.cluster.clone(),
            standby: Some(standby),
        };
        let call = self.call_leader(StandbyClient::new, timeout, true, async |mut service| {
            service.set_standby(request.clone()).await
        });
        Ok(call.await?.standby)
    }

    /// Returns all quotas, and their use as the nodes have last reported it.
    ///
    /// # Errors
    /// No leader responded in time, or the caller lacks the role `monitor`.
    pub async fn quotas(&self, timeout: Duration) -> Result<wire::ListQuotasResponse, Error> {
        let request = wire::ListQuotasRequest {
            cluster_id: self.cluster.clone(),
        };
        self.call_leader(QuotasClient::new, timeout, false, async |mut quotas| {
            quotas.list_quotas(request.clone()).await
        })
        .await
    }
}

/// Requests to the masters' scaling controller, which splits shards automatically.
impl Masters {
    /// Returns the policy of automatic splitting, and the shards that are too large or hot.
    ///
    /// # Errors
    /// [`Cause::NoLeader`] if no leader responds within `timeout`, and [`Cause::Refused`] if the
    /// masters refuse the caller.
    pub async fn scaling(&self, timeout: Duration) -> Result<wire::ScalingStatus, Error> {
        let request = wire::GetScalingRequest {
            cluster_id: self.cluster.clone(),
        };
        self.call_leader(ScalingClient::new, timeout, false, async |mut scaling| {
            scaling.get_scaling(request.clone()).await
        })
        .await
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
        self.call_leader(
            ScalingClient::new,
            timeout,
            !request.dry_run,
            async |mut scaling| scaling.change_scaling(request.clone()).await,
        )
        .await
    }
}

/// Requests whether a node or master may stop now.
// All three calls are idempotent, so they are retried like reads.
impl Masters {
    /// Returns whether `process` may stop now, without taking a permit.
    ///
    /// # Errors
    /// - [`Cause::NoSuch`]: the node or master does not exist.
    /// - [`Cause::NoLeader`]: no leader responds within `timeout`.
    /// - [`Cause::Refused`]: the masters refuse the caller.
    pub async fn check_stop(
        &self,
        process: Process,
        timeout: Duration,
    ) -> Result<wire::StopResponse, Error> {
        self.call_leader(StopsClient::new, timeout, false, async |mut stops| {
            stops.check_stop(self.stop_request(process)).await
        })
        .await
    }

    /// Returns whether `process` may stop now. With a yes, it counts as stopped in every other
    /// verdict, until it has restarted or its permit expires.
    ///
    /// # Errors
    /// As [`Masters::check_stop`]. The process may then have a permit all the same.
    pub async fn take_stop_permit(
        &self,
        process: Process,
        timeout: Duration,
    ) -> Result<wire::StopResponse, Error> {
        self.call_leader(StopsClient::new, timeout, false, async |mut stops| {
            stops.take_stop_permit(self.stop_request(process)).await
        })
        .await
    }

    /// Ends the permit of a process that will not stop after all, if it has one.
    ///
    /// # Errors
    /// As [`Masters::check_stop`].
    pub async fn release_stop_permit(
        &self,
        process: Process,
        timeout: Duration,
    ) -> Result<wire::StopResponse, Error> {
        self.call_leader(StopsClient::new, timeout, false, async |mut stops| {
            stops.release_stop_permit(self.stop_request(process)).await
        })
        .await
    }

    fn stop_request(&self, process: Process) -> wire::StopRequest {
        wire::StopRequest {
            cluster_id: self.cluster.clone(),
            process: Some(process),
            is_forwarded: false,
        }
    }
}
