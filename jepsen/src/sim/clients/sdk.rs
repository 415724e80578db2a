//! The state that the workers of one client share: routes, one session per shard, and the retry
//! budget.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_client::plan::budget::Budget;
use catena_client::plan::routes::{Learned, RouteTable};
use catena_client::plan::session::SessionPlan;
use catena_client::plan::{PAUSE_MAX, PAUSE_MIN};
use catena_proto::backoff::Backoff;
use catena_proto::config::ChainConfig;
use catena_proto::ids::ShardId;
use catena_proto::rng::Rng;
use catena_proto::time::Mono;

/// A client's session at the head of one shard.
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) plan: SessionPlan,
    /// The worker that is opening the session; the other workers wait for it.
    pub(super) opener: Option<usize>,
}

/// One client process.
#[derive(Debug)]
pub(super) struct Sdk {
    routes: RouteTable,
    sessions: BTreeMap<ShardId, Session>,
    budget: Budget,
    started: Mono,
    /// The number of requests sent, which refills the retry budget.
    pub(super) requests_sent: u64,
    /// The round-robin position among the nodes that are queried for routes.
    refresh_cursor: usize,
    jitter: Rng,
}

impl Sdk {
    pub(super) fn new(number: u64, now: Mono) -> Self {
        Self {
            routes: RouteTable::default(),
            sessions: BTreeMap::new(),
            budget: Budget::new(),
            started: now,
            requests_sent: 0,
            refresh_cursor: usize::try_from(number).unwrap_or(0),
            jitter: Rng::new(number),
        }
    }

    pub(super) fn session(&mut self, shard: ShardId) -> &mut Session {
        self.sessions.entry(shard).or_default()
    }

    /// Returns the chain of `key` according to this client's routes.
    pub(super) fn route(&self, key: &[u8]) -> Option<&ChainConfig> {
        self.routes.route_for(key).map(|route| &route.chain)
    }

    /// Adds a chain config to the routes. Returns true if it was newer.
    pub(super) fn learn(&mut self, chain: &ChainConfig) -> bool {
        self.routes.learn([chain]).contains(&Learned::Newer)
    }

    /// Fetches the routes of the next running node, which may be stale. Returns true if any was
    /// newer.
    pub(super) fn refresh(&mut self, world: &World) -> bool {
        let running = world.nodes.keys().filter(|n| world.is_running(**n));
        let running: Vec<u64> = running.copied().collect();
        self.refresh_cursor += 1;
        let node = running.get(self.refresh_cursor % running.len().max(1));
        let chains = node.map(|n| world.replicas(*n)).unwrap_or_default();
        let chains: Vec<&ChainConfig> = chains.values().filter_map(|r| r.chain()).collect();
        self.routes.learn(chains).contains(&Learned::Newer)
    }

    /// Returns the delay before retry number `no`: capped exponential backoff with jitter.
    pub(super) fn backoff(&mut self, no: u32) -> Duration {
        let full = Backoff::new(PAUSE_MIN, PAUSE_MAX).delay_after(no);
        let ms = u64::try_from(full.as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(ms + self.jitter.below(ms))
    }

    /// Returns the earliest time from `at` on at which the retry budget allows an attempt, or
    /// `None` if that is not before `until`.
    pub(super) fn next_retry_at(&mut self, mut at: Mono, until: Mono) -> Option<Mono> {
        while let Err(wait) = self.budget.take(at.since(self.started), self.requests_sent) {
            at = at.plus(wait);
            if at >= until {
                return None;
            }
        }
        Some(at)
    }
}
