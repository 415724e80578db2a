//! The leader's responses to the question whether a process may stop.

use catena_proto::stop::Process;
use catena_proto::time::Mono;

use super::Leader;
use crate::control::stop::{MasterStanding, StopFacts, StopVerdict, may_stop};
use crate::state::{Change, MasterState};

/// The decisions on stops. They are a trait so that they stay outside the public interface of
/// [`Leader`].
pub trait StopDecisions {
    /// Records the members of the Raft group. Call it before each step and each decision.
    fn on_masters(&mut self, masters: Vec<MasterStanding>);

    /// Returns the inputs of [`may_stop`].
    #[must_use]
    fn stop_facts<'a>(&'a self, state: &'a MasterState, now: Mono) -> StopFacts<'a>;

    /// Decides whether `process` may stop, and takes a permit if so. A yes that comes with a change
    /// holds only once that change has been applied, and not if it is refused.
    fn take_stop_permit(
        &mut self,
        state: &MasterState,
        process: Process,
        now: Mono,
    ) -> (StopVerdict, Option<Change>);

    /// Ends the permit of `process`. A stored one ends once the returned change has been applied.
    fn release_stop_permit(&mut self, state: &MasterState, process: Process) -> Option<Change>;
}

impl StopDecisions for Leader {
    fn on_masters(&mut self, masters: Vec<MasterStanding>) {
        self.permits.masters = masters;
    }

    fn stop_facts<'a>(&'a self, state: &'a MasterState, now: Mono) -> StopFacts<'a> {
        self.permits.facts(state, &self.observed, now)
    }

    fn take_stop_permit(
        &mut self,
        state: &MasterState,
        process: Process,
        now: Mono,
    ) -> (StopVerdict, Option<Change>) {
        let verdict = may_stop(&self.stop_facts(state, now), process);
        let change = match verdict {
            StopVerdict::Yes => self.permits.issue(state, &self.observed, process, now),
            StopVerdict::No(_) | StopVerdict::Never(_) => None,
        };
        (verdict, change)
    }

    fn release_stop_permit(&mut self, state: &MasterState, process: Process) -> Option<Change> {
        self.permits.release(state, process)
    }
}
