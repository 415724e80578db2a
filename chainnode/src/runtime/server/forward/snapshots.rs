//! The caller's end of a `Snapshots.Hold` call: another node's part of a consistent scan.
//!
//! Pages are requested one by one, so a part that waits for its turn fills no window of the
//! connection.

use std::time::Duration;

use catena_proto::call::ScanCall;
use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::limits;
use catena_proto::time::Mono;
use catena_proto::wire::{self, hold_request::Step, snapshots_client::SnapshotsClient};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::{Forwarder, Purpose};
use crate::runtime::base::clock;
use crate::runtime::server::admit::Admitted;

/// Time for a response that needs no wait at the other node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for a page, which may need a slow disk and a slow link.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot that another node holds until this is dropped.
pub(in crate::runtime::server) struct RemotePart {
    forwarder: Forwarder,
    node: NodeId,
    requests: mpsc::Sender<wire::HoldRequest>,
    responses: Streaming<wire::HoldResponse>,
}

impl RemotePart {
    /// Returns true if no range has changed or been locked since the snapshot.
    pub(in crate::runtime::server) async fn is_current(&mut self) -> Result<bool, Status> {
        let response = self.exchange(Step::Validate(true), RESPONSE_TIMEOUT);
        Ok(response.await?.is_current)
    }

    /// Returns the next page, and whether its range has another.
    pub(in crate::runtime::server) async fn read(
        &mut self,
    ) -> Result<(wire::ScanResponse, bool), Status> {
        let response = self.exchange(Step::Read(true), PAGE_TIMEOUT).await?;
        Ok((response.page.unwrap_or_default(), response.has_more))
    }

    async fn exchange(
        &mut self,
        step: Step,
        timeout: Duration,
    ) -> Result<wire::HoldResponse, Status> {
        // If the call has ended, its responses have the reason.
        let _ = self
            .requests
            .try_send(wire::HoldRequest { step: Some(step) });
        let response = tokio::time::timeout(timeout, self.responses.message()).await;
        match response {
            Ok(Ok(Some(response))) => Ok(response),
            Ok(Err(status)) => Err(self.forwarder.relay_error(self.node, status)),
            Ok(Ok(None)) | Err(_) => Err(silent(self.node)),
        }
    }
}

impl Forwarder {
    /// Has `node` take a snapshot of `ranges`. Returns `None` if a write or a lock is in the way.
    pub(in crate::runtime::server) async fn take_part(
        &self,
        node: NodeId,
        call: &Admitted<ScanCall>,
        ranges: Vec<(ShardId, KeyRange)>,
        deadline: Mono,
    ) -> Result<Option<RemotePart>, Status> {
        let mut client = SnapshotsClient::new(self.channel(node, Purpose::Calls)?)
            .max_decoding_message_size(limits::UNARY_BYTES_MAX);
        let (requests, stream) = mpsc::channel(1);
        let opened = client.hold(ReceiverStream::new(stream));
        let opened = tokio::time::timeout(clock::until(deadline) + RESPONSE_TIMEOUT, opened).await;
        let responses = match opened.map_err(|_| silent(node))? {
            Ok(response) => response.into_inner(),
            Err(status) if status.code() == Code::Unimplemented => {
                let why = format!(
                    "node {node} runs a release without consistent scans; upgrade the cluster to \
                     catena 0.4"
                );
                return Err(Refusal::new(Reason::CrossShard, why).to_status());
            }
            Err(status) => return Err(self.relay_error(node, status)),
        };
        let span = |(shard, range): (ShardId, KeyRange)| wire::ShardSpan {
            shard_id: shard.get(),
            range: Some(wire::KeySpan {
                start_key: range.start,
                end_key: range.end,
            }),
        };
        let timeout = clock::until(deadline);
        let take = wire::TakeSnapshot {
            scan: Some(ScanCall::clone(call).into()),
            ranges: ranges.into_iter().map(span).collect(),
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        };
        let mut part = RemotePart {
            forwarder: self.clone(),
            node,
            requests,
            responses,
        };
        let taken = part.exchange(Step::Take(take), timeout + RESPONSE_TIMEOUT);
        let is_current = taken.await?.is_current;
        Ok(is_current.then_some(part))
    }
}

fn silent(node: NodeId) -> Status {
    let why = format!("node {node} does not respond for its part of the snapshot; scan again");
    Refusal::new(Reason::NotReady, why).to_status()
}
