//! The services `Lock` and `Election` (K15, K16).

mod elections;
mod faults;
mod queues;

use bytes::Bytes;
use catena_etcd::wire::election_client::ElectionClient;
use catena_etcd::wire::{
    CampaignRequest, LeaderRequest, LeaderResponse, LockRequest, UnlockRequest,
};
use catena_testkit::{eventually, soon};
use tokio::task::JoinHandle;
use tonic::Streaming;

use crate::etcd::port::{Failure, Port, Unary};
use crate::etcd::requests::{get, grant};

pub(crate) fn lock(name: &str, lease: i64) -> LockRequest {
    let name = name.to_owned().into();
    LockRequest { name, lease }
}

pub(crate) fn unlock(key: impl Into<Bytes>) -> UnlockRequest {
    UnlockRequest { key: key.into() }
}

pub(crate) fn campaign(name: &str, lease: i64, value: &str) -> CampaignRequest {
    CampaignRequest {
        name: name.to_owned().into(),
        lease,
        value: value.to_owned().into(),
    }
}

pub(crate) fn leader(name: &str) -> LeaderRequest {
    let name = name.to_owned().into();
    LeaderRequest { name }
}

/// Grants leases that outlast the test.
pub(crate) async fn grant_all(port: &Port, ids: impl IntoIterator<Item = i64>) {
    futures::future::join_all(ids.into_iter().map(|id| port.ok(grant(id, 3600)))).await;
}

/// A call that waits. Dropping it cancels the call.
pub(crate) struct Waiting<T>(JoinHandle<Result<T, Failure>>);

impl<T: Send + 'static> Waiting<T> {
    /// Starts a call, and waits until it has put `key`.
    pub(crate) async fn start<R: Unary<Response = T>>(port: &Port, request: R, key: &str) -> Self {
        let before = port.ok(get(key)).await.kvs;
        let waiting = Self::spawn(port, request);
        eventually(&format!("{key} is put"), async || {
            port.ok(get(key)).await.kvs != before
        })
        .await;
        waiting
    }

    fn spawn<R: Unary<Response = T>>(port: &Port, request: R) -> Self {
        let call = request.send(port.0.clone());
        Self(tokio::spawn(async {
            let response = call.await;
            response.map_err(|status| (status.code(), status.message().to_owned()))
        }))
    }

    pub(crate) fn is_pending(&self) -> bool {
        !self.0.is_finished()
    }

    pub(crate) async fn end(mut self) -> Result<T, Failure> {
        soon("a wait ends", &mut self.0).await.expect("no panic")
    }
}

impl<T> Drop for Waiting<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A call of `Observe`.
pub(crate) struct Observer(Streaming<LeaderResponse>);

impl Observer {
    pub(crate) async fn start(port: &Port, name: &str) -> Result<Self, tonic::Code> {
        let mut client = ElectionClient::new(port.0.clone());
        let opened = soon("a stream opens", client.observe(leader(name))).await;
        Ok(Self(opened.map_err(|status| status.code())?.into_inner()))
    }

    /// Returns the next value of a leader.
    pub(crate) async fn next(&mut self) -> Result<Bytes, tonic::Code> {
        let response = soon("an observer responds", self.0.message()).await;
        let response = response.map_err(|status| status.code())?;
        Ok(response.and_then(|next| next.kv).expect("a leader").value)
    }
}
