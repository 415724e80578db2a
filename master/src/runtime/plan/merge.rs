//! Plans an operator's merge of two shards, or its withdrawal.

use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition};
use catena_proto::ids::ShardId;
use catena_proto::redirect::change_refused;
use catena_proto::time::Mono;
use catena_proto::wire;
use tonic::Status;

use super::{HasPosition, Plan, find_chain};
use crate::control::{Observed, Pair, Size, shard_bytes_max};
use crate::runtime::audit::OPERATOR_CAUSE;
use crate::state::{Applied, Change, Command, Controller, MasterState, WallMs};

impl HasPosition for wire::MergeShardsResponse {
    fn set_position(&mut self, position: ConfigPosition) {
        self.position = Some(position.into());
    }
}

/// Plans a request against the state and the leader's observations, or returns the reason to refuse
/// it.
pub(crate) fn plan(
    state: &MasterState,
    observed: &Observed,
    request: &wire::MergeShardsRequest,
    now: Mono,
    at: WallMs,
) -> Result<Plan<wire::MergeShardsResponse>, Status> {
    let shard = ShardId::new(request.shard_id);
    if request.cancel && state.wanted_merge(shard).is_none() {
        find_chain(state, shard)?;
        return Err(change_refused(format!(
            "shard {shard} has no merge to cancel: it may have completed; see `catena events`"
        )));
    }
    let (left, right) = choose_sides(state, shard, request.neighbor_shard_id)?;
    let change = if !request.cancel {
        Change::MergeShards { left, right }
    } else if state.wanted_merge(shard) == Some((left, right)) {
        Change::WithdrawMerge { shard }
    } else {
        return Err(change_refused(format!(
            "no merge of shards {left} and {right} is requested: there is nothing to cancel"
        )));
    };
    let command = Command {
        at,
        by: Controller::Operator,
        cause: OPERATOR_CAUSE.to_owned(),
        change,
    };
    let mut trial = state.clone();
    if let Applied::Refused(reason) = trial.apply(&command) {
        return Err(change_refused(reason.to_string()));
    }
    let pair = Pair::of(&trial, observed, (left, right), now)
        .ok_or_else(|| change_refused(state.no_shard(right).to_string()))?;
    let sizes = pair.bytes(pair.left).zip(pair.bytes(pair.right));
    let mut response = wire::MergeShardsResponse {
        left: Some(pair.left.into()),
        right: Some(pair.right.into()),
        node_ids: node_ids(pair.left),
        bytes: sizes.map(|(left, right)| left.saturating_add(right)),
        copied_bytes: Some(0),
        position: Some(trial.position().into()),
        ..Default::default()
    };
    if !request.cancel {
        forecast(state, observed, &pair, &mut response);
    }
    Ok(Plan {
        commands: vec![command],
        response,
    })
}

/// Returns the left and the right shard. `neighbor` is 0 if the operator has named none.
fn choose_sides(
    state: &MasterState,
    shard: ShardId,
    neighbor: u64,
) -> Result<(ShardId, ShardId), Status> {
    let chain = find_chain(state, shard)?;
    let other = match (neighbor, state.wanted_merge(shard)) {
        (0, Some(sides)) => return Ok(sides),
        (0, None) => state
            .config()
            .and_then(|config| default_neighbor(config, chain))
            .ok_or_else(|| {
                change_refused(format!(
                    "shard {shard} is the only one, so there is nothing to merge it with"
                ))
            })?,
        (named, _) => find_chain(state, ShardId::new(named))?,
    };
    Ok(if chain.range.start < other.range.start {
        (shard, other.shard)
    } else {
        (other.shard, shard)
    })
}

/// Returns the right neighbor of `chain`, or the left one of the last shard.
fn default_neighbor<'a>(config: &'a ClusterConfig, chain: &ChainConfig) -> Option<&'a ChainConfig> {
    let is_before = |other: &&ChainConfig| other.range.end.as_ref() == Some(&chain.range.start);
    match &chain.range.end {
        Some(end) => config.chain_of(end),
        None => config.chains.values().find(is_before),
    }
}

/// Adds the changes of members that the merge needs, and its drawbacks.
fn forecast(
    state: &MasterState,
    observed: &Observed,
    pair: &Pair<'_>,
    response: &mut wire::MergeShardsResponse,
) {
    match pair.alignment() {
        Ok(None) => {}
        Ok(Some(alignment)) => {
            let (moving, copies) = (alignment.moving, alignment.joining.len() as u64);
            response.moving_shard_id = moving.shard.get();
            response.node_ids = node_ids(alignment.target);
            if copies > 0 {
                response.copied_bytes =
                    pair.bytes(moving).map(|bytes| bytes.saturating_mul(copies));
            }
            if alignment.leaves_one_copy(state) {
                response.warnings.push(format!(
                    "while shard {} is reordered, only one node has its new writes: if that disk \
                     fails then, they are lost",
                    moving.shard
                ));
            }
            let paused = Pair::paused_controller(state);
            response.warnings.extend(
                paused.map(|controller| format!("the merge must wait, because {controller}")),
            );
        }
        Err(why) => {
            response.copied_bytes = None;
            response
                .warnings
                .push(format!("the merge must wait, because {why}"));
        }
    }
    let bytes_max = shard_bytes_max(state, observed);
    if let Some(bytes) = response
        .bytes
        .filter(|bytes| *bytes > bytes_max && state.scaling().enabled)
    {
        response.warnings.push(format!(
            "the merged shard has {}, so the scaling controller will split it again: its limit \
             is {}",
            Size(bytes),
            Size(bytes_max)
        ));
    }
}

fn node_ids(chain: &ChainConfig) -> Vec<u64> {
    chain
        .members
        .iter()
        .map(|member| member.node.get())
        .collect()
}
