//! Conversion of the chains' floors (`config.proto`).

use super::config::shard_parent;
use super::{ParseError, counted};
use crate::floor::Floors;
use crate::ids::ShardId;
use crate::{limits, wire};

impl From<&Floors> for wire::Floors {
    fn from(floors: &Floors) -> Self {
        let shard_floor = |(shard, copies): (&ShardId, &usize)| wire::ShardFloor {
            shard_id: shard.get(),
            min_copies: *copies as u32,
        };
        Self {
            changed_at: Some(floors.changed_at.into()),
            min_copies: floors.min_copies as u32,
            shards: floors.shards.iter().map(shard_floor).collect(),
            short_splits: floors.short_splits.iter().map(shard_parent).collect(),
            replicas: floors.replicas.map(|replicas| replicas as u32),
            is_growing: floors.is_growing,
            is_chosen: floors.is_chosen,
        }
    }
}

impl TryFrom<wire::Floors> for Floors {
    type Error = ParseError;

    fn try_from(from: wire::Floors) -> Result<Self, ParseError> {
        let changed_at = from.changed_at.ok_or(ParseError::Missing("changed_at"))?;
        let floors = Self {
            changed_at: changed_at.into(),
            min_copies: from.min_copies as usize,
            shards: counted("shards", from.shards, limits::SHARDS_MAX)?
                .iter()
                .map(|floor| (ShardId::new(floor.shard_id), floor.min_copies as usize))
                .collect(),
            short_splits: counted("short_splits", from.short_splits, limits::SHARDS_MAX)?
                .iter()
                .map(|pair| (pair.child_shard_id, pair.parent_shard_id))
                .map(|(child, parent)| (ShardId::new(child), ShardId::new(parent)))
                .collect(),
            replicas: from.replicas.map(|replicas| replicas as usize),
            is_growing: from.is_growing,
            is_chosen: from.is_chosen,
        };
        floors.check()?;
        Ok(floors)
    }
}
