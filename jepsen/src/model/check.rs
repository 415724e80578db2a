//! Runs the model checker and reports its result.

use std::fmt;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

use super::bounds::{Bounds, Scenario};
use super::mutation::Mutation;
use super::rules::Rules;
use super::step::{Step, format_any};

/// The limits of a search. The default is unlimited, on one thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The approximate number of generated states after which the search stops.
    pub states_max: Option<usize>,
    /// The maximum number of steps in a trace.
    pub depth_max: Option<usize>,
    /// The number of threads; 0 counts as 1. Only one thread guarantees a shortest counterexample.
    pub threads: usize,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report<S = Step> {
    /// The number of distinct states that the search visited.
    pub states: usize,
    /// The number of generated states, including duplicates.
    pub generated: usize,
    /// The greatest number of steps from the initial state to a visited state.
    pub depth: usize,
    /// True if the search covered every state within its bounds, without reaching a limit or a
    /// violation.
    pub complete: bool,
    /// The name of a violated property and the steps that lead to it; `None` if no violation was
    /// found.
    pub broken: Option<(&'static str, Vec<S>)>,
}

/// Searches breadth first until a property is violated, all states are visited, or a limit is
/// reached.
#[must_use]
pub fn check(bounds: Bounds, mutation: Option<Mutation>, limits: Limits) -> Report {
    let bounds = bounds.clamped();
    search(Rules { bounds, mutation }, limits)
}

/// Like [`check`], for any model.
pub(super) fn search<M>(model: M, limits: Limits) -> Report<M::Action>
where
    M: Model + Send + Sync + 'static,
    M::State: Hash + Send + Sync + Clone + PartialEq,
    M::Action: Clone + PartialEq,
{
    let mut builder = model
        .checker()
        .threads(limits.threads.max(1))
        .finish_when(HasDiscoveries::Any);
    if let Some(limit) = limits.states_max {
        builder = builder.target_state_count(limit);
    }
    if let Some(limit) = limits.depth_max {
        builder = builder.target_max_depth(limit);
    }
    let checker = builder.spawn_bfs().join();
    let broken = checker
        .discoveries()
        .into_iter()
        .map(|(name, path)| (name, path.into_actions()))
        // Break ties by name, so that the result is deterministic.
        .min_by_key(|(name, steps)| (steps.len(), *name));
    Report {
        states: checker.unique_state_count(),
        generated: checker.state_count(),
        depth: checker.max_depth(),
        complete: broken.is_none()
            && limits
                .states_max
                .is_none_or(|limit| checker.state_count() < limit)
            && limits
                .depth_max
                .is_none_or(|limit| checker.max_depth() < limit),
        broken,
    }
}

/// Returns the bounds of a scenario that is known to detect `mutation`.
#[must_use]
pub fn scenario(mutation: Mutation) -> Bounds {
    Scenario::named(mutation.scenario()).map_or(Bounds::THREE, |scenario| scenario.bounds)
}

impl<S: fmt::Display> Report<S> {
    /// Formats the counterexample with one numbered line per step; empty if there is none.
    #[must_use]
    pub fn steps_text(&self) -> String {
        let steps = self.broken.as_ref().map(|(_, steps)| format_any(steps));
        steps.unwrap_or_default()
    }
}

impl<S: fmt::Display> fmt::Display for Report<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let coverage = if self.complete {
            "complete"
        } else {
            "incomplete"
        };
        writeln!(
            f,
            "{} states ({coverage}), {} generated, depth {}",
            self.states, self.generated, self.depth
        )?;
        match &self.broken {
            None => write!(f, "every property holds"),
            Some((name, steps)) => write!(f, "broken: {name}\n{}", format_any(steps)),
        }
    }
}
