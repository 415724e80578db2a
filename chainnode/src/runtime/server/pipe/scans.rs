//! Short scans of a pipe. Each is one page of `ReadPath::page`, as in a stream.
//!
//! A scan runs on a task of its own, so a client that stops reading holds no permit and no pause.

use std::sync::Arc;
use std::task::{Context, Poll};

use catena_proto::call::{CallResponse, Freshness, ScanCall, ScanPage, ScanRow};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::ShardId;
use catena_proto::limits::{PIPE_FRAME_BYTES_MAX, SCANS_PER_NODE_MAX};
use catena_proto::time::Mono;
use catena_shares::Party;
use tokio::task::JoinSet;

use super::tally::Ticket;
use super::{Connection, RESPONSE_OVERHEAD_BYTES, RETRY_AFTER};
use crate::runtime::read::range::PageShape;
use crate::runtime::server::ScanKind;
use crate::runtime::server::ServerContext;
use crate::runtime::server::admit::{Admitted, Waiting};
use crate::runtime::server::budget::{CALL_PATIENCE, Charge};
use crate::runtime::server::unary::scans::{page_limit, scan_page};

/// Maximum size of a page, in bytes. With its overhead, it fills half a frame.
const PAGE_BYTES_MAX: usize = PIPE_FRAME_BYTES_MAX / 2 - RESPONSE_OVERHEAD_BYTES;
/// The most bytes that a row adds to a page besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 36;

/// A scan that has ended. Its page is paid for until the connection takes it.
pub(super) struct Finished {
    call: Ticket,
    scan: Waiting<Box<ScanCall>>,
    page: Result<(ScanPage, Charge), Refusal>,
}

/// The scans of one connection that have no response yet. Dropping them stops their tasks.
pub(super) type Scans = JoinSet<Finished>;

/// Returns an upper bound on the encoded size of a page's rows.
pub(super) fn page_bytes(page: &ScanPage) -> usize {
    let bytes = |ScanRow { key, row }: &ScanRow| key.len() + row.value.len() + ROW_OVERHEAD_BYTES;
    page.rows.iter().map(bytes).sum()
}

impl Connection {
    pub(super) fn start_scan(
        &mut self,
        call: Ticket,
        shard: ShardId,
        scan: Admitted<Box<ScanCall>>,
        deadline: Mono,
    ) {
        if self.scans.len() >= SCANS_PER_NODE_MAX {
            self.ctx.metrics.record_refusal(Reason::Overloaded.as_str());
            let most = SCANS_PER_NODE_MAX;
            let message = format!("{most} scans are open on this connection; retry later");
            let refusal = Refusal::new(Reason::Overloaded, message).retry_after(RETRY_AFTER);
            return self.refuse(call, refusal);
        }
        let ctx = Arc::clone(&self.ctx);
        let sender = self.sender.clone();
        self.scans.spawn(async move {
            let page = tokio::select! {
                biased;
                page = serve(&ctx, sender.party(), shard, &scan, deadline) => page,
                // A scan that waits for a commit or a lock would otherwise keep one of the node's
                // permits until its deadline.
                Some(refusal) = sender.revoked(&ctx.security, &scan) => Err(refusal),
            };
            let scan = scan.wait();
            Finished { call, scan, page }
        });
    }

    /// Queues the responses of the scans that have ended, unless their grant has been revoked.
    pub(super) fn poll_scans(&mut self, context: &mut Context<'_>) {
        while !self.scans.is_empty()
            && let Poll::Ready(Some(joined)) = self.scans.poll_join_next(context)
        {
            // A task is lost only with its runtime.
            let Ok(Finished { call, scan, page }) = joined else {
                continue;
            };
            let is_stale = scan.stale.is_some();
            let allowed = match &page {
                // Another check would count and log the denial twice.
                Err(Refusal {
                    reason: Reason::PermissionDenied | Reason::Unauthenticated,
                    ..
                }) => Ok(()),
                _ => self.sender.recheck().readmit(scan).map(drop),
            };
            match allowed.and(page) {
                Ok((mut page, _)) => {
                    if !is_stale && !self.wants_commit_point() {
                        page.freshness = Freshness::default();
                    }
                    self.responses
                        .push(call, CallResponse::Page(Box::new(page)));
                }
                Err(refusal) => self.refuse(call, refusal),
            }
        }
    }
}

/// Reads a scan's page under a permit, and charges it.
async fn serve(
    ctx: &ServerContext,
    party: Party,
    id: ShardId,
    scan: &Admitted<Box<ScanCall>>,
    deadline: Mono,
) -> Result<(ScanPage, Charge), Refusal> {
    let _permit = ctx.scan_permit(ScanKind::Short, party).await?;
    let read = || read(ctx, party, id, scan, deadline);
    ctx.responses
        .read_charged(party, CALL_PATIENCE, read, page_bytes)
        .await
}

/// Reads all rows of a scan as one page.
async fn read(
    ctx: &ServerContext,
    party: Party,
    id: ShardId,
    scan: &Admitted<Box<ScanCall>>,
    deadline: Mono,
) -> Result<ScanPage, Refusal> {
    let shard = ctx.topology.shard(id);
    let shard = shard.ok_or_else(|| ctx.refusals.wrong_chain(id))?;
    if scan.range.is_empty() {
        let page = scan_page(id, Vec::new(), scan.keys_only, Freshness::default());
        return Ok(page);
    }
    let mut limit = page_limit(scan.limit.unwrap_or(u64::MAX));
    if !scan.keys_only {
        limit.bytes = PAGE_BYTES_MAX;
    }
    let (reads, range, deadlines) = (&ctx.reads, &scan.range, (deadline, deadline));
    let shape = PageShape {
        limit,
        reverse: scan.reverse,
        keys_only: scan.keys_only,
    };
    let read = reads.page(party, &shard, range, shape, scan.stale, deadlines);
    let (found, freshness) = read.await?;
    let is_complete = found.resume.is_none() || found.rows.len() == limit.rows;
    let page = scan_page(id, found.rows, scan.keys_only, freshness);
    let bytes = page_bytes(&page);
    if !is_complete || bytes > PAGE_BYTES_MAX {
        let message = "the scan needs more than one small page: use the unary call";
        return Err(Refusal::new(Reason::UseUnary, message));
    }
    Ok(page)
}
