//! Merges two shards where the clients are working.
//!
//! A merge leaves the boundaries as it found them, so that a long run keeps those that its
//! workloads need. It either splits a shard and merges the halves, or merges two older neighbors
//! and splits them again when the fault ends.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: polls the nodes for the masters' plan"
)]

use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_proto::range::printable;
use catena_proto::rng::Rng;
use catena_proto::wire;
use catena_proto::wire::change_chain_request::Change;

use super::chain_health::{Chain, ChainHealth};
use super::executor::{MASTERS_TIMEOUT, change_chain, error_text, retry};
use super::{Fault, FaultContext, Kind, split};
use crate::live::testbed::Member;

/// Interval between polls for the plan: less than the nodes take to complete a merge.
const PLAN_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time for the split, the move and the request of a merge without victims, even if its fault is
/// shorter. It impairs nothing, so it need not keep to the schedule.
const GRACE: Duration = Duration::from_secs(15);
/// Number of shards from which a merge adds none. Each merge that is skipped may leave one behind.
const SHARDS_MAX: usize = 48;

/// A merge that the masters have accepted.
#[derive(Debug)]
pub(super) struct Merge {
    /// The shard that ends, and its first key.
    right: u64,
    key: Bytes,
    /// True if the shard is to be split at that key again.
    is_temporary: bool,
}

impl Merge {
    /// Requests a merge until the masters accept it or `is_late`. If the fault has victims, it
    /// returns as soon as a node has the plan, so that they fail during the merge.
    pub(super) async fn begin(
        context: &FaultContext<'_>,
        fault: &Fault,
        is_late: impl Fn() -> bool,
    ) -> Result<Self, String> {
        let mut rng = Rng::new(fault.seed);
        let draw = async || Self::draw(context, &mut rng).await;
        let (key, is_temporary) = retry(&is_late, draw).await?;
        let grace = Instant::now() + GRACE;
        let is_late = || is_late() && (!fault.victims.is_empty() || Instant::now() > grace);
        let right = retry(&is_late, async || {
            split::request(context, &key).await?;
            serving_from(context, &key).await
        });
        let right = right.await?;
        // The other kinds have no time for the moves.
        if fault.kind == Kind::Merge && !is_temporary && rng.one_in(2) {
            replace_member(context, &right, &mut rng, &is_late).await?;
        }
        let merge = Self {
            right: right.shard,
            key,
            is_temporary,
        };
        retry(&is_late, async || merge.request(context).await).await?;
        while !fault.victims.is_empty() && !is_late() {
            let health = ChainHealth::new(context.lab).await;
            if health.merging.contains(&merge.right) || merge.is_complete(&health) {
                break;
            }
            tokio::time::sleep(PLAN_POLL_INTERVAL).await;
        }
        Ok(merge)
    }

    /// Returns a key near those of a workload, and true if it is a shard boundary that a split must
    /// restore after the merge.
    async fn draw(context: &FaultContext<'_>, rng: &mut Rng) -> Result<(Bytes, bool), String> {
        let split_keys = split::split_keys(context.lab, rng)
            .await
            .map_err(error_text)?;
        let split_key =
            (split_keys.get(rng.index(split_keys.len().max(1)))).ok_or("no workload has a key")?;
        let health = ChainHealth::new(context.lab).await;
        let own = health
            .chain_of(split_key)
            .ok_or("no node reports any chain")?;
        let starts = health.chains.iter().map(|chain| &chain.start);
        let next = starts.filter(|start| *start > split_key).min();
        let mut boundaries: Vec<&Bytes> = next.into_iter().chain([&own.start]).collect();
        boundaries.retain(|key| !key.is_empty());
        let is_crowded = health.chains.len() >= SHARDS_MAX;
        Ok(match rng.pick(&boundaries) {
            Some(key) if is_crowded || own.start == split_key || rng.one_in(2) => {
                (key.clone(), !is_crowded)
            }
            _ => (split_key.clone(), false),
        })
    }

    async fn request(&self, context: &FaultContext<'_>) -> Result<(), String> {
        let health = ChainHealth::new(context.lab).await;
        if self.is_complete(&health) {
            // The response to an earlier attempt was lost.
            return Ok(());
        }
        let before = health.chains.iter().filter(|chain| chain.start < self.key);
        let left = before.max_by_key(|chain| &chain.start);
        let request = wire::MergeShardsRequest {
            shard_id: left.ok_or("no node reports any chain")?.shard,
            neighbor_shard_id: self.right,
            ..Default::default()
        };
        let masters = context.lab.masters(context.cluster);
        let merged = masters.merge_shards(request, MASTERS_TIMEOUT).await;
        merged
            .map(drop)
            .map_err(|why| format!("at {}: {why}", printable(&self.key)))
    }

    /// Returns true if the right shard has ended.
    pub(super) fn is_complete(&self, health: &ChainHealth) -> bool {
        health.lacks(self.right)
    }

    /// Returns true if the right keys are served, by either shard.
    pub(super) fn serves(&self, health: &ChainHealth) -> bool {
        health.chain_of(&self.key).is_some_and(Chain::serves)
    }

    /// Brings back a boundary that was there before the merge.
    pub(super) async fn end(
        self,
        context: &FaultContext<'_>,
        is_late: impl Fn() -> bool,
    ) -> Result<(), String> {
        if !self.is_temporary {
            return Ok(());
        }
        retry(is_late, async || split::request(context, &self.key).await).await
    }
}

/// Returns the chain that starts at `key`, if it serves.
async fn serving_from(context: &FaultContext<'_>, key: &Bytes) -> Result<Chain, String> {
    let mut chains = ChainHealth::new(context.lab).await.chains.into_iter();
    let chain = chains.find(|chain| chain.start == key && chain.serves());
    chain.ok_or_else(|| format!("no shard that starts at {} serves", printable(key)))
}

/// Moves a member of `chain` to another node, if there is one, so that the merge must undo that.
async fn replace_member(
    context: &FaultContext<'_>,
    chain: &Chain,
    rng: &mut Rng,
    is_late: impl Fn() -> bool,
) -> Result<(), String> {
    let outside = context.lab.members().filter_map(|member| match member {
        Member::Node(node) if !chain.members.contains(&node) => Some(node),
        _ => None,
    });
    let to = rng.pick(&outside.collect::<Vec<_>>());
    let Some((from_node_id, to_node_id)) = rng.pick(&chain.members).zip(to) else {
        return Ok(());
    };
    let change = Change::Move(wire::MemberMove {
        from_node_id,
        to_node_id,
    });
    retry(is_late, async || {
        if (ChainHealth::new(context.lab).await).has(chain.shard, to_node_id) {
            return Ok(());
        }
        change_chain(context, chain.shard, change.clone()).await?;
        Err(format!("node {to_node_id} has not joined in time"))
    })
    .await
}
