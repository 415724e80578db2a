//! The search for damage: this node goes through its copies, all the time and slowly, and mends what is wrong with
//! them from its fellows (DESIGN §4.5, FAULTS 13).
//!
//! Each stretch is checked row by row and compared with the next member's. What
//! follows from a difference is decided by `crate::repair`. A read that meets a
//! damaged row is refused, and that row is looked at here at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange, Member, key_after};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::message::StateRow;
use catena_proto::repair::{CompareCall, Comparison, FetchRowCall, FetchedRow, ReplicaRef};
use catena_proto::time::Mono;
use catena_proto::{limits, wire};
use tonic::Request;
use tonic::transport::Channel;

use super::RepairContext;
use super::digests::{self, DigestError};
use crate::engine::{self, EngineError, RepairOutcome, RowDigests, RowRepair, StoredRow};
use crate::repair::{KeyDigest, Verdict, differences, resolve};
use crate::runtime::base::{clock, grpc};
use crate::runtime::state::lifecycle::Fatal;
use crate::runtime::storage::corruption::RowFault;
use crate::runtime::storage::read_pool::Lane;

/// A small state is gone through this often, and not more.
const PASS_EVERY: Duration = Duration::from_secs(5);
/// What a look at a shard costs besides its rows, in bytes of the budget: so many empty shards are not looked at in a rush.
const VISIT_COST_BYTES: usize = 32 << 10;
/// The same for one that is empty, or small and unchanged since it was last looked at: only the disk can have damaged it,
/// and a cluster of many such shards is to be quiet.
const IDLE_VISIT_COST_BYTES: usize = 128 << 10;
/// So many such looks are paid for together: most of what one takes is waking up.
const IDLE_VISITS_PER_CHARGE: usize = 8;
/// A fellow that does not answer by then is asked again later.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Records that a fellow has applied come here within this, or the key is looked at later.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_POLL: Duration = Duration::from_millis(5);
/// Keys of one stretch that are settled at once; more are found again by the next pass.
const REPAIRS_PER_RANGE_MAX: usize = 1000;
/// What could not be mended is tried again after this.
const RETRY_EVERY: Duration = Duration::from_secs(1);

type Client = wire::chain_client::ChainClient<Channel>;

/// Searches until the node stops: whatever is waited for then is not worth it.
pub(crate) async fn run(ctx: Arc<RepairContext>) {
    let closed = ctx.lifecycle.closed();
    tokio::select! {
        () = scrub_forever(ctx) => {}
        () = closed => {}
    }
}

async fn scrub_forever(ctx: Arc<RepairContext>) {
    let mut scrub = Scrub {
        ctx: Arc::clone(&ctx),
        clients: BTreeMap::new(),
        retried: clock::now(),
        seen: BTreeMap::new(),
        uncharged_bytes: 0,
    };
    let mut cursor: Option<Cursor> = None;
    let mut began = clock::now();
    while !ctx.lifecycle.is_stopping() {
        let next = cursor.take().or_else(|| scrub.next_shard(None));
        cursor = match next {
            Some(next) => scrub.step(next).await,
            None => None,
        };
        if cursor.is_none() {
            let passed = clock::now().since(began);
            scrub.idle(PASS_EVERY.saturating_sub(passed)).await;
            began = clock::now();
        }
    }
}

/// Where the search is.
struct Cursor {
    shard: ShardId,
    /// The key that it goes on from; `None` is the shard's first.
    from: Option<Bytes>,
}

struct Scrub {
    ctx: Arc<RepairContext>,
    clients: BTreeMap<NodeId, (String, Client)>,
    /// When what is open was last looked at.
    retried: Mono,
    /// Where each shard stood when it was last looked at.
    seen: BTreeMap<ShardId, Seq>,
    /// Of the budget, for looks that are over.
    uncharged_bytes: usize,
}

/// What was looked at.
struct ScrubbedRange {
    /// The key behind it; `None` is the shard's end.
    next: Option<Bytes>,
    bytes: usize,
    /// It is the whole shard, and there is nothing new in it.
    is_idle: bool,
}

impl Scrub {
    /// The first shard behind this one.
    fn next_shard(&self, shard: Option<ShardId>) -> Option<Cursor> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = shard.map_or(Unbounded, Excluded);
        let shards = self.ctx.topology.shards.read();
        let next = shards.range((from, Unbounded)).next();
        next.map(|(shard, _)| Cursor {
            shard: *shard,
            from: None,
        })
    }

    /// Looks at one stretch; gives the next place, or `None` behind the last shard.
    async fn step(&mut self, cursor: Cursor) -> Option<Cursor> {
        let Some(scrubbed) = self.scrub_range(cursor.shard, cursor.from).await else {
            self.charge(VISIT_COST_BYTES).await;
            return self.next_shard(Some(cursor.shard));
        };
        self.ctx
            .metrics
            .scrubbed_bytes
            .inc_by(scrubbed.bytes as u64);
        let visit_cost = if scrubbed.is_idle {
            IDLE_VISIT_COST_BYTES
        } else {
            VISIT_COST_BYTES
        };
        self.uncharged_bytes += visit_cost + scrubbed.bytes;
        let can_batch = scrubbed.is_idle && self.next_shard(Some(cursor.shard)).is_some();
        if !can_batch || self.uncharged_bytes >= IDLE_VISITS_PER_CHARGE * IDLE_VISIT_COST_BYTES {
            let bytes = std::mem::take(&mut self.uncharged_bytes);
            self.charge(bytes).await;
        }
        match scrubbed.next {
            Some(from) => Some(Cursor {
                shard: cursor.shard,
                from: Some(from),
            }),
            None => {
                self.ctx.corruption.on_scrub_pass(cursor.shard);
                self.next_shard(Some(cursor.shard))
            }
        }
    }

    /// Checks and compares a stretch.
    async fn scrub_range(&mut self, shard: ShardId, from: Option<Bytes>) -> Option<ScrubbedRange> {
        let chain = digests::synced_chain(&self.ctx, shard)?;
        let is_first = from.is_none();
        let mut range = chain.range.clone();
        range.start = from.unwrap_or(range.start);
        let (applied, local) = match self.local_digests(&chain, Seq::ZERO, &range).await {
            Ok(found) => found,
            Err(why) => {
                self.on_read_error(&chain, &range, &why).await;
                return None;
            }
        };
        let last = local.rows.last().map(|(key, _)| key);
        let next = last.filter(|_| local.more).map(|key| key_after(key));
        if next.is_some() {
            range.end.clone_from(&next);
        }
        let corrupt = local.rows.iter().filter(|(_, digest)| digest.damaged);
        let mut suspects: Vec<Bytes> = corrupt.map(|(key, _)| key.clone()).collect();
        suspects.extend(self.compare(&chain, &range, applied, &local).await);
        for key in suspects.iter().take(REPAIRS_PER_RANGE_MAX) {
            self.check_key(shard, key).await;
        }
        let before = self.seen.insert(shard, applied);
        Some(ScrubbedRange {
            is_idle: is_first && next.is_none() && (local.bytes == 0 || before == Some(applied)),
            next,
            bytes: local.bytes,
        })
    }

    /// The keys of a range on which the next member's whole rows differ from this copy's at one moment.
    async fn compare(
        &mut self,
        chain: &ChainConfig,
        range: &KeyRange,
        applied: Seq,
        local: &RowDigests,
    ) -> Vec<Bytes> {
        let me = self.ctx.identity.node;
        let at = chain.position(me).unwrap_or(0);
        let peer = chain.members[(at + 1) % chain.members.len()];
        if peer.node == me {
            return Vec::new();
        }
        let call = CompareCall {
            of: copy_of(chain, applied),
            range: range.clone(),
            digest: engine::digest(&local.rows),
        };
        let Some(Comparison {
            applied: there,
            rows: Some(theirs),
            ..
        }) = self.request_compare(peer, call).await
        else {
            return Vec::new();
        };
        // What was written here between the two looks is no difference: they were of different moments.
        let Some((_, again)) = self.local_digests_at(chain, there, range).await else {
            return Vec::new();
        };
        let is_unchanged = |key: &Bytes, held: KeyDigest| {
            let before = local.rows.binary_search_by(|(other, _)| other.cmp(key));
            before.ok().map(|at| local.rows[at].1) == held
        };
        let is_corrupt = |held: KeyDigest| held.is_some_and(|digest| digest.damaged);
        differences(&again.rows, &theirs)
            .into_iter()
            .filter(|(key, held, other)| {
                is_unchanged(key, *held) && !is_corrupt(*held) && !is_corrupt(*other)
            })
            .map(|(key, ..)| key)
            .collect()
    }

    /// Waits until so many bytes are paid.
    async fn charge(&mut self, bytes: usize) {
        let wait = self.ctx.throttle.scrub_delay(bytes);
        self.idle(wait).await;
        self.ctx.throttle.charge_scrub(bytes).await;
    }

    /// Lets so much time pass. What a read finds damaged is not kept waiting by it, nor what could not be mended before.
    async fn idle(&mut self, span: Duration) {
        let end = clock::now().plus(span);
        loop {
            self.repair_suspects().await;
            if clock::now().since(self.retried) >= RETRY_EVERY {
                self.retried = clock::now();
                for (shard, key) in self.ctx.corruption.unrepaired_keys() {
                    self.check_key(shard, &key).await;
                }
            }
            if clock::now() >= end || self.ctx.lifecycle.is_stopping() {
                return;
            }
            let wait = clock::until(end).min(RETRY_EVERY);
            self.ctx.corruption.wait(wait).await;
        }
    }

    async fn repair_suspects(&mut self) {
        for key in self.ctx.corruption.take_suspects() {
            let shard = self.ctx.topology.chain_of(&key).map(|chain| chain.shard);
            if let Some(shard) = shard {
                self.check_key(shard, &key).await;
            }
        }
    }

    /// Asks all members about a key, mends this copy if they say so, and notes what could not be done.
    async fn check_key(&mut self, shard: ShardId, key: &Bytes) {
        let Some(chain) = digests::synced_chain(&self.ctx, shard) else {
            // No copy any more, or not yet: whoever makes it whole replaces the row.
            return self.ctx.corruption.set_fault(shard, key, None);
        };
        match self.resolve_key(&chain, key).await {
            Ok(fault) => self.ctx.corruption.set_fault(shard, key, fault),
            Err(why) => self.on_read_error(&chain, &single_key(key), &why).await,
        }
    }

    /// What stays open about a key.
    async fn resolve_key(
        &mut self,
        chain: &ChainConfig,
        key: &Bytes,
    ) -> Result<Option<RowFault>, DigestError> {
        let range = single_key(key);
        let wipes = self.ctx.storage.engine.wipes();
        let (ctx, looked_at) = (Arc::clone(&self.ctx), key.clone());
        in_pool(&self.ctx, move || {
            ctx.storage.engine.look_at(&looked_at);
            Ok(())
        })
        .await?;
        let (applied, local) = self.local_digests(chain, Seq::ZERO, &range).await?;
        let held: KeyDigest = local.rows.first().map(|(_, digest)| *digest);
        let (mut newest, mut others) = (applied, Vec::new());
        let me = self.ctx.identity.node;
        for member in chain.members.iter().filter(|m| m.node != me) {
            let call = CompareCall {
                of: copy_of(chain, applied),
                range: range.clone(),
                digest: engine::digest(&local.rows),
            };
            if let Some(compared) = self.request_compare(*member, call).await {
                newest = newest.max(compared.applied);
                let theirs = match compared.rows {
                    None => held,
                    Some(rows) => rows.first().map(|(_, digest)| *digest),
                };
                others.push((*member, theirs));
            }
        }
        let again = self.local_digests_at(chain, newest, &range).await;
        let is_unchanged = again.map(|_| self.ctx.storage.engine.is_untouched(key));
        let is_corrupt = held.is_some_and(|digest| digest.damaged);
        match is_unchanged {
            Some(true) => {}
            // It was written meanwhile, with a checksum of its own.
            Some(false) => return Ok(None),
            None => return Ok(is_corrupt.then_some(RowFault::Corrupt)),
        }
        let peer_digests: Vec<KeyDigest> = others.iter().map(|(_, held)| *held).collect();
        Ok(match resolve(held, &peer_digests, chain.members.len()) {
            Verdict::Keep => None,
            Verdict::Wait => is_corrupt.then_some(RowFault::Corrupt),
            Verdict::Tie => Some(RowFault::Diverged),
            Verdict::Take(right) => {
                let from = others.iter().filter(|(_, other)| *other == right);
                for (member, _) in from {
                    let wanted = FetchRowCall {
                        of: copy_of(chain, newest),
                        key: key.clone(),
                    };
                    let Some(FetchedRow { applied, row }) = self.fetch(*member, wanted).await
                    else {
                        continue;
                    };
                    let repair = RowRepair {
                        key: key.clone(),
                        found: held,
                        row: row.map(stored),
                        as_of: applied,
                        wipes,
                    };
                    let is_right = repair.row.as_ref().map(engine::row_digest) == right;
                    if is_right && self.repair(chain.shard, repair, member.node).await? {
                        return Ok(None);
                    }
                }
                Some(RowFault::Corrupt)
            }
        })
    }

    /// Puts a fellow's row in the place of this copy's; true if nothing is wrong with the key any more.
    async fn repair(
        &self,
        shard: ShardId,
        repair: RowRepair,
        from: NodeId,
    ) -> Result<bool, DigestError> {
        let began = clock::now();
        loop {
            let (ctx, one) = (Arc::clone(&self.ctx), repair.clone());
            match in_pool(&self.ctx, move || {
                Ok(ctx.storage.engine.mend(shard, &one)?)
            })
            .await?
            {
                RepairOutcome::Done => {
                    self.ctx.metrics.repaired.inc();
                    let (shard, key) = (shard.get(), repair.key.escape_ascii());
                    tracing::warn!(shard, %key, %from, "a row was damaged or wrong: it is repaired from a fellow");
                    return Ok(true);
                }
                RepairOutcome::Overtaken => return Ok(true),
                RepairOutcome::TooEarly if clock::now().since(began) >= CATCH_UP_TIMEOUT => {
                    return Ok(false);
                }
                RepairOutcome::TooEarly => self.ctx.lifecycle.sleep(CATCH_UP_POLL).await,
            }
        }
    }

    /// This copy's prints at a position, or later.
    async fn local_digests(
        &self,
        chain: &ChainConfig,
        as_of: Seq,
        range: &KeyRange,
    ) -> Result<(Seq, RowDigests), DigestError> {
        let (ctx, range) = (Arc::clone(&self.ctx), range.clone());
        let of = copy_of(chain, as_of);
        in_pool(&self.ctx, move || digests::row_digests(&ctx, of, &range)).await
    }

    /// The same, once the state has come so far; `None` if that takes too long.
    async fn local_digests_at(
        &self,
        chain: &ChainConfig,
        as_of: Seq,
        range: &KeyRange,
    ) -> Option<(Seq, RowDigests)> {
        let began = clock::now();
        loop {
            match self.local_digests(chain, as_of, range).await {
                Ok(found) => return Some(found),
                Err(_) if clock::now().since(began) >= CATCH_UP_TIMEOUT => return None,
                Err(_) => self.ctx.lifecycle.sleep(CATCH_UP_POLL).await,
            }
        }
    }

    /// A fellow's answer, if it has one now.
    async fn request_compare(&mut self, peer: Member, call: CompareCall) -> Option<Comparison> {
        let mut request = Request::new(call.to_wire(self.ctx.identity.cluster));
        request.set_timeout(RPC_TIMEOUT);
        let response = self.client(peer.node)?.compare(request).await.ok()?;
        response.into_inner().try_into().ok()
    }

    async fn fetch(&mut self, peer: Member, call: FetchRowCall) -> Option<FetchedRow> {
        let mut request = Request::new(call.to_wire(self.ctx.identity.cluster));
        request.set_timeout(RPC_TIMEOUT);
        let response = self.client(peer.node)?.fetch_row(request).await.ok()?;
        response.into_inner().try_into().ok()
    }

    fn client(&mut self, node: NodeId) -> Option<Client> {
        let addr = self.ctx.topology.config().nodes.get(&node)?.addr.clone();
        match self.clients.get(&node) {
            Some((known, client)) if *known == addr => Some(client.clone()),
            _ => {
                let channel = catena_transport::lazy_channel(&grpc::endpoint(&addr).ok()?);
                let client =
                    Client::new(channel).max_decoding_message_size(limits::LINK_FRAME_BYTES_MAX);
                self.clients.insert(node, (addr, client.clone()));
                Some(client)
            }
        }
    }

    /// The engine's own files are damaged: nobody knows which rows they held, and no row can be put in their place.
    ///
    /// The whole state has to be made anew, by a new start. That is done when the masters live, who give the chains
    /// of an unsynced head another one, and when a fellow has these rows; else the rest is served on.
    async fn on_read_error(&mut self, chain: &ChainConfig, range: &KeyRange, why: &DigestError) {
        let DigestError::Engine(EngineError::Damaged { .. }) = why else {
            tracing::debug!(shard = chain.shard.get(), %why, "a copy is not searched now");
            return;
        };
        let fault = Some(RowFault::Unreadable);
        let cursor = &chain.range.start;
        // Before anybody is asked: two that want to give up their states at once do not vouch for each other.
        self.ctx.corruption.set_fault(chain.shard, cursor, fault);
        // One engine holds the state of every chain: each of them needs another copy, the damaged one of these rows.
        let mut is_replicated = self.has_healthy_peer(chain, &range.start).await;
        let held: Vec<ShardId> = self.ctx.topology.shards.read().keys().copied().collect();
        for shard in held {
            if let Some(other) = digests::synced_chain(&self.ctx, shard) {
                is_replicated =
                    is_replicated && self.has_healthy_peer(&other, &other.range.start).await;
            }
        }
        if is_replicated && self.ctx.signals.master_connected.load(Ordering::Relaxed) {
            tracing::error!(%why, "the state cannot be read: the node restarts and rebuilds it");
            let ctx = Arc::clone(&self.ctx);
            let mark_corrupt = move || {
                ctx.storage
                    .data_dir
                    .mark_state_corrupt()
                    .map_err(|why| why.to_string())
            };
            let marked = tokio::task::spawn_blocking(mark_corrupt).await;
            match marked.unwrap_or_else(|why| Err(why.to_string())) {
                Ok(()) => self
                    .ctx
                    .lifecycle
                    .restart_rebuilds_state
                    .store(true, Ordering::SeqCst),
                Err(why) => {
                    tracing::error!(%why, "the next start will not know that the state is damaged");
                }
            }
            self.ctx.lifecycle.fail(Fatal::Disk);
            return;
        }
        tracing::error!(shard = chain.shard.get(), %why, "a part of the state cannot be read: it is not served");
    }

    /// Whether a fellow answers for a chain's rows, and knows of no damage of its own.
    async fn has_healthy_peer(&mut self, chain: &ChainConfig, key: &Bytes) -> bool {
        let me = self.ctx.identity.node;
        for member in chain.members.iter().filter(|m| m.node != me) {
            let call = CompareCall {
                of: copy_of(chain, Seq::ZERO),
                range: single_key(key),
                digest: 0,
            };
            let compared = self.request_compare(*member, call).await;
            if compared.is_some_and(|compared| compared.vouches) {
                return true;
            }
        }
        false
    }
}

fn stored(row: StateRow) -> StoredRow {
    StoredRow {
        value: row.value,
        version: row.version,
        expires: row.expires,
    }
}

const fn copy_of(chain: &ChainConfig, as_of: Seq) -> ReplicaRef {
    ReplicaRef {
        shard: chain.shard,
        epoch: chain.epoch,
        as_of,
    }
}

/// The range of one key.
fn single_key(key: &Bytes) -> KeyRange {
    KeyRange {
        start: key.clone(),
        end: Some(key_after(key)),
    }
}

/// Reads the disk on a thread that may wait for it.
async fn in_pool<T: Send + 'static>(
    ctx: &RepairContext,
    read: impl FnOnce() -> Result<T, DigestError> + Send + 'static,
) -> Result<T, DigestError> {
    let read = ctx
        .storage
        .read_pool
        .run_background(Lane::Repair, read)
        .await;
    read.unwrap_or(Err(DigestError::Unavailable("the read pool is busy")))
}
