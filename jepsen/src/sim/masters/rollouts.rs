//! Settings on their way through a simulated cluster: what a node does with them, and what a roll-out must never do.
//!
//! An odd number of retained bytes is the harmful value here: a node that acts by it answers each request late.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_master::state::rollout::{RolloutPlan, RolloutStep, WaveSize};
use catena_master::state::{Change, Command, MasterState};
use catena_proto::config::Settings;
use catena_proto::figures::{Figures, Latencies};
use catena_proto::time::Mono;

use super::Masters;
use super::agent::Agent;

/// The setting that roll-outs of a run change.
const SETTING: &str = "log_retained_bytes";
/// Its values here, with 1 added for the harmful ones.
const VALUE: u64 = 1 << 30;
/// A request is asked every so many looks of a node at itself, which are 25 ms apart: twenty a second, as nodes ask
/// themselves.
const LOOKS_A_REQUEST: u64 = 2;
const USUAL: Duration = Duration::from_millis(1);
const HARMED: Duration = Duration::from_secs(2);
/// Short, so that a run sees some of them end.
const SOAK: Duration = Duration::from_secs(6);
/// A window of figures, its reports' way, and a proposal's: who was asked nothing for so long has shown nothing.
const SHOWN_WITHIN: Duration = Duration::from_secs(9);

/// How a node answers its clients, in the counts of its reports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    /// Nobody asks it anything.
    pub(super) idle: bool,
    pub(super) figures: Figures,
    looks: u64,
    /// When it was last asked something.
    asked: Mono,
}

impl Load {
    /// The node runs, and acts by these settings.
    pub(super) fn pass(&mut self, now: Mono, settings: Option<&Settings>) {
        self.looks += 1;
        if self.idle || !self.looks.is_multiple_of(LOOKS_A_REQUEST) {
            return;
        }
        let took = match settings.is_some_and(does_harm) {
            true => HARMED,
            false => USUAL,
        };
        let mut counts = *self.figures.reads.counts();
        if let Some(count) = counts.get_mut(Latencies::step(took)) {
            *count += 1;
        }
        self.figures.reads = Latencies::new(counts);
        self.asked = now;
    }
}

const fn does_harm(settings: &Settings) -> bool {
    settings.log_retained_bytes % 2 == 1
}

/// Other settings, in short waves. Two changes in a row differ.
pub(super) fn begin(state: &MasterState, harmful: bool) -> Change {
    let held = state.config().map(|config| config.settings.version.get());
    let value = VALUE + 2 * held.unwrap_or_default() + u64::from(harmful);
    Change::Rollout(RolloutStep::Begin {
        values: BTreeMap::from([(SETTING.to_owned(), value)]),
        plan: RolloutPlan {
            waves: vec![WaveSize::Nodes(1), WaveSize::Percent(50)],
            soak: SOAK,
            last_soak: SOAK,
        },
    })
}

/// No data is not health, and harm is never called good: held against what nodes really did.
pub(super) fn judge(
    world: &mut World,
    state: &MasterState,
    command: &Command,
    agents: &BTreeMap<u64, Agent>,
) {
    let Some((_, candidate)) = state.rollout() else {
        return;
    };
    let finishes = match &command.change {
        Change::Rollout(RolloutStep::Finish { .. }) => true,
        Change::Rollout(RolloutStep::Widen { .. }) => false,
        _ => return,
    };
    let having = agents.iter().filter(|(n, _)| {
        let mut nodes = candidate.nodes.iter();
        nodes.any(|node| node.get() == **n)
    });
    let shown = |agent: &Agent| world.now.since(agent.load.asked) <= SHOWN_WITHIN;
    if !candidate.nodes.is_empty() && !having.into_iter().any(|(_, agent)| shown(agent)) {
        let what = format!(
            "nodes {:?} were asked nothing for {SHOWN_WITHIN:?}: {}",
            candidate.nodes, command.cause
        );
        let rule = "roll-outs: no data is not health (FAULTS 30)";
        world.oracle.report_violation(rule, what);
    }
    if finishes && does_harm(&candidate.settings) {
        let rule = "roll-outs: harm is not called good (DESIGN §4.4)";
        world.oracle.report_violation(rule, command.cause.clone());
    }
}

impl Masters {
    /// What is being rolled out, or is in force, and does harm.
    pub(in crate::sim) fn harm(&self) -> Option<String> {
        let config = self.truth.config()?;
        let candidate = config.candidate.as_ref().map(|c| &c.settings);
        let all = [Some(&config.settings), candidate].into_iter().flatten();
        let harmful = all.into_iter().find(|settings| does_harm(settings))?;
        Some(format!("settings {} do harm", harmful.version))
    }
}
