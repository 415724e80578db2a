//! The recent costs of all parties, with a lock and a clock. `recent` has the rules.

#![allow(clippy::disallowed_methods, reason = "runtime: reads the clock")]

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::party::{Party, Source};
use crate::recent::{Demand, LightClient, Recent};

/// The cost that each party has caused in about the last second. Clones share the same counts.
#[derive(Clone, Debug)]
pub struct Traffic {
    began: Instant,
    recent: Arc<Mutex<Recent>>,
}

impl Default for Traffic {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            recent: Arc::default(),
        }
    }
}

impl Traffic {
    /// Adds to the cost of a party, and returns its demand.
    pub fn weigh(&self, source: impl Into<Source>, cost: usize) -> Demand {
        self.current().record(source, cost)
    }

    /// Adds to the cost of a party, and returns true if it is heavy.
    pub fn record(&self, source: impl Into<Source>, cost: usize) -> bool {
        self.weigh(source, cost) == Demand::Heavy
    }

    /// Returns true if `party` has used several times as much as a steady other one.
    #[must_use]
    pub fn is_heavy(&self, party: Party) -> bool {
        self.current().demand(party) == Demand::Heavy
    }

    /// Returns true if a party has been heavy within the last second.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.current().is_contended()
    }

    /// Returns the two lightest steady clients, if they are light.
    #[must_use]
    pub fn light_clients(&self) -> Vec<LightClient> {
        self.current().light_clients()
    }

    /// Compares parties with a light client of another node too, for the next second.
    pub fn record_remote(&self, light: LightClient) {
        self.current().record_remote(light);
    }

    fn current(&self) -> MutexGuard<'_, Recent> {
        let now = self.began.elapsed();
        let mut recent = self.recent.lock();
        recent.advance(now);
        recent
    }
}
