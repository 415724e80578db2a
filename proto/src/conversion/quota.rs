//! Conversion of quotas (`config.proto`), their changes and their use (`quota.proto`).

use super::{ParseError, bounded, counted, each, invalid, one_of};
use crate::access::{Name, NameError};
use crate::quota::{
    PREFIX_BYTES_MAX, PREFIX_QUOTAS_MAX, Policy, PrefixQuota, PrefixUse, QuotaChange, QuotaUse,
    Quotas, USER_LIMITS_MAX, UserLimit, UserUse,
};
use crate::wire::change_quota_request::Change;
use crate::wire::{self};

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
