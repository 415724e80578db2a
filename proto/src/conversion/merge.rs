//! Pending merges and retired shards in the cluster config.

use super::ParseError;
use crate::ids::{ConfigVersion, Epoch, ShardId};
use crate::merge::{MergePlan, RetiredShard};
use crate::{limits, wire};

pub(super) fn encode_merge(right: ShardId, plan: Option<&MergePlan>) -> wire::PendingMerge {
    wire::PendingMerge {
        right_shard_id: right.get(),
        right_epoch: plan.map_or(0, |plan| plan.right_epoch.get()),
        start_key: plan.map(|plan| plan.start.clone()).unwrap_or_default(),
        merged: plan.map(|plan| (&plan.merged).into()),
    }
}

pub(super) fn parse_merge(
    from: wire::PendingMerge,
) -> Result<(ShardId, Option<MergePlan>), ParseError> {
    let right = ShardId::new(from.right_shard_id);
    let Some(merged) = from.merged else {
        return Ok((right, None));
    };
    let plan = MergePlan {
        right_epoch: Epoch::new(from.right_epoch),
        start: from.start_key,
        merged: merged.try_into()?,
    };
    plan.check()?;
    Ok((right, Some(plan)))
}

pub(super) fn encode_retired(shard: ShardId, retired: Option<&RetiredShard>) -> wire::RetiredShard {
    wire::RetiredShard {
        shard_id: shard.get(),
        start_key: retired
            .map(|retired| retired.start.clone())
            .unwrap_or_default(),
        into_shard_id: retired.map(|retired| retired.into.get()),
        recovered_epoch: retired.map_or(0, |retired| retired.recovered.get()),
        config_version: retired.map_or(0, |retired| retired.version.get()),
    }
}

pub(super) fn parse_retired(
    from: wire::RetiredShard,
) -> Result<(ShardId, Option<RetiredShard>), ParseError> {
    if from.start_key.len() > limits::KEY_BYTES_MAX {
        return Err(ParseError::Invalid {
            field: "start_key",
            why: format!("it exceeds {} bytes", limits::KEY_BYTES_MAX),
        });
    }
    let retired = from.into_shard_id.map(|into| RetiredShard {
        start: from.start_key,
        into: ShardId::new(into),
        recovered: Epoch::new(from.recovered_epoch),
        version: ConfigVersion::new(from.config_version),
    });
    Ok((ShardId::new(from.shard_id), retired))
}
