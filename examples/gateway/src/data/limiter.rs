//! The rate limiter: one token bucket per tenant, in this process's memory.

use std::collections::BTreeMap;
use std::time::Duration;

use governor::clock::Clock;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use parking_lot::Mutex;

use crate::config::{Config, Limit};

#[derive(Default)]
pub(super) struct Limiter {
    buckets: Mutex<BTreeMap<String, Bucket>>,
}

struct Bucket {
    limit: Limit,
    tokens: DefaultDirectRateLimiter,
}

impl Limiter {
    /// Takes one token, or returns the time until there is one. A changed limit starts with a full
    /// bucket; other changes to the config leave the bucket alone.
    pub(super) fn admit(
        &self,
        tenant: &str,
        limit: Limit,
        config: &Config,
    ) -> Result<(), Duration> {
        let mut buckets = self.buckets.lock();
        // Drop the buckets of removed tenants once they are the majority, which bounds the map.
        if buckets.len() > 2 * config.limits.len() {
            buckets.retain(|tenant, _| config.limits.contains_key(tenant));
        }
        let bucket = buckets.entry(tenant.to_owned());
        let bucket = bucket.or_insert_with(|| Bucket::full(limit));
        if bucket.limit != limit {
            *bucket = Bucket::full(limit);
        }
        let Bucket { tokens, .. } = bucket;
        let admitted = tokens.check();
        admitted.map_err(|until| until.wait_time_from(tokens.clock().now()))
    }
}

impl Bucket {
    fn full(limit: Limit) -> Self {
        let interval = Duration::from_secs(limit.per_seconds.get().into()) / limit.requests.get();
        // Only an interval of zero has no quota, and the bounds on a limit exclude that.
        let quota = Quota::with_period(interval).unwrap_or(Quota::per_second(limit.requests));
        let tokens = RateLimiter::direct(quota.allow_burst(limit.requests));
        Self { limit, tokens }
    }
}
