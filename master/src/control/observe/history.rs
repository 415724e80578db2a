//! The leader's memory of earlier comparisons: unreliable links, the recovery of penalized nodes,
//! and how each learner began. A new leader starts without it.

use catena_proto::config::ClusterConfig;
use catena_proto::time::Mono;

use super::gaps::LearnerOrigins;
use super::link_history::LinkHistory;
use super::soundness::Soundness;
use super::{DiscrepancyAges, Observed};
use crate::control::discrepancy::Discrepancy;
use crate::state::WallMs;
use crate::state::ledger::Ledger;

/// The facts about links, nodes and learners that the newest reports do not show.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) links: LinkHistory,
    pub(crate) soundness: Soundness,
    pub(crate) learners: LearnerOrigins,
}

impl History {
    /// Adds a comparison.
    pub(super) fn record(
        &mut self,
        (config, ledger): (&ClusterConfig, &Ledger),
        observed: &Observed,
        found: (&[Discrepancy], &DiscrepancyAges),
        (now, wall): (Mono, WallMs),
    ) {
        self.links.record(config, observed, found, now);
        self.soundness = self.soundness.next(observed, ledger, found, (now, wall));
        self.learners = self.learners.next(config, observed, ledger);
    }
}
