//! The measurements for splits and merges that the leader remembers within its term.

pub(in crate::control) mod quiet;
pub(in crate::control) mod size;
mod trial;

use catena_proto::config::ChainConfig;
use catena_proto::time::Mono;

use self::quiet::QuietBoundaries;
use self::trial::Trials;
pub(in crate::control) use self::trial::trouble;
use crate::control::discrepancy::Discrepancy;
use crate::control::observe::Observed;
use crate::control::observe::load_history::READING_INTERVAL;
use crate::state::{MasterState, WallMs};

/// The quiet boundaries and the splits on trial. Both are empty while the controller does not act.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScalingTracker {
    /// The time of the last reading, on both clocks.
    read_at: Option<(Mono, WallMs)>,
    pub(crate) quiet: QuietBoundaries,
    pub(in crate::control) trials: Trials,
}

impl ScalingTracker {
    /// Takes a reading if one is due.
    pub(crate) fn record(
        &mut self,
        desired: &MasterState,
        observed: &Observed,
        found: &[Discrepancy],
        (now, wall): (Mono, WallMs),
    ) {
        let acts = desired.is_scaling() && desired.frozen().is_none();
        let Some(config) = desired.config().filter(|_| acts) else {
            *self = Self {
                read_at: Some((now, wall)),
                ..Self::default()
            };
            return;
        };
        let elapsed = self.read_at.map(|(at, _)| now.since(at));
        if elapsed.is_some_and(|elapsed| elapsed < READING_INTERVAL) {
            return;
        }
        self.read_at = Some((now, wall));
        // A cluster with many shards of an operator's choice saves the sorting.
        let mut chains: Vec<&ChainConfig> = Vec::new();
        if desired
            .shards()
            .any(|(_, record)| record.has_automatic_boundary())
        {
            chains.extend(config.chains.values());
            chains.sort_unstable_by_key(|chain| &chain.range.start);
        }
        let times = (now, elapsed.unwrap_or_default());
        self.quiet.record(desired, observed, &chains, times);
        self.trials.record(desired, observed, (&chains, found), now);
    }

    /// Returns true if a regression still bars splits for load at `key`.
    pub(in crate::control) fn is_barred(&self, desired: &MasterState, key: &[u8]) -> bool {
        let memory = desired.scaling_memory();
        self.read_at
            .is_some_and(|(_, wall)| memory.barred_for(key, wall).is_some())
    }
}
