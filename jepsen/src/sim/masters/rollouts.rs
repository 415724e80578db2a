//! Settings rollouts in the simulation: their effect on a node, and their invariants.
//!
//! An odd value of `log_retained_bytes` stands for a bad setting: a node that uses it responds
//! slowly to every request.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_chainnode::sim::World;
use catena_master::state::rollout::{RolloutPlan, RolloutStep, WaveSize};
use catena_master::state::{Change, Command, MasterState};
use catena_proto::config::Settings;
use catena_proto::stats::{Latencies, RequestStats};
use catena_proto::time::Mono;

use super::Masters;
use super::agent::Agent;

/// The setting that simulated rollouts change.
const SETTING: &str = "log_retained_bytes";
/// The base of the setting's values. Bad values are odd.
const VALUE: u64 = 1 << 30;
/// A node serves one request per this many iterations of 25 ms: 20 per second, like its probe.
const ITERATIONS_PER_REQUEST: u64 = 2;
const LATENCY_NORMAL: Duration = Duration::from_millis(1);
const LATENCY_BAD: Duration = Duration::from_secs(2);
/// The soak time, short enough for some rollouts to finish within a run.
const SOAK: Duration = Duration::from_secs(6);
/// The time without a request after which a node has contributed no data to a rollout: one
/// statistics window, plus the delays of a report and a proposal.
const DATA_AGE_MAX: Duration = Duration::from_secs(9);

/// A node's simulated request load and the statistics that it reports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    /// True if the node gets no requests.
    pub(super) idle: bool,
    pub(super) stats: RequestStats,
    iterations: u64,
    /// The time of the last request.
    last_request: Mono,
}

impl Load {
    /// Simulates one iteration of a running node under these settings.
    pub(super) fn advance(&mut self, now: Mono, settings: Option<&Settings>) {
        self.iterations += 1;
        if self.idle || !self.iterations.is_multiple_of(ITERATIONS_PER_REQUEST) {
            return;
        }
        let took = if settings.is_some_and(is_bad) {
            LATENCY_BAD
        } else {
            LATENCY_NORMAL
        };
        let mut counts = *self.stats.reads.counts();
        if let Some(count) = counts.get_mut(Latencies::bucket(took)) {
            *count += 1;
        }
        self.stats.reads = Latencies::new(counts);
        self.last_request = now;
    }
}

const fn is_bad(settings: &Settings) -> bool {
    settings.log_retained_bytes % 2 == 1
}

/// Returns the command that starts a rollout with short waves. Consecutive rollouts use different
/// values.
pub(super) fn begin(state: &MasterState, bad: bool) -> Change {
    let held = state.config().map(|config| config.settings.version.get());
    let value = VALUE + 2 * held.unwrap_or_default() + u64::from(bad);
    Change::Rollout(RolloutStep::Begin {
        values: BTreeMap::from([(SETTING.to_owned(), value)]),
        plan: RolloutPlan {
            waves: vec![WaveSize::Nodes(1), WaveSize::Percent(50)],
            soak: SOAK,
            last_soak: SOAK,
        },
    })
}

/// Checks against ground truth that a rollout neither advances without data nor finishes with bad
/// settings.
pub(super) fn check_command(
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
    let has_data = |agent: &Agent| world.now.since(agent.load.last_request) <= DATA_AGE_MAX;
    if !candidate.nodes.is_empty() && !having.into_iter().any(|(_, agent)| has_data(agent)) {
        let what = format!(
            "nodes {:?} served no request for {DATA_AGE_MAX:?}: {}",
            candidate.nodes, command.cause
        );
        let rule = "rollouts: no wave passes without data";
        world.oracle.report_violation(rule, what);
    }
    if finishes && is_bad(&candidate.settings) {
        let rule = "rollouts: bad settings never become the known-good ones";
        world.oracle.report_violation(rule, command.cause.clone());
    }
}

impl Masters {
    /// Describes the bad settings that are in effect or being rolled out, if any.
    pub(in crate::sim) fn regression(&self) -> Option<String> {
        let config = self.truth.config()?;
        let candidate = config.candidate.as_ref().map(|c| &c.settings);
        let all = [Some(&config.settings), candidate].into_iter().flatten();
        let bad = all.into_iter().find(|settings| is_bad(settings))?;
        Some(format!("settings {} cause a regression", bad.version))
    }
}
