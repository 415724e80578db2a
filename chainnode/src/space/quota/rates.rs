//! Limits on a user's rates. The collector keeps one token bucket for the cluster, and each node
//! spends a share of it between reports.
//!
//! The size of a response is unknown when its request is admitted, so a bucket can go into debt.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use super::messages::RateShare;
use super::{fraction, report_every, sum};

/// The time whose unused amount a user may spend at once.
const BURST: Duration = Duration::from_secs(1);
/// Bounds of a delay, in seconds. Shorter ones waste work, and longer ones miss a raised limit.
const DELAY_S_MIN: f64 = 0.01;
const DELAY_S_MAX: f64 = 1.0;
/// The period over which a rate is measured for display.
const METER_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Tokens {
    balance: f64,
    refill_per_s: f64,
    burst: Duration,
    refilled: Mono,
}

impl Tokens {
    fn full(now: Mono, refill_per_s: f64, nodes: usize) -> Self {
        // The bucket must not overflow between the reports of a busy node.
        let burst = BURST.max(4 * report_every(nodes));
        Self {
            balance: refill_per_s * burst.as_secs_f64(),
            refill_per_s,
            burst,
            refilled: now,
        }
    }

    fn refill(&mut self, now: Mono) {
        let added = self.refill_per_s * now.since(self.refilled).as_secs_f64();
        self.balance = (self.balance + added).min(self.refill_per_s * self.burst.as_secs_f64());
        self.refilled = self.refilled.max(now);
    }
}

/// A node's share of one limit.
#[derive(Debug)]
pub(crate) struct Bucket {
    tokens: Tokens,
    unreported: u64,
    /// The start of the current period, and the amount that has been reported in it.
    period: (Mono, u64),
    spent_per_s: u64,
}

impl Bucket {
    /// Returns an equal share for one of `nodes`.
    pub(crate) fn new(now: Mono, limit_per_s: u64, nodes: usize) -> Self {
        Self {
            tokens: Tokens::full(now, limit_per_s as f64 / nodes.max(1) as f64, nodes),
            unreported: 0,
            period: (now, 0),
            spent_per_s: 0,
        }
    }

    /// Returns the time to wait, if the share is used up.
    pub(crate) fn delay(&mut self, now: Mono) -> Option<Duration> {
        self.tokens.refill(now);
        let seconds = -self.tokens.balance / self.tokens.refill_per_s;
        (seconds >= 0.0).then(|| Duration::from_secs_f64(seconds.clamp(DELAY_S_MIN, DELAY_S_MAX)))
    }

    pub(crate) fn spend(&mut self, now: Mono, amount: u64) {
        self.tokens.refill(now);
        self.tokens.balance -= amount as f64;
        self.unreported = self.unreported.saturating_add(amount);
    }

    pub(crate) const fn has_unreported(&self) -> bool {
        self.unreported > 0
    }

    /// Returns the rate of the last complete period.
    pub(crate) const fn spent_per_s(&self) -> u64 {
        self.spent_per_s
    }

    /// Returns the amount for the next report.
    pub(crate) fn take_spent(&mut self, now: Mono) -> u64 {
        let (began, amount) = &mut self.period;
        *amount = amount.saturating_add(self.unreported);
        if now.since(*began) >= METER_PERIOD {
            self.spent_per_s = (*amount as f64 / now.since(*began).as_secs_f64()).round() as u64;
            self.period = (now, 0);
        }
        std::mem::take(&mut self.unreported)
    }

    pub(crate) fn on_share(&mut self, now: Mono, share: RateShare) {
        self.tokens.refill(now);
        self.tokens.balance = share.balance - self.unreported as f64;
        self.tokens.refill_per_s = share.refill_per_s;
    }
}

/// The cluster's bucket for one limit.
#[derive(Debug)]
pub(super) struct SharedBucket {
    tokens: Tokens,
    /// The time of each node's latest report, and a decaying sum of its amounts.
    nodes: BTreeMap<NodeId, (Mono, u64)>,
    spent_by_all: u64,
}

impl SharedBucket {
    pub(super) fn new(now: Mono, limit_per_s: u64, nodes: usize) -> Self {
        Self {
            tokens: Tokens::full(now, limit_per_s as f64, nodes),
            nodes: BTreeMap::new(),
            spent_by_all: 0,
        }
    }

    /// Drops old reports. Returns false if none is left.
    pub(super) fn retain(&mut self, is_recent: impl Fn(Mono) -> bool) -> bool {
        self.nodes.retain(|_, (at, _)| is_recent(*at));
        self.spent_by_all = sum(self.nodes.values().map(|(_, spent)| *spent));
        !self.nodes.is_empty()
    }

    pub(super) fn on_report(&mut self, now: Mono, from: NodeId, spent: u64) -> RateShare {
        self.tokens.refill(now);
        self.tokens.balance -= spent as f64;
        let old = self.nodes.get(&from).map_or(0, |(_, spent)| *spent);
        let recent = spent.saturating_add(old / 2);
        self.nodes.insert(from, (now, recent));
        self.spent_by_all = self.spent_by_all.saturating_sub(old).saturating_add(recent);
        let share = fraction(recent, self.spent_by_all, self.nodes.len());
        RateShare {
            balance: self.tokens.balance * share,
            refill_per_s: self.tokens.refill_per_s * share,
        }
    }
}
