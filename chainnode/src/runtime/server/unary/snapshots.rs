//! This node's part of a consistent scan, and the `Snapshots` service, through which the node that
//! runs the scan uses it. That node has checked the client's grants.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::call::ScanCall;
use catena_proto::config::KeyRange;
use catena_proto::errors::Refusal;
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;
use catena_proto::wire::hold_request::Step;
use catena_proto::wire::{self};
use catena_shares::Party;
use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::consistent::SHARDS_MAX;
use super::kv::{KvService, invalid};
use super::scans::{page_limit, page_message};
use crate::runtime::base::clock;
use crate::runtime::base::limits::{TIMEOUT_DEFAULT, TIMEOUT_MAX};
use crate::runtime::read::held::HeldSnapshot;
use crate::runtime::read::range::PageShape;
use crate::runtime::server::ScanKind;
use crate::runtime::server::admit::{Admitted, Sender};

/// A snapshot of the ranges that this node serves for one consistent scan.
pub(super) struct LocalPart {
    pub(super) snapshot: HeldSnapshot,
    /// The shards that have pages left, the current one last.
    shards: Vec<ShardId>,
    keys_only: bool,
}

impl LocalPart {
    /// Returns the next page, and whether its range has another.
    pub(super) async fn read(&mut self) -> Result<(wire::ScanResponse, bool), Status> {
        let shard = self.shards.last().copied();
        let shard = shard.ok_or_else(|| invalid("all ranges of the snapshot have been read"))?;
        let (page, freshness) = self.snapshot.next_page().await?;
        let has_more = page.resume.is_some();
        if !has_more {
            self.shards.pop();
        }
        let message = page_message(shard, page.rows, self.keys_only, freshness);
        Ok((message, has_more))
    }
}

impl KvService {
    /// Takes a snapshot of local ranges. Returns `None` if a write or a lock is in the way.
    pub(super) async fn take_part(
        &self,
        party: Party,
        call: &Admitted<ScanCall>,
        ranges: Vec<(ShardId, KeyRange)>,
        deadline: Mono,
    ) -> Result<Option<LocalPart>, Refusal> {
        let permit = Arc::new(self.ctx.scan_permit(ScanKind::Snapshot, party).await?);
        let shards = ranges.iter().rev().map(|(shard, _)| *shard).collect();
        let mut local = Vec::with_capacity(ranges.len());
        for (id, range) in ranges {
            let chain = self
                .ctx
                .topology
                .chain(id)
                .filter(|chain| chain.shard == id);
            let shard = chain.and_then(|chain| self.local(&chain));
            let shard = shard.ok_or_else(|| self.ctx.refusals.wrong_chain(id))?;
            local.push((shard, range));
        }
        let limit = page_limit(call.limit.unwrap_or(u64::MAX));
        let shape = PageShape::ascending(limit, call.keys_only);
        let held = self.ctx.reads.try_hold(local, shape, &permit, deadline);
        Ok(held.await?.map(|snapshot| LocalPart {
            snapshot,
            shards,
            keys_only: call.keys_only,
        }))
    }

    async fn take_for_peer(
        &self,
        peer: &Sender,
        take: wire::TakeSnapshot,
    ) -> Result<Option<LocalPart>, Status> {
        let call = ScanCall::try_from(take.scan.unwrap_or_default()).map_err(invalid)?;
        let call = self.ctx.admit_from_peer(peer, call)?;
        self.check(call.header.cluster)?;
        let parse = |span: wire::ShardSpan| {
            let (start, end) = span.range.map(|keys| (keys.start_key, keys.end_key))?;
            let range = Some(KeyRange { start, end }).filter(|range| !range.is_empty())?;
            Some((ShardId::new(span.shard_id), range))
        };
        let ranges: Option<Vec<_>> = take.ranges.into_iter().map(parse).collect();
        let Some(ranges) = ranges.filter(|ranges| (1..=SHARDS_MAX).contains(&ranges.len())) else {
            return Err(invalid(format!(
                "`ranges` must have 1 to {SHARDS_MAX} ranges that are not empty"
            )));
        };
        let timeout = Duration::from_millis(take.timeout_ms).min(TIMEOUT_MAX);
        let part = self.take_part(peer.party(), &call, ranges, clock::now().plus(timeout));
        Ok(part.await?)
    }

    /// Serves the next request of a `Hold` call. Returns `None` at the end of the call.
    async fn serve_hold(
        &self,
        peer: &Sender,
        requests: &mut Streaming<wire::HoldRequest>,
        part: &mut Option<LocalPart>,
    ) -> Result<Option<wire::HoldResponse>, Status> {
        // A snapshot waits for its turn for as long as the client reads earlier shards. Its permit
        // bounds such calls, and keepalive ends those whose caller is gone.
        let request = match part {
            Some(_) => requests.message().await,
            None => tokio::time::timeout(TIMEOUT_DEFAULT, requests.message())
                .await
                .unwrap_or(Ok(None)),
        };
        let Some(request) = request? else {
            return Ok(None);
        };
        let mut response = wire::HoldResponse::default();
        match (request.step, part.as_mut()) {
            (Some(Step::Take(take)), None) => {
                *part = self.take_for_peer(peer, take).await?;
                response.is_current = part.is_some();
            }
            (Some(Step::Validate(_)), Some(part)) => {
                response.is_current = self.ctx.reads.is_current(&part.snapshot)?;
            }
            (Some(Step::Read(_)), Some(part)) => {
                let (page, has_more) = part.read().await?;
                (response.page, response.has_more) = (Some(page), has_more);
            }
            _ => return Err(invalid("send `take` once, and then `validate` or `read`")),
        }
        Ok(Some(response))
    }
}

#[tonic::async_trait]
impl wire::snapshots_server::Snapshots for KvService {
    type HoldStream = BoxStream<'static, Result<wire::HoldResponse, Status>>;

    async fn hold(
        &self,
        request: Request<Streaming<wire::HoldRequest>>,
    ) -> Result<Response<Self::HoldStream>, Status> {
        let peer = Sender::of_call(&request);
        let call = (self.clone(), peer, request.into_inner(), None);
        let responses = futures::stream::try_unfold(call, |mut call| async move {
            let (service, peer, requests, part) = &mut call;
            let response = service.serve_hold(peer, requests, part).await?;
            Ok(response.map(|response| (response, call)))
        });
        Ok(Response::new(responses.boxed()))
    }
}
