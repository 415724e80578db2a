//! Changes of quotas, and the rules for a valid quota.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    LimitStatus, Measure, PREFIX_BYTES_MAX, PREFIX_QUOTAS_MAX, Policy, PrefixQuota,
    QUOTA_BYTES_MIN, Quotas, USER_LIMITS_MAX, UserLimit,
};
use crate::access::{Name, RESP_INTERNAL_PREFIX};
use crate::listener_rows::ETCD_PREFIX;
use crate::range::printable;

/// The largest limit. JSON numbers hold it exactly, and small multiples of it do not overflow.
const LIMIT_MAX: u64 = 1 << 53;

/// A change of one entry. `None` keeps a field, and zero removes a limit. An entry that is left with
/// no limit and no eviction is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuotaChange {
    /// Changes the quota of a prefix.
    Prefix {
        /// The prefix of the quota.
        prefix: Bytes,
        /// The limit on its size.
        bytes: Option<u64>,
        /// The behavior at the limit.
        policy: Option<Policy>,
    },
    /// Changes the limits of a user.
    User {
        /// The user's name.
        user: Name,
        /// Maximum requests per second.
        requests_per_s: Option<u64>,
        /// Maximum bytes per second.
        bytes_per_s: Option<u64>,
    },
}

/// The reason why a change is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuotaError {
    /// The prefix is empty or too long.
    #[error("the prefix of a quota must have 1 to {PREFIX_BYTES_MAX} bytes, not {0}")]
    PrefixLength(usize),
    /// The quota is below [`QUOTA_BYTES_MIN`].
    #[error(
        "a quota of {0} bytes is too small, because sizes are estimates: use at least {min} MiB",
        min = QUOTA_BYTES_MIN >> 20
    )]
    TooSmall(u64),
    /// A limit is too large to compute with.
    #[error("a limit of {0} is too large: use at most {LIMIT_MAX}, or remove the limit")]
    TooLarge(u64),
    /// The prefix has only the rows of listeners.
    #[error(
        "the listeners' own rows under `{RESP_INTERNAL_PREFIX}` cannot have a quota: use the \
         prefix of a Redis database, such as `resp/0/`"
    )]
    ListenerRows,
    /// An evicting prefix overlaps the etcd namespaces.
    #[error(
        "a prefix that overlaps `{ETCD_PREFIX}` cannot evict, because that would corrupt etcd \
         namespaces: set the quota without eviction, or use another prefix"
    )]
    EvictsEtcd,
    /// The prefix has only some rows of an etcd namespace.
    #[error(
        "a part of an etcd namespace cannot have a quota, because its history is stored apart from \
         its keys: use the prefix of the namespace, such as `{ETCD_PREFIX}default/`"
    )]
    WithinEtcdNamespace,
    /// The table of prefixes is full.
    #[error("at most {PREFIX_QUOTAS_MAX} prefixes can have a quota: remove one first")]
    TooManyPrefixes,
    /// The table of users is full.
    #[error("at most {USER_LIMITS_MAX} users can have limits: remove those of one first")]
    TooManyUsers,
}

impl QuotaChange {
    /// Returns the change that removes the quota of a prefix.
    #[must_use]
    pub const fn remove_prefix(prefix: Bytes) -> Self {
        Self::Prefix {
            prefix,
            bytes: Some(0),
            policy: Some(Policy::Refuse),
        }
    }

    /// Returns the change that removes the limits of a user.
    #[must_use]
    pub const fn remove_user(user: Name) -> Self {
        Self::User {
            user,
            requests_per_s: Some(0),
            bytes_per_s: Some(0),
        }
    }

    /// Returns the entry that changes, such as `prefix cache/` or `user alice`.
    #[must_use]
    pub fn subject(&self) -> String {
        match self {
            Self::Prefix { prefix, .. } => format!("prefix {}", printable(prefix)),
            Self::User { user, .. } => format!("user {user}"),
        }
    }

    /// Returns true if `quotas` have the entry that this changes.
    #[must_use]
    pub fn has_entry_in(&self, quotas: &Quotas) -> bool {
        match self {
            Self::Prefix { prefix, .. } => quotas.of_prefix(prefix).is_some(),
            Self::User { user, .. } => quotas.users.contains_key(user),
        }
    }

    /// Returns true if `status` is of the entry that this changes.
    #[must_use]
    pub fn concerns(&self, status: &LimitStatus<'_>) -> bool {
        let is_size = status.measure == Measure::Bytes;
        match self {
            Self::Prefix { prefix, .. } => is_size && prefix == status.subject,
            Self::User { user, .. } => !is_size && user.as_str().as_bytes() == status.subject,
        }
    }
}

impl Quotas {
    /// Applies a change, and leaves `changed_at` to the caller.
    ///
    /// # Errors
    /// The result would be invalid, and the quotas are unchanged.
    pub fn apply(&mut self, change: &QuotaChange) -> Result<(), QuotaError> {
        match change {
            QuotaChange::Prefix {
                prefix,
                bytes,
                policy,
            } => {
                let held = self.of_prefix(prefix);
                let quota = PrefixQuota {
                    prefix: prefix.clone(),
                    bytes: changed_limit(held.and_then(|held| held.bytes), *bytes)?,
                    policy: policy.or(held.map(|held| held.policy)).unwrap_or_default(),
                };
                self.put_prefix(quota)
            }
            QuotaChange::User {
                user,
                requests_per_s,
                bytes_per_s,
            } => {
                let held = self.users.get(user).copied().unwrap_or_default();
                let limit = UserLimit {
                    requests_per_s: changed_limit(held.requests_per_s, *requests_per_s)?,
                    bytes_per_s: changed_limit(held.bytes_per_s, *bytes_per_s)?,
                };
                self.put_user(user, limit)
            }
        }
    }

    /// Returns the changes that set every field of every entry.
    pub fn as_changes(&self) -> impl Iterator<Item = QuotaChange> {
        let prefixes = self.prefixes.iter().map(|quota| QuotaChange::Prefix {
            prefix: quota.prefix.clone(),
            bytes: quota.bytes.or(Some(0)),
            policy: Some(quota.policy),
        });
        prefixes.chain(self.users.iter().map(|(user, limit)| QuotaChange::User {
            user: user.clone(),
            requests_per_s: limit.requests_per_s.or(Some(0)),
            bytes_per_s: limit.bytes_per_s.or(Some(0)),
        }))
    }

    fn put_prefix(&mut self, quota: PrefixQuota) -> Result<(), QuotaError> {
        check_prefix_quota(&quota)?;
        let prefixes = &mut self.prefixes;
        prefixes.retain(|held| held.prefix != quota.prefix);
        if quota.bytes.is_none() && !quota.policy.evicts() {
            return Ok(());
        }
        if prefixes.len() >= PREFIX_QUOTAS_MAX {
            return Err(QuotaError::TooManyPrefixes);
        }
        let at = prefixes.partition_point(|held| held.prefix < quota.prefix);
        prefixes.insert(at, quota);
        Ok(())
    }

    fn put_user(&mut self, user: &Name, limit: UserLimit) -> Result<(), QuotaError> {
        self.users.remove(user);
        if limit == UserLimit::default() {
            return Ok(());
        }
        if self.users.len() >= USER_LIMITS_MAX {
            return Err(QuotaError::TooManyUsers);
        }
        self.users.insert(user.clone(), limit);
        Ok(())
    }
}

const fn changed_limit(held: Option<u64>, new: Option<u64>) -> Result<Option<u64>, QuotaError> {
    match new {
        None => Ok(held),
        Some(0) => Ok(None),
        Some(1..=LIMIT_MAX) => Ok(new),
        Some(limit) => Err(QuotaError::TooLarge(limit)),
    }
}

fn check_prefix_quota(quota: &PrefixQuota) -> Result<(), QuotaError> {
    let (prefix, etcd) = (&quota.prefix[..], ETCD_PREFIX.as_bytes());
    if !(1..=PREFIX_BYTES_MAX).contains(&prefix.len()) {
        return Err(QuotaError::PrefixLength(prefix.len()));
    }
    if prefix.starts_with(RESP_INTERNAL_PREFIX.as_bytes()) {
        return Err(QuotaError::ListenerRows);
    }
    if quota.policy.evicts() && (prefix.starts_with(etcd) || etcd.starts_with(prefix)) {
        return Err(QuotaError::EvictsEtcd);
    }
    if prefix
        .strip_prefix(etcd)
        .and_then(<[u8]>::split_last)
        .is_some_and(|(_, name)| name.contains(&b'/'))
    {
        return Err(QuotaError::WithinEtcdNamespace);
    }
    match quota.bytes {
        Some(bytes @ ..QUOTA_BYTES_MIN) => Err(QuotaError::TooSmall(bytes)),
        _ => Ok(()),
    }
}
