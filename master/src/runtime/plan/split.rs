//! Plans an operator's split of a shard.

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ConfigPosition};
use catena_proto::ids::{Epoch, ShardId};
use catena_proto::range::printable;
use catena_proto::redirect::change_refused;
use catena_proto::time::Mono;
use catena_proto::wire;
use tonic::Status;

use super::{HasPosition, Plan, find_chain};
use crate::control::{self, Observed};
use crate::runtime::audit::OPERATOR_CAUSE;
use crate::state::keep_together::shorten_cut;
use crate::state::{Applied, Change, Command, Controller, MasterState, WallMs};

/// The maximum number of samples in a request, which bounds the work of the leader task.
const SIZE_SAMPLES_MAX: usize = 256;

impl HasPosition for wire::SplitShardResponse {
    fn set_position(&mut self, position: ConfigPosition) {
        self.position = Some(position.into());
    }
}

/// Plans a request against the state, or returns the reason to refuse it. The caller must also call
/// [`check_members`].
pub(crate) fn plan(
    state: &MasterState,
    observed: &Observed,
    request: &wire::SplitShardRequest,
    at: WallMs,
) -> Result<Plan<wire::SplitShardResponse>, Status> {
    let shard = ShardId::new(request.shard_id);
    let chain = |state: &MasterState, shard| state.config()?.chains.get(&shard).cloned();
    let before = find_chain(state, shard)?.clone();
    let key = choose_key(state, &before, request)?;
    let cheaper = control::cheaper_cut(state, observed, &before, &request.size_samples, &key);
    let key = cheaper.unwrap_or(key);
    let spanning_percent = control::spanning_percent(observed, shard, &key);
    // Only automatic splits must keep a group together. An operator who names a key may divide one.
    let warnings = state.keep_together().group_of(&key).map(|group| {
        format!(
            "the split divides the keys with the prefix `{}`, which are kept together: a batch \
             with keys on both sides fails unless it can span shards",
            printable(&group.start)
        )
    });
    let epoch = match Epoch::new(request.expected_epoch) {
        Epoch::ZERO => before.epoch,
        expected => expected,
    };
    let command = Command {
        at,
        by: Controller::Operator,
        cause: OPERATOR_CAUSE.to_owned(),
        change: Change::SplitShard { shard, epoch, key },
    };
    let mut trial = state.clone();
    if let Applied::Refused(reason) = trial.apply(&command) {
        return Err(change_refused(reason.to_string()));
    }
    Ok(Plan {
        commands: vec![command],
        response: wire::SplitShardResponse {
            before: Some((&before).into()),
            parent: chain(&trial, shard).as_ref().map(Into::into),
            child: chain(&trial, state.next_shard_id())
                .as_ref()
                .map(Into::into),
            warnings: warnings.into_iter().collect(),
            position: Some(trial.position().into()),
            spanning_percent,
        },
    })
}

/// Checks that the reports of the shard's members allow a split.
pub(crate) fn check_members(
    state: &MasterState,
    observed: &Observed,
    request: &wire::SplitShardRequest,
    now: Mono,
) -> Result<(), Status> {
    let shard = ShardId::new(request.shard_id);
    control::check_split(state, observed, shard, now).map_err(change_refused)
}

/// Replaces the predicted ID of the child with the one that it got. They differ if another shard was
/// split at the same time.
pub(crate) fn correct_child(response: &mut wire::SplitShardResponse, state: &MasterState) {
    if let Some((child, config)) = response.child.as_mut().zip(state.config())
        && let Some(chain) = config.chain_of(&child.start_key)
        && chain.range.start == child.start_key
    {
        child.shard_id = chain.shard.get();
    }
}

/// Returns the requested key. With samples, it is moved out of a group and shortened.
fn choose_key(
    state: &MasterState,
    chain: &ChainConfig,
    request: &wire::SplitShardRequest,
) -> Result<Bytes, Status> {
    let (samples, groups) = (&request.size_samples, state.keep_together());
    if samples.len() > SIZE_SAMPLES_MAX || !samples.is_sorted() {
        return Err(Status::invalid_argument(format!(
            "`size_samples` must be at most {SIZE_SAMPLES_MAX} keys in ascending order"
        )));
    }
    let cut = match groups.group_of(&request.key) {
        Some(group) if !samples.is_empty() => {
            groups.median_cut(samples, &chain.range).ok_or_else(|| {
                change_refused(format!(
                    "the data of shard {} is under the prefix `{}`, which is kept together: \
                     choose a key with --at, or see `catena chain keep-together list`",
                    chain.shard,
                    printable(&group.start)
                ))
            })?
        }
        _ => request.key.clone(),
    };
    Ok(shorten_cut(cut, samples, groups))
}
