//! What nodes say about themselves, for operators.

#![allow(clippy::disallowed_methods, reason = "runtime: bounds its waits")]

use std::time::Duration;

use bytes::Bytes;
use catena_proto::errors::Refusal;
use catena_proto::ids::NodeId;
use catena_proto::wire;
use tonic::Code;
use tonic::transport::Channel;

use super::{admin, unreachable_at, words};
use crate::context::Shared;
use crate::limits::MASTER_TRY;
use crate::node::endpoint;
use crate::{Cause, Error};

/// Who answers at an address, and what it says about itself.
#[derive(Clone, Debug)]
pub enum ProcessStatus {
    /// A storage node.
    Node(Box<wire::NodeStatusResponse>),
    /// A master.
    Master(Box<wire::MasterStatusResponse>),
}

/// Asks whoever listens at `addr` (`host:port`), node or master, about itself.
///
/// # Errors
/// [`Cause::Unreachable`] when nothing of ours answers there within `timeout`.
pub async fn status_at(addr: &str, timeout: Duration) -> Result<ProcessStatus, Error> {
    let mut node = admin(endpoint(addr)?.connect_lazy());
    let mut master = node.clone();
    let asked = async {
        // Both requests at once, which saves a round trip. One of them is unimplemented.
        let responses = tokio::join!(
            node.node_status(wire::NodeStatusRequest::default()),
            master.master_status(wire::MasterStatusRequest::default()),
        );
        match responses {
            (Ok(node), _) => Ok(ProcessStatus::Node(Box::new(node.into_inner()))),
            (Err(status), master) if status.code() == Code::Unimplemented => {
                master.map(|master| ProcessStatus::Master(Box::new(master.into_inner())))
            }
            (Err(status), _) => Err(status),
        }
    };
    match tokio::time::timeout(timeout, asked).await {
        Ok(Ok(told)) => Ok(told),
        Ok(Err(status)) => Err(unreachable_at(addr, &words(&status))),
        Err(_) => Err(unreachable_at(
            addr,
            &format!("no answer within {timeout:?}"),
        )),
    }
}

/// How much the node at `addr` holds of these shards; it reads through them for `within` at most.
///
/// # Errors
/// [`Cause::Unreachable`] when no node answers there in time.
pub async fn replica_sizes_at(
    addr: &str,
    shard_ids: Vec<u64>,
    within: Duration,
) -> Result<Vec<wire::ReplicaSize>, Error> {
    let mut admin = admin(endpoint(addr)?.connect_lazy());
    let request = wire::MeasureReplicasRequest {
        cluster_id: Bytes::new(),
        shard_ids,
        within_ms: u32::try_from(within.as_millis()).unwrap_or(u32::MAX),
    };
    match tokio::time::timeout(within + MASTER_TRY, admin.measure_replicas(request)).await {
        Ok(Ok(answer)) => Ok(answer.into_inner().replicas),
        Ok(Err(status)) => Err(unreachable_at(addr, &words(&status))),
        Err(_) => Err(unreachable_at(addr, "it does not answer in time")),
    }
}

impl Shared {
    /// What a known node says.
    pub(crate) async fn node_status(&self, id: NodeId) -> Result<wire::NodeStatusResponse, Error> {
        let ground = self.topology.ground();
        let node = self.topology.node(id).ok_or_else(|| {
            Error::Failed(Cause::Unreachable(format!(
                "the address of node {id} is not known"
            )))
        })?;
        let cluster = Bytes::copy_from_slice(&ground.cluster.to_bytes());
        ask(
            node.channel(),
            cluster,
            &node.info.addr,
            ground.options.timeout,
        )
        .await
    }
}

/// What the node at `addr` (`host:port`) says about itself, without a client and its routes.
///
/// # Errors
/// [`Cause::Unreachable`] when nothing answers there within `timeout`.
pub async fn node_status_at(
    addr: &str,
    timeout: Duration,
) -> Result<wire::NodeStatusResponse, Error> {
    let channel = endpoint(addr)?.connect_lazy();
    ask(channel, Bytes::new(), addr, timeout).await
}

async fn ask(
    channel: Channel,
    cluster_id: Bytes,
    addr: &str,
    timeout: Duration,
) -> Result<wire::NodeStatusResponse, Error> {
    let mut admin = admin(channel);
    let asked = admin.node_status(wire::NodeStatusRequest { cluster_id });
    let words = match tokio::time::timeout(timeout, asked).await {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) => match std::error::Error::source(&status) {
            Some(source) => crate::pipe::root(source),
            None => Refusal::from_status(&status).message,
        },
        Err(_) => format!("no answer within {timeout:?}"),
    };
    Err(Error::Failed(Cause::Unreachable(format!(
        "{addr}: {words}"
    ))))
}
