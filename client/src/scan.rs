//! Paginated scans across shards. After a failure, a scan resumes after the last key received.

#![allow(clippy::disallowed_methods, reason = "runtime: timeout for each page")]

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::call::{ScanCall, ScanPage};
use catena_proto::config::{KeyRange, key_after};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::wire;
use futures::Stream;
use tokio::time::Instant;
use tonic::Streaming;

use crate::context::{ClientContext, Operation, Target};
use crate::node::Node;
use crate::plan::retry::{AttemptError, Kind};
use crate::request::{ScanRange, at_least_spans_shards};
use crate::response::ScanRow;
use crate::routing::topology::ChainHandle;
use crate::unary::from_status;
use crate::{Cause, Client, Consistency, Error};

/// A running scan, from [`Client::scan`].
///
/// Each page is read atomically at the requested consistency level. The scan as a whole is not a
/// snapshot unless [`ScanRange::snapshot`] is set, and then only within each shard.
/// [`Options::timeout`](crate::Options::timeout) applies to each page.
#[derive(Debug)]
pub struct Scan {
    client: Client,
    request: ScanRange,
    /// The keys that remain to be scanned; `None` when the scan is complete.
    remaining: Option<KeyRange>,
    current: Option<ShardScan>,
    rows: VecDeque<ScanRow>,
    /// The shard of the last page, and the key from which the scan began to return its rows. During
    /// a split, a stream can have several shards, and a shard several streams.
    last_shard: Option<(ShardId, Bytes)>,
    /// True until the first page has arrived.
    is_fresh: bool,
}

/// The open scan stream of one shard.
#[derive(Debug)]
struct ShardScan {
    chain: Arc<ChainHandle>,
    node: Arc<Node>,
    range: KeyRange,
    pages: Streaming<wire::ScanResponse>,
    /// True once rows of this stream have been returned.
    started: bool,
    /// True if the request uses options that nodes of catena 0.1 ignore.
    needs_0_2: bool,
}

/// The result of waiting for a page.
enum PageResult {
    Page(ScanPage),
    ShardDone,
}

impl Scan {
    pub(crate) fn new(client: Client, request: ScanRange) -> Self {
        let range = KeyRange {
            start: request.start.clone(),
            end: request.end.clone(),
        };
        Self {
            client,
            remaining: Some(range).filter(|range| !range.is_empty() && request.limit != Some(0)),
            request,
            current: None,
            rows: VecDeque::new(),
            last_shard: None,
            is_fresh: true,
        }
    }

    /// Returns the next page of rows, which is never empty, or `None` at the end.
    ///
    /// # Errors
    /// Always [`Error::Failed`]. Calling again continues the scan; for a snapshot scan, see
    /// [`ScanRange::snapshot`].
    pub async fn next_page(&mut self) -> Result<Option<Vec<ScanRow>>, Error> {
        if !self.rows.is_empty() {
            return Ok(Some(self.rows.drain(..).collect()));
        }
        Ok(self.fetch().await?.then(|| self.rows.drain(..).collect()))
    }

    /// Returns the next row, or `None` at the end.
    ///
    /// # Errors
    /// As [`Scan::next_page`].
    pub async fn next(&mut self) -> Result<Option<ScanRow>, Error> {
        if self.rows.is_empty() {
            self.fetch().await?;
        }
        Ok(self.rows.pop_front())
    }

    /// Converts the scan to a stream of rows that ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<ScanRow, Error>> {
        futures::stream::try_unfold(self, |mut scan| async move {
            Ok(scan.next().await?.map(|row| (row, scan)))
        })
    }

    /// Fetches the next page into `rows`. Returns false at the end. Each page has the full timeout.
    async fn fetch(&mut self) -> Result<bool, Error> {
        let client = self.client.clone();
        let shared = client.shared();
        let mut op = shared.begin(Kind::Repeatable);
        while let Some(remaining) = self.remaining.clone() {
            let mut opened_at = None;
            match self
                .read_page(shared, &remaining, &op, &mut opened_at)
                .await
            {
                Ok(PageResult::Page(page)) if page.rows.is_empty() => {}
                Ok(PageResult::Page(page)) => {
                    if let Some(current) = &mut self.current {
                        current.started = true;
                    }
                    if self.last_shard.as_ref().is_none_or(|it| it.0 != page.shard) {
                        self.last_shard = Some((page.shard, remaining.start.clone()));
                    }
                    self.is_fresh = false;
                    self.take(page);
                    return Ok(true);
                }
                Ok(PageResult::ShardDone) => self.finish_shard(&remaining),
                Err(failure) => {
                    let current = self.current.take();
                    let is_lost =
                        self.request.one_moment && current.as_ref().is_some_and(|it| it.started);
                    if let Some((shard, start)) = self.last_shard.take_if(|_| is_lost) {
                        self.remaining = Some(KeyRange {
                            start,
                            end: remaining.end.clone(),
                        });
                        // An invalid request would fail again, so it is reported as invalid.
                        if !matches!(&failure, AttemptError::Refused(why) if why.reason == Reason::Invalid)
                        {
                            if let Some((_, why)) = failure.security() {
                                return Err(Error::Failed(Cause::Refused(why.to_string())));
                            }
                            return Err(Error::Failed(Cause::Interrupted(format!(
                                "the snapshot of shard {shard} was lost with its node: the \
                                 scan restarts that shard"
                            ))));
                        }
                    }
                    let chain = current.as_ref().map(|current| Arc::clone(&current.chain));
                    let chain = chain.or_else(|| self.next_chain(shared, &remaining));
                    if chain.is_none() && self.request.reverse {
                        // An exclusive end key cannot be used to request its chain, so load the
                        // whole range.
                        shared.learn_routes(&remaining, op.deadline()).await?;
                    }
                    let target = Target {
                        key: &remaining.start,
                        chain: chain.as_deref(),
                        node: current
                            .as_ref()
                            .map(|current| current.node.id())
                            .or(opened_at),
                    };
                    Box::pin(shared.recover(&mut op, failure, target)).await?;
                }
            }
        }
        Ok(false)
    }

    async fn read_page(
        &mut self,
        shared: &ClientContext,
        remaining: &KeyRange,
        op: &Operation,
        opened_at: &mut Option<NodeId>,
    ) -> Result<PageResult, AttemptError> {
        let until = op.attempt_deadline(Instant::now());
        let wait = async {
            let current = match &mut self.current {
                Some(current) => current,
                none => {
                    // A split does not end a scan that has begun: its version is in both halves.
                    if self.is_fresh {
                        check_one_shard(shared, &self.request, remaining)?;
                    }
                    none.insert(open(shared, &self.request, remaining, op, opened_at).await?)
                }
            };
            let page = current.pages.message().await;
            let Some(page) = page.map_err(|status| from_status(&current.node, &status))? else {
                return Ok(PageResult::ShardDone);
            };
            if !page.as_asked && current.needs_0_2 {
                let why = "a member runs catena 0.1, which ignores some options of this scan";
                let refusal = Refusal::new(Reason::NotReady, why);
                return Err(AttemptError::Refused(Box::new(refusal)));
            }
            let page =
                ScanPage::try_from(page).map_err(|error| invalid_page(&error.to_string()))?;
            check_order(&page, remaining, self.request.reverse)?;
            let versions = page.rows.iter().map(|row| row.row.version);
            let newest = versions.fold(page.freshness.applied, Seq::max);
            shared.observe(&current.chain, page.shard, newest);
            Ok(PageResult::Page(page))
        };
        match tokio::time::timeout_at(until, wait).await {
            Ok(result) => result,
            Err(_) => Err(AttemptError::Silent),
        }
    }

    fn next_chain(&self, shared: &ClientContext, remaining: &KeyRange) -> Option<Arc<ChainHandle>> {
        next_chain(shared, remaining, self.request.reverse)
    }

    /// Buffers a page's rows and advances the remaining range past them.
    fn take(&mut self, page: ScanPage) {
        let shard = page.shard;
        let is_stale = self.request.consistency != Consistency::Linearizable;
        let freshness = is_stale.then_some(page.freshness);
        self.rows.extend(page.rows.into_iter().map(|row| ScanRow {
            key: row.key,
            value: row.row.value,
            version: row.row.version,
            ttl: row.row.ttl,
            shard,
            freshness,
        }));
        let taken = u64::try_from(self.rows.len()).unwrap_or(u64::MAX);
        if let Some(limit) = &mut self.request.limit {
            let kept = taken.min(*limit);
            self.rows
                .truncate(usize::try_from(kept).unwrap_or(usize::MAX));
            *limit -= kept;
            if *limit == 0 {
                self.remaining = None;
                self.current = None;
            }
        }
        if let (Some(remaining), Some(last)) = (&mut self.remaining, self.rows.back()) {
            if self.request.reverse {
                remaining.end = Some(last.key.clone());
            } else {
                remaining.start = key_after(&last.key);
            }
        }
        self.remaining = self
            .remaining
            .take()
            .filter(|remaining| !remaining.is_empty());
    }

    /// Advances to the next shard after the current one is exhausted.
    fn finish_shard(&mut self, remaining: &KeyRange) {
        let Some(current) = self.current.take() else {
            return;
        };
        let rest = if self.request.reverse {
            Some(KeyRange {
                start: remaining.start.clone(),
                end: Some(current.range.start),
            })
        } else {
            current.range.end.map(|start| KeyRange {
                start,
                end: remaining.end.clone(),
            })
        };
        self.remaining = rest.filter(|rest| !rest.is_empty());
    }
}

fn next_chain(
    shared: &ClientContext,
    remaining: &KeyRange,
    reverse: bool,
) -> Option<Arc<ChainHandle>> {
    if reverse {
        shared.topology.chain_before(remaining.end.as_deref())
    } else {
        shared.topology.chain_for(&remaining.start)
    }
}

/// Refuses a scan with [`Consistency::AtLeast`] that is known to span shards.
fn check_one_shard(
    shared: &ClientContext,
    request: &ScanRange,
    range: &KeyRange,
) -> Result<(), AttemptError> {
    if matches!(request.consistency, Consistency::AtLeast(_))
        && let Some(chain) = next_chain(shared, range, request.reverse)
        && intersect(range, &chain.range) != *range
    {
        let why = at_least_spans_shards(&format!("the range extends beyond shard {}", chain.shard));
        let refusal = Refusal::new(Reason::Invalid, why);
        return Err(AttemptError::Refused(Box::new(refusal)));
    }
    Ok(())
}

/// Opens a scan stream on a member of the next shard, and records the member in `opened_at`.
async fn open(
    shared: &ClientContext,
    request: &ScanRange,
    remaining: &KeyRange,
    op: &Operation,
    opened_at: &mut Option<NodeId>,
) -> Result<ShardScan, AttemptError> {
    let unknown =
        || AttemptError::NotSent("the chain that holds the range is not known yet".into());
    let chain = next_chain(shared, remaining, request.reverse).ok_or_else(unknown)?;
    let now_ms = shared.millis(Instant::now());
    let from = shared.topology.env().options.read_from;
    let node = chain
        .reader_of(from, op.attempts(), now_ms, |node| op.may_use(node))
        .ok_or_else(unknown)?
        .clone();
    *opened_at = Some(node.id());
    let range = intersect(remaining, &chain.range);
    let call = ScanCall {
        header: shared.header(),
        range: range.clone(),
        limit: request.limit,
        reverse: request.reverse,
        stale: shared.topology.stale(&chain, request.consistency),
        keys_only: request.keys_only,
        one_moment: request.one_moment,
    };
    let needs_0_2 = call.one_moment || call.stale.is_some_and(|bound| bound.seen > Seq::ZERO);
    let response = node
        .kv()
        .scan(wire::ScanRequest::from(call))
        .await
        .map_err(|status| from_status(&node, &status));
    match response {
        Ok(response) => Ok(ShardScan {
            node,
            chain,
            range,
            pages: response.into_inner(),
            started: false,
            needs_0_2,
        }),
        Err(failure) => {
            chain.avoid(node.id(), now_ms);
            Err(failure)
        }
    }
}

/// Returns the intersection of two ranges, which may be empty.
fn intersect(a: &KeyRange, b: &KeyRange) -> KeyRange {
    let end = match (&a.end, &b.end) {
        (Some(a), Some(b)) => Some(a.min(b).clone()),
        (a, b) => a.clone().or_else(|| b.clone()),
    };
    let start: &Bytes = (&a.start).max(&b.start);
    KeyRange {
        start: start.clone(),
        end,
    }
}

/// Checks that a page is sorted and within the remaining range. Otherwise rows could be silently
/// lost or duplicated.
fn check_order(page: &ScanPage, remaining: &KeyRange, reverse: bool) -> Result<(), AttemptError> {
    let rising = |pair: &[catena_proto::call::ScanRow]| pair[0].key < pair[1].key;
    let falling = |pair: &[catena_proto::call::ScanRow]| pair[0].key > pair[1].key;
    let ordered = match reverse {
        false => page.rows.windows(2).all(rising),
        true => page.rows.windows(2).all(falling),
    };
    let ends = [page.rows.first(), page.rows.last()];
    let inside = ends
        .into_iter()
        .flatten()
        .all(|row| remaining.contains(&row.key));
    if ordered && inside {
        Ok(())
    } else {
        Err(invalid_page("a scan page is out of order"))
    }
}

/// Returns the error for an invalid page. The scan retries from its current position.
fn invalid_page(what: &str) -> AttemptError {
    AttemptError::Refused(Box::new(Refusal::new(Reason::Interrupted, what)))
}
