//! Finds another process that runs as this master, before Raft starts.
//!
//! Two processes on copies of one directory would cast two votes under one id.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::ids::{ClusterId, MasterId};
use catena_proto::{limits, wire};
use catena_security::{Peer, Security};
use futures::future::join_all;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::raft::types::MasterNode;

/// The timeout of a status request when this master restarts at its stored address. It is short, so
/// that a dead peer barely delays the start.
const RESTART_QUERY_TIMEOUT: Duration = Duration::from_millis(150);
/// The timeout of a status request when this master may be running at another address.
const MOVE_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the address of a running duplicate: the one in the stored `members`, or one that another
/// member has for this master.
pub(crate) async fn find(
    cluster: ClusterId,
    me: MasterId,
    advertised: &str,
    members: &openraft::Membership<MasterId, MasterNode>,
    security: &Security,
) -> Option<String> {
    let stored = &members.get_node(&me)?.addr;
    let limit = if stored == advertised {
        RESTART_QUERY_TIMEOUT
    } else {
        MOVE_QUERY_TIMEOUT
    };
    let mut requests = Vec::new();
    for (id, other) in members.nodes().filter(|(id, _)| **id != me) {
        if other.addr != advertised {
            requests.push(status(cluster, *id, &other.addr, security, limit));
        }
    }
    let statuses = join_all(requests).await.into_iter().flatten();
    let mut addrs: BTreeSet<String> = statuses
        .flat_map(|status| status.masters)
        .filter(|master| master.master_id == me.get())
        .map(|master| master.addr)
        .collect();
    addrs.insert(stored.clone());
    // That address leads to this process.
    addrs.remove(advertised);
    for addr in addrs {
        let status = status(cluster, me, &addr, security, MOVE_QUERY_TIMEOUT).await;
        if status.is_some_and(|status| status.master_id == me.get()) {
            return Some(addr);
        }
    }
    None
}

/// Returns the status of the master of `cluster` at `addr`, if one responds in time. With TLS,
/// it must be the master `expected`.
async fn status(
    cluster: ClusterId,
    expected: MasterId,
    addr: &str,
    security: &Security,
    limit: Duration,
) -> Option<wire::MasterStatusResponse> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).ok()?;
    let mut client = wire::admin_client::AdminClient::new(catena_transport::lazy_channel(
        &endpoint,
        security,
        Peer::Master(expected),
    ))
    .max_decoding_message_size(2 * limits::CONFIG_BYTES_MAX);
    let request = client.master_status(wire::MasterStatusRequest::default());
    let status = timeout(limit, request).await.ok()?.ok()?.into_inner();
    (status.cluster_id[..] == cluster.to_bytes()).then_some(status)
}
