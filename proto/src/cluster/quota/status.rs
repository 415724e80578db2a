//! The use of each limit, as the command line, the console, the metrics and the alarms show it.
//! Nothing is enforced from here.

use super::{Policy, PrefixQuota, PrefixUse, QuotaUse, Quotas};

/// The part of a limit from which operators are warned. It leaves room for the error of an estimate.
const LOW_FROM_PERCENT: u64 = 80;

/// The quantity that a limit applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// The size of a prefix.
    Bytes,
    /// The requests of a user.
    RequestsPerS,
    /// The traffic of a user.
    BytesPerS,
}

/// The closeness of a use to its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitState {
    /// No node has reported the use.
    Unknown,
    /// There is room, or eviction makes room.
    Ok,
    /// Little of the limit is left.
    Low,
    /// The prefix refuses new data.
    Full,
}

/// One limit and its use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitStatus<'a> {
    /// The prefix for [`Measure::Bytes`], and otherwise the user's name.
    pub subject: &'a [u8],
    /// The unit of `used` and `limit`.
    pub measure: Measure,
    /// The use; `None` if it is unknown.
    pub used: Option<u64>,
    /// The limit; `None` for a prefix that has only a policy.
    pub limit: Option<u64>,
    /// The policy of a prefix.
    pub policy: Option<Policy>,
    /// The keys of a prefix that the running nodes have evicted.
    pub evicted_keys: Option<u64>,
    /// The closeness of the use to the limit.
    pub state: LimitState,
}

impl Quotas {
    /// Returns the status of each limit, prefixes first. `used` is `None` without a leader.
    #[must_use]
    pub fn statuses(&self, used: Option<&QuotaUse>) -> Vec<LimitStatus<'_>> {
        let mut statuses = Vec::new();
        for quota in &self.prefixes {
            statuses.push(of_prefix(
                quota,
                used.and_then(|used| used.of_prefix(&quota.prefix)),
            ));
        }
        for (user, limits) in &self.users {
            let rates = used.and_then(|used| used.of_user(user));
            let (requests, bytes) =
                rates.map_or((0, 0), |rates| (rates.requests_per_s, rates.bytes_per_s));
            for (measure, rate, limit) in [
                (Measure::RequestsPerS, requests, limits.requests_per_s),
                (Measure::BytesPerS, bytes, limits.bytes_per_s),
            ] {
                let used = used.and(Some(rate));
                statuses.extend(limit.map(|limit| LimitStatus {
                    subject: user.as_str().as_bytes(),
                    measure,
                    used,
                    limit: Some(limit),
                    policy: None,
                    evicted_keys: None,
                    state: used.map_or(LimitState::Unknown, |used| LimitState::of(used, limit)),
                }));
            }
        }
        statuses
    }
}

fn of_prefix<'a>(quota: &'a PrefixQuota, used: Option<&PrefixUse>) -> LimitStatus<'a> {
    let state = match (quota.bytes, used) {
        (None, _) => LimitState::Ok,
        (_, None) => LimitState::Unknown,
        (_, Some(used)) if used.is_refusing => LimitState::Full,
        // A healthy cache stays at its limit.
        _ if quota.policy.evicts() => LimitState::Ok,
        (Some(limit), Some(used)) => LimitState::of(used.bytes, limit),
    };
    LimitStatus {
        subject: &quota.prefix,
        measure: Measure::Bytes,
        used: used.map(|used| used.bytes),
        limit: quota.bytes,
        policy: Some(quota.policy),
        evicted_keys: used.map(|used| used.evicted_keys),
        state,
    }
}

impl LimitState {
    const fn of(used: u64, limit: u64) -> Self {
        if used.saturating_mul(100) >= limit.saturating_mul(LOW_FROM_PERCENT) {
            Self::Low
        } else {
            Self::Ok
        }
    }

    /// Returns the stable name of the state.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Ok => "ok",
            Self::Low => "low",
            Self::Full => "full",
        }
    }
}

impl Measure {
    /// Returns the stable name of the measure.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bytes => "bytes",
            Self::RequestsPerS => "requests_per_second",
            Self::BytesPerS => "bytes_per_second",
        }
    }

    /// Returns the kind of subject that has this measure: `prefix` or `user`.
    #[must_use]
    pub const fn kind(self) -> &'static str {
        match self {
            Self::Bytes => "prefix",
            Self::RequestsPerS | Self::BytesPerS => "user",
        }
    }
}
