//! The division of a watch among shards, at its start and after each split.
//!
//! A position in a shard also stands for the shards that were split off from it and have no
//! position of their own, because its log has their changes up to the split record.

use std::collections::BTreeMap;

use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::ShardId;
use catena_proto::watch::{WatchBatch, WatchFrom, WatchPosition};
use catena_proto::wire;
use tokio::sync::mpsc;

use super::{ShardWatch, Subscriber, WatchRequest};
use crate::runtime::server::unary::kv::KvService;
use crate::runtime::server::unary::reroute::SplitWait;
use crate::runtime::state::routes::only;

type Sender = mpsc::Sender<wire::WatchResponse>;

impl ShardWatch {
    fn new(shard: ShardId, range: KeyRange, at: Option<WatchPosition>, to: &Sender) -> Self {
        let to = to.clone();
        Self {
            shard,
            range,
            subscriber: Subscriber { to, at },
            wait: SplitWait::default(),
            compacted: None,
        }
    }
}

impl KvService {
    /// Divides a watch by shard, each part with its start position.
    pub(super) async fn parts(
        &self,
        watch: &WatchRequest,
        to: &Sender,
    ) -> Result<Vec<ShardWatch>, Refusal> {
        let WatchRequest { call, by, .. } = watch;
        if call.range.is_empty() {
            let why = "the range is empty: `end_key` must be greater than `start_key`, or absent";
            return Err(Refusal::new(Reason::Invalid, why));
        }
        let mut positions = BTreeMap::new();
        if let WatchFrom::Positions(after) = &call.from {
            for at in after {
                // Without that shard's bounds, its keys would be attributed to its parent.
                self.named_in_watch(at.shard, &call.range, watch).await?;
                positions.entry(at.shard).or_insert(*at);
            }
        }
        let subranges = self.subranges(&call.range, by).await?;
        if let (WatchFrom::Seq(seq), Some(first)) = (&call.from, subranges.first()) {
            let at = WatchPosition {
                shard: first.chain.shard,
                seq: *seq,
                recovered: None,
            };
            positions.insert(at.shard, at);
        }
        let topology = &self.ctx.topology;
        if let [_, second, ..] = &subranges[..]
            && call.header.forwarded
            && positions.is_empty()
        {
            // The caller follows each shard by itself, and has missed a split.
            let key = &second.range.start;
            return Err(self.ctx.refusals.wrong_shard(second.chain.shard, key));
        }
        // A bare seq is valid in all shards that splits have made of one.
        let is_seq = matches!(call.from, WatchFrom::Seq(_))
            || (call.header.forwarded && positions.values().any(|at| at.recovered.is_none()));
        let (count, mut parts) = (subranges.len(), Vec::<ShardWatch>::new());
        for subrange in subranges {
            let (shard, range) = (subrange.chain.shard, subrange.range);
            let mut lineage = topology.lineage(shard);
            let at = lineage.find_map(|it| positions.get(&it).copied());
            let previous = parts.last().and_then(|part| part.subscriber.at);
            let at = at.or(previous.filter(|_| is_seq && topology.parent(shard).is_some()));
            match (at, parts.last_mut()) {
                (Some(_), Some(last)) if at == previous => last.range.end = range.end,
                (Some(from), _) => parts.push(ShardWatch::new(from.shard, range, at, to)),
                (None, _) if is_seq || (call.header.forwarded && !positions.is_empty()) => {
                    return Err(no_position(&call.from, is_seq, shard, count));
                }
                (None, _) => parts.push(ShardWatch::new(shard, range, None, to)),
            }
        }
        Ok(parts)
    }

    async fn named_in_watch(
        &self,
        shard: ShardId,
        range: &KeyRange,
        watch: &WatchRequest,
    ) -> Result<ChainConfig, Refusal> {
        let found = self.find_chain(shard, range, &watch.by).await;
        found.ok_or_else(|| {
            let why = format!(
                "node {} does not know shard {shard}: check the position, or try another node",
                self.ctx.identity.node
            );
            Refusal::new(Reason::NotReady, why)
        })
    }

    /// Returns the parts that continue a part that has ended with `refusal`, or the error that ends
    /// the watch.
    pub(super) async fn continuation(
        &self,
        watch: &WatchRequest,
        mut part: ShardWatch,
        refusal: Refusal,
    ) -> Result<Vec<ShardWatch>, Refusal> {
        let at = part.subscriber.at;
        let shard = at.map_or(part.shard, |at| at.shard);
        // The sender of a forwarded call follows splits by itself.
        let follows_splits = !watch.call.header.forwarded;
        if let Some(chain) = &refusal.chain
            && refusal.reason == Reason::OutOfRange
        {
            self.ctx.topology.learn(chain);
        }
        match (refusal.reason, refusal.position, &refusal.chain) {
            (Reason::OutOfRange, Some(child), _) if follows_splits && child.shard != shard => {
                self.halves(watch, part, child).await
            }
            (Reason::Compacted, _, Some(parent)) if follows_splits && parent.shard < shard => {
                let shard = parent.shard;
                part.subscriber.at = at.map(|at| WatchPosition { shard, ..at });
                part.compacted.get_or_insert(refusal);
                Ok(vec![part])
            }
            (Reason::OutOfRange | Reason::Compacted, ..) => Err(part.compacted.unwrap_or(refusal)),
            _ => self.restart(watch, part, refusal).await,
        }
    }

    /// Divides a part at a split record, whose position in the new shard is `child`.
    async fn halves(
        &self,
        watch: &WatchRequest,
        mut part: ShardWatch,
        child: WatchPosition,
    ) -> Result<Vec<ShardWatch>, Refusal> {
        let chain = self.named_in_watch(child.shard, &part.range, watch).await?;
        let (range, middle) = (&part.range, chain.range.start);
        let lower = KeyRange {
            start: range.start.clone(),
            end: Some(middle.clone()),
        };
        let upper = KeyRange {
            start: middle.max(range.start.clone()),
            end: range.end.clone(),
        };
        let seq = child.seq;
        let parent = part.subscriber.at.map(|at| WatchPosition { seq, ..at });
        // The client must have a position in the parent before it gets the child's, and the
        // child's before the parent's passes the split record.
        for position in part.subscriber.at.into_iter().chain([child]) {
            let changes = Vec::new();
            let mark = WatchBatch { position, changes };
            part.subscriber.send(mark.into()).await?;
        }
        let to = part.subscriber.to.clone();
        let mut halves = vec![ShardWatch::new(child.shard, upper, Some(child), &to)];
        if let Some(at) = parent.filter(|_| !lower.is_empty()) {
            halves.push(ShardWatch::new(at.shard, lower, parent, &to));
        }
        Ok(halves)
    }

    /// Starts a part again if it was refused because a split was in progress.
    async fn restart(
        &self,
        watch: &WatchRequest,
        mut part: ShardWatch,
        refusal: Refusal,
    ) -> Result<Vec<ShardWatch>, Refusal> {
        let (by, at) = (&watch.by, part.subscriber.at);
        let (shard, range) = match at.and_then(|at| self.ctx.topology.chain(at.shard)) {
            // A position ties the part to its shard, wherever the keys are now.
            Some(chain) => (chain.shard, only(&chain.range.start)),
            None => (part.shard, part.range.clone()),
        };
        let waiting = self.wait_for_split(&mut part.wait, Some(shard), &range, &refusal, by);
        if !waiting.await {
            return Err(refusal);
        }
        if at.is_some() {
            return Ok(vec![part]);
        }
        let subranges = self.subranges(&part.range, by).await?;
        if subranges.len() > 1 && watch.call.header.forwarded {
            return Err(refusal);
        }
        let restarted = subranges.into_iter().map(|it| ShardWatch {
            wait: part.wait,
            ..ShardWatch::new(it.chain.shard, it.range, None, &part.subscriber.to)
        });
        Ok(restarted.collect())
    }
}

/// Returns the error for a watch that must resume in all its `count` shards, but cannot in `shard`.
fn no_position(from: &WatchFrom, is_seq: bool, shard: ShardId, count: usize) -> Refusal {
    let why = match from {
        WatchFrom::Seq(_) => format!(
            "the range spans {count} shards, but `after_seq` is a position in one: use `after` instead"
        ),
        WatchFrom::Positions(_) if is_seq => format!(
            "the keys are in {count} shards, but a seq is a position in only one: resume from a token"
        ),
        WatchFrom::Positions(_) => format!(
            "the token has no position for shard {shard}, which holds part of the range: \
             watch the range that the token was issued for"
        ),
    };
    Refusal::new(Reason::Invalid, why)
}
