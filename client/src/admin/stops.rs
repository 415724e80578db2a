//! Requests whether a node or master may stop now.

use std::time::Duration;

use catena_proto::wire;
use catena_proto::wire::stop_request::Process;
use catena_proto::wire::stops_client::StopsClient;

use super::Masters;
use super::leader::Api;
#[cfg(doc)]
use crate::Cause;
use crate::{Channel, Error};

const STOPS: Api<StopsClient<Channel>> = Api {
    client: StopsClient::new,
    unsupported: Some(
        "the masters cannot decide on a stop before catena 0.6: wait until `catena status` shows \
         everything as healthy instead",
    ),
};

// All three calls are idempotent, so they are retried like reads.
impl Masters {
    /// Returns whether `process` may stop now, without taking a permit.
    ///
    /// # Errors
    /// - [`Cause::NoSuch`]: the node or master does not exist.
    /// - [`Cause::NoLeader`]: no leader responds within `timeout`.
    /// - [`Cause::Refused`]: the masters refuse the caller, or are too old.
    pub async fn check_stop(
        &self,
        process: Process,
        timeout: Duration,
    ) -> Result<wire::StopResponse, Error> {
        let called = self.call_leader_on(STOPS, timeout, false, async |mut stops| {
            stops.check_stop(self.stop_request(process)).await
        });
        Ok(called.await?.0.into_inner())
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
        let called = self.call_leader_on(STOPS, timeout, false, async |mut stops| {
            stops.take_stop_permit(self.stop_request(process)).await
        });
        Ok(called.await?.0.into_inner())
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
        let called = self.call_leader_on(STOPS, timeout, false, async |mut stops| {
            stops.release_stop_permit(self.stop_request(process)).await
        });
        Ok(called.await?.0.into_inner())
    }

    fn stop_request(&self, process: Process) -> wire::StopRequest {
        wire::StopRequest {
            cluster_id: self.cluster.clone(),
            process: Some(process),
            is_forwarded: false,
        }
    }
}
