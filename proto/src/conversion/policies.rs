//! Conversion of the policies in the cluster config (`config.proto`): floors, the split policy, the
//! mode of a standby, and quotas with their changes and their use (`quota.proto`).
//!
//! The masters validate the values of the split policy, and nodes only store them.

use super::config::shard_parent;
use super::{ParseError, bounded, counted, each, invalid, one_of};
use crate::access::{Name, NameError};
use crate::floor::Floors;
use crate::ids::{ClusterId, Seq, ShardId};
use crate::quota::{
    PREFIX_BYTES_MAX, PREFIX_QUOTAS_MAX, Policy, PrefixQuota, PrefixUse, QuotaChange, QuotaUse,
    Quotas, USER_LIMITS_MAX, UserLimit, UserUse,
};
use crate::split_policy::SplitPolicy;
use crate::standby::{ClusterMode, StandbyConfig};
use crate::wire::change_quota_request::Change;
use crate::{limits, wire};

impl From<StandbyConfig> for wire::StandbyConfig {
    fn from(standby: StandbyConfig) -> Self {
        let primary = standby.primary.map(|id| id.to_bytes().to_vec());
        Self {
            changed_at: Some(standby.changed_at.into()),
            mode: i32::from(match standby.mode {
                ClusterMode::Open => wire::ClusterMode::Open,
                ClusterMode::Standby => wire::ClusterMode::Standby,
                ClusterMode::ReadOnly => wire::ClusterMode::ReadOnly,
            }),
            since_ms: standby.since_ms,
            primary_id: primary.unwrap_or_default().into(),
            cut_ms: standby.cut_ms,
            last_write_ms: standby.last_write_ms,
            lifted_fence_ms: standby.lifted_fence_ms,
            follower: standby.follower,
            promoted_seq: standby.promoted_seq.get(),
        }
    }
}

impl TryFrom<wire::StandbyConfig> for StandbyConfig {
    type Error = ParseError;

    fn try_from(from: wire::StandbyConfig) -> Result<Self, ParseError> {
        let primary = Some(&from.primary_id[..]).filter(|id| !id.is_empty());
        Ok(Self {
            changed_at: from.changed_at.unwrap_or_default().into(),
            mode: match wire::ClusterMode::try_from(from.mode) {
                Ok(wire::ClusterMode::Open) => ClusterMode::Open,
                Ok(wire::ClusterMode::Standby) => ClusterMode::Standby,
                Ok(wire::ClusterMode::ReadOnly) => ClusterMode::ReadOnly,
                Err(_) => return Err(ParseError::Missing("mode")),
            },
            since_ms: from.since_ms,
            primary: primary.map(ClusterId::from_slice).transpose()?,
            cut_ms: from.cut_ms,
            last_write_ms: from.last_write_ms,
            lifted_fence_ms: from.lifted_fence_ms,
            follower: from.follower,
            promoted_seq: Seq::new(from.promoted_seq),
        })
    }
}

fn policy_to_wire(policy: Option<Policy>) -> i32 {
    i32::from(match policy {
        None => wire::QuotaPolicy::Unspecified,
        Some(Policy::Refuse) => wire::QuotaPolicy::Refuse,
        Some(Policy::SoonestExpiry) => wire::QuotaPolicy::SoonestExpiry,
        Some(Policy::Lru) => wire::QuotaPolicy::Lru,
        Some(Policy::LruWithTtl) => wire::QuotaPolicy::LruWithTtl,
    })
}

fn policy(from: i32) -> Result<Option<Policy>, ParseError> {
    Ok(match wire::QuotaPolicy::try_from(from) {
        Ok(wire::QuotaPolicy::Unspecified) => None,
        Ok(wire::QuotaPolicy::Refuse) => Some(Policy::Refuse),
        Ok(wire::QuotaPolicy::SoonestExpiry) => Some(Policy::SoonestExpiry),
        Ok(wire::QuotaPolicy::Lru) => Some(Policy::Lru),
        Ok(wire::QuotaPolicy::LruWithTtl) => Some(Policy::LruWithTtl),
        Err(_) => return Err(ParseError::Missing("policy")),
    })
}

fn user(name: &str) -> Result<Name, ParseError> {
    name.parse()
        .map_err(|error: NameError| invalid("user", error.to_string()))
}

impl From<&Quotas> for wire::QuotaTable {
    fn from(quotas: &Quotas) -> Self {
        let prefixes = quotas.prefixes.iter().map(|quota| wire::PrefixQuota {
            prefix: quota.prefix.clone(),
            bytes: quota.bytes,
            policy: policy_to_wire(Some(quota.policy)),
        });
        let users = quotas.users.iter().map(|(user, limit)| wire::UserLimit {
            user: user.to_string(),
            requests_per_s: limit.requests_per_s,
            bytes_per_s: limit.bytes_per_s,
        });
        Self {
            changed_at: Some(quotas.changed_at.into()),
            prefixes: prefixes.collect(),
            users: users.collect(),
        }
    }
}

impl TryFrom<wire::QuotaTable> for Quotas {
    type Error = ParseError;

    fn try_from(from: wire::QuotaTable) -> Result<Self, ParseError> {
        let mut quotas = Self {
            changed_at: from.changed_at.unwrap_or_default().into(),
            ..Self::default()
        };
        for quota in counted("prefixes", from.prefixes, PREFIX_QUOTAS_MAX)? {
            quotas.prefixes.push(PrefixQuota {
                prefix: quota.prefix,
                bytes: quota.bytes,
                policy: policy(quota.policy)?.ok_or(ParseError::Missing("policy"))?,
            });
        }
        for entry in counted("users", from.users, USER_LIMITS_MAX)? {
            let limit = UserLimit {
                requests_per_s: entry.requests_per_s,
                bytes_per_s: entry.bytes_per_s,
            };
            quotas.users.insert(user(&entry.user)?, limit);
        }
        quotas.check()?;
        Ok(quotas)
    }
}

impl From<QuotaChange> for wire::ChangeQuotaRequest {
    fn from(change: QuotaChange) -> Self {
        let change = match change {
            QuotaChange::Prefix {
                prefix,
                bytes,
                policy,
            } => Change::Prefix(wire::PrefixQuota {
                prefix,
                bytes,
                policy: policy_to_wire(policy),
            }),
            QuotaChange::User {
                user,
                requests_per_s,
                bytes_per_s,
            } => Change::User(wire::UserLimit {
                user: user.into(),
                requests_per_s,
                bytes_per_s,
            }),
        };
        Self {
            change: Some(change),
            ..Self::default()
        }
    }
}

impl TryFrom<&wire::ChangeQuotaRequest> for QuotaChange {
    type Error = ParseError;

    fn try_from(from: &wire::ChangeQuotaRequest) -> Result<Self, ParseError> {
        let change = one_of("change", from.change.as_ref(), "`prefix` and `user`")?;
        Ok(match change {
            Change::Prefix(quota) => Self::Prefix {
                prefix: bounded("prefix", quota.prefix.clone(), PREFIX_BYTES_MAX)?,
                bytes: quota.bytes,
                policy: policy(quota.policy)?,
            },
            Change::User(limit) => Self::User {
                user: user(&limit.user)?,
                requests_per_s: limit.requests_per_s,
                bytes_per_s: limit.bytes_per_s,
            },
        })
    }
}

impl From<QuotaUse> for wire::QuotaUse {
    fn from(used: QuotaUse) -> Self {
        let prefixes = used.prefixes.into_iter().map(|used| wire::PrefixUse {
            prefix: used.prefix,
            bytes: used.bytes,
            refusing: used.is_refusing,
            evicted_keys: used.evicted_keys,
        });
        let users = used.users.into_iter().map(|used| wire::UserUse {
            user: used.user.into(),
            requests_per_s: used.requests_per_s,
            bytes_per_s: used.bytes_per_s,
        });
        Self {
            prefixes: prefixes.collect(),
            users: users.collect(),
        }
    }
}

impl TryFrom<wire::QuotaUse> for QuotaUse {
    type Error = ParseError;

    fn try_from(from: wire::QuotaUse) -> Result<Self, ParseError> {
        Ok(Self {
            prefixes: each(counted("prefixes", from.prefixes, PREFIX_QUOTAS_MAX)?)?,
            users: each(counted("users", from.users, USER_LIMITS_MAX)?)?,
        })
    }
}

impl TryFrom<wire::PrefixUse> for PrefixUse {
    type Error = ParseError;

    fn try_from(from: wire::PrefixUse) -> Result<Self, ParseError> {
        Ok(Self {
            prefix: bounded("prefix", from.prefix, PREFIX_BYTES_MAX)?,
            bytes: from.bytes,
            is_refusing: from.refusing,
            evicted_keys: from.evicted_keys,
        })
    }
}

impl TryFrom<wire::UserUse> for UserUse {
    type Error = ParseError;

    fn try_from(from: wire::UserUse) -> Result<Self, ParseError> {
        Ok(Self {
            user: user(&from.user)?,
            requests_per_s: from.requests_per_s,
            bytes_per_s: from.bytes_per_s,
        })
    }
}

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

impl From<&SplitPolicy> for wire::SplitPolicy {
    fn from(policy: &SplitPolicy) -> Self {
        Self {
            keep_together: policy.keep_together.clone(),
            paused: policy.paused,
            enabled: policy.enabled,
            shard_bytes_max: policy.shard_bytes_max,
            hot_requests_per_s: policy.hot_requests_per_s,
            hot_excess_percent: policy.hot_excess_percent,
            is_default_rate_chosen: policy.is_default_rate_chosen,
            merges: policy.merges,
        }
    }
}

impl From<wire::SplitPolicy> for SplitPolicy {
    fn from(from: wire::SplitPolicy) -> Self {
        Self {
            keep_together: from.keep_together,
            paused: from.paused,
            enabled: from.enabled,
            shard_bytes_max: from.shard_bytes_max,
            hot_requests_per_s: from.hot_requests_per_s,
            hot_excess_percent: from.hot_excess_percent,
            is_default_rate_chosen: from.is_default_rate_chosen,
            merges: from.merges,
        }
    }
}
