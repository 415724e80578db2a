//! What the workers of one client share: routes, a session a shard, the retry budget.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_client::plan::budget::Budget;
use catena_client::plan::routes::{Learned, RouteTable};
use catena_client::plan::session::SessionPlan;
use catena_client::plan::{PAUSE_MAX, PAUSE_MIN};
use catena_proto::config::ChainConfig;
use catena_proto::ids::ShardId;
use catena_proto::rng::Rng;
use catena_proto::time::Mono;

/// What a client has open at the head of one shard (DESIGN §3.4).
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) plan: SessionPlan,
    /// The worker that opens the session; the others wait for it.
    pub(super) opener: Option<usize>,
}

/// One client process.
#[derive(Debug)]
pub(super) struct Sdk {
    routes: RouteTable,
    sessions: BTreeMap<ShardId, Session>,
    budget: Budget,
    started: Mono,
    /// First tries sent, which fill the budget.
    pub(super) asked: u64,
    /// Whose turn it is to be asked for routes.
    turn: usize,
    jitter: Rng,
}

impl Sdk {
    pub(super) fn new(number: u64, now: Mono) -> Self {
        Self {
            routes: RouteTable::default(),
            sessions: BTreeMap::new(),
            budget: Budget::new(),
            started: now,
            asked: 0,
            turn: usize::try_from(number).unwrap_or(0),
            jitter: Rng::new(number),
        }
    }

    pub(super) fn session(&mut self, shard: ShardId) -> &mut Session {
        self.sessions.entry(shard).or_default()
    }

    /// The chain that holds a key, as far as this client was told.
    pub(super) fn route(&self, key: &[u8]) -> Option<&ChainConfig> {
        self.routes.of_key(key).map(|route| &route.chain)
    }

    /// Takes a chain config; true if it is news.
    pub(super) fn learn(&mut self, chain: &ChainConfig) -> bool {
        self.routes.learn([chain]).contains(&Learned::Newer)
    }

    /// Asks the next node that answers for its routes, which may be old; true if they are news.
    pub(super) fn refresh(&mut self, world: &World) -> bool {
        let running = world.nodes.keys().filter(|n| world.is_running(**n));
        let running: Vec<u64> = running.copied().collect();
        self.turn += 1;
        let asked = running.get(self.turn % running.len().max(1));
        let told = asked.map(|n| world.replicas(*n)).unwrap_or_default();
        let told: Vec<&ChainConfig> = told.values().filter_map(|r| r.chain()).collect();
        self.routes.learn(told).contains(&Learned::Newer)
    }

    /// The pause before a repeated try: twice the one before, up to a bound, and never the same for two clients.
    pub(super) fn pause(&mut self, no: u32) -> Duration {
        let full = PAUSE_MIN.saturating_mul(1 << no.min(10)).min(PAUSE_MAX);
        let ms = u64::try_from(full.as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(ms + self.jitter.below(ms))
    }

    /// The moment from `at` on at which another try is allowed; `None` if that is not before `until`.
    pub(super) fn allowed(&mut self, mut at: Mono, until: Mono) -> Option<Mono> {
        while let Err(wait) = self.budget.take(at.since(self.started), self.asked) {
            at = at.plus(wait);
            if at >= until {
                return None;
            }
        }
        Some(at)
    }
}
