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
use super::digests::{self, CopyError};
use crate::engine::{self, EngineError, RepairOutcome, RowDigests, RowRepair, StoredRow};
use crate::repair::{KeyDigest, Verdict, differences, resolve};
use crate::runtime::base::{clock, grpc};
use crate::runtime::state::lifecycle::Fatal;
use crate::runtime::storage::corruption::Open;
use crate::runtime::storage::read_pool::Lane;

/// A small state is gone through this often, and not more.
const PASS_EVERY: Duration = Duration::from_secs(5);
/// What a look at a shard costs besides its rows, in bytes of the budget: so many empty shards are not looked at in a rush.
const LOOK_BYTES: usize = 32 << 10;
/// The same for one that is empty, or small and unchanged since it was last looked at: only the disk can have damaged it,
/// and a cluster of many such shards is to be quiet.
const LOOK_AGAIN_BYTES: usize = 128 << 10;
/// So many such looks are paid for together: most of what one takes is waking up.
const LOOKS_AGAIN_TOGETHER: usize = 8;
/// A fellow that does not answer by then is asked again later.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Records that a fellow has applied come here within this, or the key is looked at later.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);
const CATCH_UP_LOOK: Duration = Duration::from_millis(5);
/// Keys of one stretch that are settled at once; more are found again by the next pass.
const SETTLED_AT_ONCE: usize = 1000;
/// What could not be mended is tried again after this.
const RETRY_EVERY: Duration = Duration::from_secs(1);

type Client = wire::chain_client::ChainClient<Channel>;

/// Searches until the node stops: whatever is waited for then is not worth it.
pub(crate) async fn run(ctx: Arc<RepairContext>) {
    let closed = ctx.lifecycle.closed();
    tokio::select! {
        () = search(ctx) => {}
        () = closed => {}
    }
}

async fn search(ctx: Arc<RepairContext>) {
    let mut scrub = Scrub {
        ctx: Arc::clone(&ctx),
        clients: BTreeMap::new(),
        retried: clock::now(),
        seen: BTreeMap::new(),
        unpaid_bytes: 0,
    };
    let mut place: Option<Place> = None;
    let mut began = clock::now();
    while !ctx.lifecycle.is_stopping() {
        let next = place.take().or_else(|| scrub.after(None));
        place = match next {
            Some(next) => scrub.step(next).await,
            None => None,
        };
        if place.is_none() {
            let passed = clock::now().since(began);
            scrub.rest(PASS_EVERY.saturating_sub(passed)).await;
            began = clock::now();
        }
    }
}

/// Where the search is.
struct Place {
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
    unpaid_bytes: usize,
}

/// What was looked at.
struct Stretch {
    /// The key behind it; `None` is the shard's end.
    next: Option<Bytes>,
    bytes: usize,
    /// It is the whole shard, and there is nothing new in it.
    again: bool,
}

impl Scrub {
    /// The first shard behind this one.
    fn after(&self, shard: Option<ShardId>) -> Option<Place> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = shard.map_or(Unbounded, Excluded);
        let shards = self.ctx.topology.shards.read();
        let next = shards.range((from, Unbounded)).next();
        next.map(|(shard, _)| Place {
            shard: *shard,
            from: None,
        })
    }

    /// Looks at one stretch; gives the next place, or `None` behind the last shard.
    async fn step(&mut self, place: Place) -> Option<Place> {
        let Some(stretch) = self.stretch(place.shard, place.from).await else {
            self.pay(LOOK_BYTES).await;
            return self.after(Some(place.shard));
        };
        self.ctx.metrics.searched.inc_by(stretch.bytes as u64);
        let look = if stretch.again {
            LOOK_AGAIN_BYTES
        } else {
            LOOK_BYTES
        };
        self.unpaid_bytes += look + stretch.bytes;
        let goes_on = stretch.again && self.after(Some(place.shard)).is_some();
        if !goes_on || self.unpaid_bytes >= LOOKS_AGAIN_TOGETHER * LOOK_AGAIN_BYTES {
            let bytes = std::mem::take(&mut self.unpaid_bytes);
            self.pay(bytes).await;
        }
        match stretch.next {
            Some(from) => Some(Place {
                shard: place.shard,
                from: Some(from),
            }),
            None => {
                self.ctx.corruption.passed(place.shard);
                self.after(Some(place.shard))
            }
        }
    }

    /// Checks and compares a stretch.
    async fn stretch(&mut self, shard: ShardId, from: Option<Bytes>) -> Option<Stretch> {
        let chain = digests::chain_of(&self.ctx, shard)?;
        let is_first = from.is_none();
        let mut range = chain.range.clone();
        range.start = from.unwrap_or(range.start);
        let (applied, mine) = match self.mine(&chain, Seq::ZERO, &range).await {
            Ok(found) => found,
            Err(why) => {
                self.cannot_look(&chain, &range, &why).await;
                return None;
            }
        };
        let last = mine.rows.last().map(|(key, _)| key);
        let next = last.filter(|_| mine.more).map(|key| key_after(key));
        if next.is_some() {
            range.end.clone_from(&next);
        }
        let damaged = mine.rows.iter().filter(|(_, print)| print.damaged);
        let mut doubtful: Vec<Bytes> = damaged.map(|(key, _)| key.clone()).collect();
        doubtful.extend(self.compare(&chain, &range, applied, &mine).await);
        for key in doubtful.iter().take(SETTLED_AT_ONCE) {
            self.settle(shard, key).await;
        }
        let before = self.seen.insert(shard, applied);
        Some(Stretch {
            again: is_first && next.is_none() && (mine.bytes == 0 || before == Some(applied)),
            next,
            bytes: mine.bytes,
        })
    }

    /// The keys of a range on which the next member's whole rows differ from this copy's at one moment.
    async fn compare(
        &mut self,
        chain: &ChainConfig,
        range: &KeyRange,
        applied: Seq,
        mine: &RowDigests,
    ) -> Vec<Bytes> {
        let me = self.ctx.identity.node;
        let at = chain.position(me).unwrap_or(0);
        let fellow = chain.members[(at + 1) % chain.members.len()];
        if fellow.node == me {
            return Vec::new();
        }
        let call = CompareCall {
            of: copy_of(chain, applied),
            range: range.clone(),
            digest: engine::digest(&mine.rows),
        };
        let Some(Comparison {
            applied: there,
            rows: Some(theirs),
            ..
        }) = self.ask(fellow, call).await
        else {
            return Vec::new();
        };
        // What was written here between the two looks is no difference: they were of different moments.
        let Some((_, again)) = self.mine_at(chain, there, range).await else {
            return Vec::new();
        };
        let stayed = |key: &Bytes, held: KeyDigest| {
            let before = mine.rows.binary_search_by(|(other, _)| other.cmp(key));
            before.ok().map(|at| mine.rows[at].1) == held
        };
        let is_damaged = |held: KeyDigest| held.is_some_and(|print| print.damaged);
        differences(&again.rows, &theirs)
            .into_iter()
            .filter(|(key, held, other)| {
                stayed(key, *held) && !is_damaged(*held) && !is_damaged(*other)
            })
            .map(|(key, ..)| key)
            .collect()
    }

    /// Waits until so many bytes are paid.
    async fn pay(&mut self, bytes: usize) {
        let wait = self.ctx.throttle.price_of_search(bytes);
        self.rest(wait).await;
        self.ctx.throttle.pay_for_search(bytes).await;
    }

    /// Lets so much time pass. What a read finds damaged is not kept waiting by it, nor what could not be mended before.
    async fn rest(&mut self, span: Duration) {
        let end = clock::now().plus(span);
        loop {
            self.look_at_suspects().await;
            if clock::now().since(self.retried) >= RETRY_EVERY {
                self.retried = clock::now();
                for (shard, key) in self.ctx.corruption.open() {
                    self.settle(shard, &key).await;
                }
            }
            if clock::now() >= end || self.ctx.lifecycle.is_stopping() {
                return;
            }
            let wait = clock::until(end).min(RETRY_EVERY);
            self.ctx.corruption.wait(wait).await;
        }
    }

    async fn look_at_suspects(&mut self) {
        for key in self.ctx.corruption.take_suspects() {
            let shard = self.ctx.topology.chain_of(&key).map(|chain| chain.shard);
            if let Some(shard) = shard {
                self.settle(shard, &key).await;
            }
        }
    }

    /// Asks all members about a key, mends this copy if they say so, and notes what could not be done.
    async fn settle(&mut self, shard: ShardId, key: &Bytes) {
        let Some(chain) = digests::chain_of(&self.ctx, shard) else {
            // No copy any more, or not yet: whoever makes it whole replaces the row.
            return self.ctx.corruption.note(shard, key, None);
        };
        match self.judged(&chain, key).await {
            Ok(open) => self.ctx.corruption.note(shard, key, open),
            Err(why) => self.cannot_look(&chain, &only(key), &why).await,
        }
    }

    /// What stays open about a key.
    async fn judged(
        &mut self,
        chain: &ChainConfig,
        key: &Bytes,
    ) -> Result<Option<Open>, CopyError> {
        let range = only(key);
        let wipes = self.ctx.storage.engine.wipes();
        let (ctx, looked_at) = (Arc::clone(&self.ctx), key.clone());
        blocking(&self.ctx, move || {
            ctx.storage.engine.look_at(&looked_at);
            Ok(())
        })
        .await?;
        let (applied, mine) = self.mine(chain, Seq::ZERO, &range).await?;
        let held: KeyDigest = mine.rows.first().map(|(_, print)| *print);
        let (mut newest, mut others) = (applied, Vec::new());
        let me = self.ctx.identity.node;
        for member in chain.members.iter().filter(|m| m.node != me) {
            let call = CompareCall {
                of: copy_of(chain, applied),
                range: range.clone(),
                digest: engine::digest(&mine.rows),
            };
            if let Some(compared) = self.ask(*member, call).await {
                newest = newest.max(compared.applied);
                let theirs = match compared.rows {
                    None => held,
                    Some(rows) => rows.first().map(|(_, print)| *print),
                };
                others.push((*member, theirs));
            }
        }
        let again = self.mine_at(chain, newest, &range).await;
        let stayed = again.map(|_| self.ctx.storage.engine.is_untouched(key));
        let is_damaged = held.is_some_and(|print| print.damaged);
        match stayed {
            Some(true) => {}
            // It was written meanwhile, with a checksum of its own.
            Some(false) => return Ok(None),
            None => return Ok(is_damaged.then_some(Open::Damaged)),
        }
        let said: Vec<KeyDigest> = others.iter().map(|(_, held)| *held).collect();
        Ok(match resolve(held, &said, chain.members.len()) {
            Verdict::Keep => None,
            Verdict::Wait => is_damaged.then_some(Open::Damaged),
            Verdict::Tie => Some(Open::Differs),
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
                    let mend = RowRepair {
                        key: key.clone(),
                        found: held,
                        row: row.map(stored),
                        as_of: applied,
                        wipes,
                    };
                    let is_right = mend.row.as_ref().map(engine::row_digest) == right;
                    if is_right && self.mend(chain.shard, mend, member.node).await? {
                        return Ok(None);
                    }
                }
                Some(Open::Damaged)
            }
        })
    }

    /// Puts a fellow's row in the place of this copy's; true if nothing is wrong with the key any more.
    async fn mend(&self, shard: ShardId, mend: RowRepair, from: NodeId) -> Result<bool, CopyError> {
        let began = clock::now();
        loop {
            let (ctx, one) = (Arc::clone(&self.ctx), mend.clone());
            match blocking(&self.ctx, move || {
                Ok(ctx.storage.engine.mend(shard, &one)?)
            })
            .await?
            {
                RepairOutcome::Done => {
                    self.ctx.metrics.repaired.inc();
                    let (shard, key) = (shard.get(), mend.key.escape_ascii());
                    tracing::warn!(shard, %key, %from, "a row was damaged or wrong: it is repaired from a fellow");
                    return Ok(true);
                }
                RepairOutcome::Overtaken => return Ok(true),
                RepairOutcome::TooEarly if clock::now().since(began) >= CATCH_UP_WITHIN => {
                    return Ok(false);
                }
                RepairOutcome::TooEarly => self.ctx.lifecycle.sleep(CATCH_UP_LOOK).await,
            }
        }
    }

    /// This copy's prints at a position, or later.
    async fn mine(
        &self,
        chain: &ChainConfig,
        as_of: Seq,
        range: &KeyRange,
    ) -> Result<(Seq, RowDigests), CopyError> {
        let (ctx, range) = (Arc::clone(&self.ctx), range.clone());
        let of = copy_of(chain, as_of);
        blocking(&self.ctx, move || digests::prints(&ctx, of, &range)).await
    }

    /// The same, once the state has come so far; `None` if that takes too long.
    async fn mine_at(
        &self,
        chain: &ChainConfig,
        as_of: Seq,
        range: &KeyRange,
    ) -> Option<(Seq, RowDigests)> {
        let began = clock::now();
        loop {
            match self.mine(chain, as_of, range).await {
                Ok(found) => return Some(found),
                Err(_) if clock::now().since(began) >= CATCH_UP_WITHIN => return None,
                Err(_) => self.ctx.lifecycle.sleep(CATCH_UP_LOOK).await,
            }
        }
    }

    /// A fellow's answer, if it has one now.
    async fn ask(&mut self, fellow: Member, call: CompareCall) -> Option<Comparison> {
        let mut request = Request::new(call.to_wire(self.ctx.identity.cluster));
        request.set_timeout(ANSWER_WITHIN);
        let answer = self.client(fellow.node)?.compare(request).await.ok()?;
        answer.into_inner().try_into().ok()
    }

    async fn fetch(&mut self, fellow: Member, call: FetchRowCall) -> Option<FetchedRow> {
        let mut request = Request::new(call.to_wire(self.ctx.identity.cluster));
        request.set_timeout(ANSWER_WITHIN);
        let answer = self.client(fellow.node)?.fetch_row(request).await.ok()?;
        answer.into_inner().try_into().ok()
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
    async fn cannot_look(&mut self, chain: &ChainConfig, range: &KeyRange, why: &CopyError) {
        let CopyError::Engine(EngineError::Damaged { .. }) = why else {
            tracing::debug!(shard = chain.shard.get(), %why, "a copy is not searched now");
            return;
        };
        let open = Some(Open::Unreadable);
        let place = &chain.range.start;
        // Before anybody is asked: two that want to give up their states at once do not vouch for each other.
        self.ctx.corruption.note(chain.shard, place, open);
        // One engine holds the state of every chain: each of them needs another copy, the damaged one of these rows.
        let mut spared = self.is_spared(chain, &range.start).await;
        let held: Vec<ShardId> = self.ctx.topology.shards.read().keys().copied().collect();
        for shard in held {
            if let Some(other) = digests::chain_of(&self.ctx, shard) {
                spared = spared && self.is_spared(&other, &other.range.start).await;
            }
        }
        if spared && self.ctx.signals.master_connected.load(Ordering::Relaxed) {
            tracing::error!(%why, "the state cannot be read: the node restarts and rebuilds it");
            let ctx = Arc::clone(&self.ctx);
            let condemn = move || {
                ctx.storage
                    .data_dir
                    .mark_state_corrupt()
                    .map_err(|why| why.to_string())
            };
            let condemned = tokio::task::spawn_blocking(condemn).await;
            match condemned.unwrap_or_else(|why| Err(why.to_string())) {
                Ok(()) => self
                    .ctx
                    .lifecycle
                    .restart_repairs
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
    async fn is_spared(&mut self, chain: &ChainConfig, key: &Bytes) -> bool {
        let me = self.ctx.identity.node;
        for member in chain.members.iter().filter(|m| m.node != me) {
            let call = CompareCall {
                of: copy_of(chain, Seq::ZERO),
                range: only(key),
                digest: 0,
            };
            let compared = self.ask(*member, call).await;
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
fn only(key: &Bytes) -> KeyRange {
    KeyRange {
        start: key.clone(),
        end: Some(key_after(key)),
    }
}

/// Reads the disk on a thread that may wait for it.
async fn blocking<T: Send + 'static>(
    ctx: &RepairContext,
    read: impl FnOnce() -> Result<T, CopyError> + Send + 'static,
) -> Result<T, CopyError> {
    let read = ctx
        .storage
        .read_pool
        .run_background(Lane::Repair, read)
        .await;
    read.unwrap_or(Err(CopyError::NotNow("the read pool is busy")))
}
