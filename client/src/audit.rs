//! Records a range delete or a restore at a node, so that an operator can find out when it began.
//!
//! The record is best effort: an operation never fails, and waits only briefly, because of it.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: a clock and a random ID"
)]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::audit::SOURCE_BYTES_MAX;
use catena_proto::wire::audit_client::AuditClient;
use catena_proto::wire::{
    OperationKind, {self},
};
use tokio::time::Instant;

use crate::call::unary::{timed, unary_call};
use crate::node::Node;
use crate::{Client, KeyRange};

/// The time limit of a call, and the number of nodes that are tried.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const NODES_TRIED_MAX: usize = 3;
/// The interval between reports of progress. A node takes a much longer silence for the end.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// The record of one operation.
#[derive(Debug)]
pub struct OperationRecord<'a> {
    client: &'a Client,
    request: wire::RecordOperationRequest,
    began: Instant,
    sent_at: Instant,
    /// The node to try first, which after a call is the one that accepted it.
    node: Option<Arc<Node>>,
}

impl<'a> OperationRecord<'a> {
    /// Records that a delete of `range` is about to remove `first_key`.
    pub(crate) async fn begin_delete(
        client: &'a Client,
        range: KeyRange,
        first_key: Bytes,
    ) -> Self {
        let request = wire::RecordOperationRequest {
            kind: OperationKind::DeleteRange.into(),
            first_key,
            ..Default::default()
        };
        Self::begin(client, range, request).await
    }

    /// Records that a restore of `range` from `source` is about to change the cluster.
    pub async fn begin_restore(client: &'a Client, range: KeyRange, source: &str) -> Self {
        let request = wire::RecordOperationRequest {
            kind: OperationKind::Restore.into(),
            source: source[..source.floor_char_boundary(SOURCE_BYTES_MAX)].to_owned(),
            ..Default::default()
        };
        Self::begin(client, range, request).await
    }

    async fn begin(
        client: &'a Client,
        range: KeyRange,
        request: wire::RecordOperationRequest,
    ) -> Self {
        let request = wire::RecordOperationRequest {
            cluster_id: Bytes::copy_from_slice(&client.cluster().to_bytes()),
            id: getrandom::u64().unwrap_or_default(),
            start_key: range.start,
            end_key: range.end,
            ..request
        };
        // The head timestamps the first change, so its clock is the one that a restore goes by.
        let chain = client.shared().topology.chain_for(&request.first_key);
        let head = chain.and_then(|chain| chain.head().cloned());
        let mut record = Self {
            client,
            request,
            began: Instant::now(),
            sent_at: Instant::now(),
            node: head.filter(|head| !head.is_down()),
        };
        record.send().await;
        record
    }

    /// Notes the number of keys changed so far, and reports it now and then.
    pub async fn progress(&mut self, keys: u64) {
        self.request.keys = keys;
        if self.node.is_some() && self.sent_at.elapsed() >= PROGRESS_EVERY {
            self.send().await;
        }
    }

    /// Records the end of the operation. Returns false if no node has accepted the record.
    pub async fn end(mut self, is_complete: bool) -> bool {
        (self.request.ended, self.request.complete) = (true, is_complete);
        self.send().await;
        self.node.is_some()
    }

    async fn send(&mut self) {
        let mut nodes = self.client.shared().topology.nodes_by_health();
        let preferred = self.node.take().map(|node| node.id());
        nodes.sort_by_key(|node| Some(node.id()) != preferred);
        for node in nodes.into_iter().take(NODES_TRIED_MAX) {
            let elapsed_ms = self.began.elapsed().as_millis();
            self.request.elapsed_ms = u64::try_from(elapsed_ms).unwrap_or(u64::MAX);
            let (mut audit, until) = (
                AuditClient::new(node.channel()),
                Instant::now() + CALL_TIMEOUT,
            );
            let call = audit.record_operation(timed(self.request.clone(), until));
            if Box::pin(unary_call(&node, until, call)).await.is_ok() {
                self.node = Some(node);
                break;
            }
        }
        self.sent_at = Instant::now();
    }
}
