//! Sends the node's range deletes and restores to the leader's event log, beside a subscription.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::ClusterId;
use catena_proto::wire::{self, audit_log_client::AuditLogClient};
use tonic::Code;
use tonic::transport::Channel;

use crate::runtime::base::clock;
use crate::runtime::state::audit::AuditTrail;

/// The pause after each call, which bounds a node's requests whatever its clients do.
const PAUSE: Duration = Duration::from_millis(250);
/// The time limit of a call, and the pause after one that was refused or failed.
const BACKOFF: Duration = Duration::from_secs(5);

/// Sends one operation at a time. Never resolves, so that no failure here can end the subscription.
pub(super) async fn run(trail: &AuditTrail, cluster: ClusterId, channel: Channel) -> ! {
    let mut leader = AuditLogClient::new(channel);
    loop {
        let Some(operation) = trail.next_unsent(clock::wall_ms()) else {
            // No notification reveals an abandoned operation.
            let _ = tokio::time::timeout(clock::until_next(PAUSE), trail.ended.notified()).await;
            continue;
        };
        let request = wire::AppendOperationRequest {
            cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
            operation: Some(operation.clone()),
        };
        let response = tokio::time::timeout(BACKOFF, leader.append_operation(request)).await;
        let code =
            response.map(|response| response.map_or_else(|status| status.code(), |_| Code::Ok));
        match code {
            Ok(Code::Ok) => {
                trail.mark_sent(&operation);
                tokio::time::sleep(PAUSE).await;
            }
            // An upgrade of the master starts a new subscription.
            Ok(Code::Unimplemented) => std::future::pending().await,
            Ok(Code::ResourceExhausted) => {
                trail.mark_sent(&operation);
                tokio::time::sleep(BACKOFF).await;
            }
            _ => tokio::time::sleep(BACKOFF).await,
        }
    }
}
