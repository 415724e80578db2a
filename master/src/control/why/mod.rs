//! Why a thing is as it is: what it waits for, what blocks it, which budget is spent, and what to do.
//!
//! It looks at what the loops look at and changes nothing, so that an answer is
//! never another one than theirs. A further kind of thing is a variant of
//! [`Target`] and a file here.

mod chain;
mod full_disk;
mod node;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use catena_proto::ids::{NodeId, ShardId};
use catena_proto::time::Mono;

use super::discrepancy::Discrepancy;
use super::limits::NEW_LEADER_GRACE;
use super::membership::MEMBERSHIP;
use super::membership::budget::TransferBudget;
use super::membership::exclude::OVERRIDE;
use super::observe::DiscrepancyAges;
use super::observe::Observed;
use super::observe::history::AlarmKind;
use super::placement::PLACEMENT;
use super::round::Round;
use crate::state::{MasterState, WallMs};

/// What can be asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// A shard's chain.
    Chain(ShardId),
    /// A node.
    Node(NodeId),
    /// The emptying of a node.
    Drain(NodeId),
    /// New settings on their way to the nodes; the roll-out's own loop answers.
    Rollout,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Chain(shard) => write!(f, "chain/{shard}"),
            Self::Node(node) => write!(f, "node/{node}"),
            Self::Drain(node) => write!(f, "drain/{node}"),
            Self::Rollout => f.write_str("rollout"),
        }
    }
}

/// Nothing that can be asked about has this name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is none of chain/SHARD, node/NODE, drain/NODE, rollout")]
pub struct ParseTargetError(String);

impl FromStr for Target {
    type Err = ParseTargetError;

    fn from_str(text: &str) -> Result<Self, ParseTargetError> {
        if text == "rollout" {
            return Ok(Self::Rollout);
        }
        let unknown = || ParseTargetError(text.to_owned());
        let (kind, id) = text.split_once('/').ok_or_else(unknown)?;
        let id: u64 = id.parse().map_err(|_| unknown())?;
        match kind {
            "chain" => Ok(Self::Chain(ShardId::new(id))),
            "node" => Ok(Self::Node(NodeId::new(id))),
            "drain" => Ok(Self::Drain(NodeId::new(id))),
            _ => Err(unknown()),
        }
    }
}

/// The answer; every line is a sentence for people.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    /// How it is, in a line.
    pub state: String,
    /// What happens by itself, and is waited for.
    pub waits_for: Vec<String>,
    /// What keeps it from going on.
    pub blocked_by: Vec<String>,
    /// Budgets that are spent.
    pub budgets: Vec<String>,
    /// What an operator can do.
    pub to_do: Vec<String>,
}

impl Explanation {
    /// The gravest line, for a table.
    #[must_use]
    pub fn summary(&self) -> &str {
        let lines = [&self.blocked_by, &self.budgets, &self.waits_for];
        lines
            .into_iter()
            .find_map(|lines| lines.first())
            .unwrap_or(&self.state)
    }

    fn add(lines: &mut Vec<String>, line: String) {
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
}

/// Answers from what a leader sees; `None` if there is no such thing.
#[must_use]
pub fn explain(
    target: Target,
    desired: &MasterState,
    observed: &Observed,
    found: &[Discrepancy],
    ages: &DiscrepancyAges,
    now: Mono,
    wall: WallMs,
) -> Option<Explanation> {
    let round = Round::new(desired, observed, found, ages, now, wall)?;
    let budget = TransferBudget::of(&round, BTreeSet::new());
    let mut explanation = match target {
        Target::Chain(shard) => chain::explain(&round, &budget, shard)?,
        Target::Node(node) => node::explain(&round, node)?,
        Target::Drain(node) => node::drain(&round, &budget, node)?,
        Target::Rollout => return None,
    };
    let mut registered = round.config.nodes.keys();
    let unheard =
        registered.any(|node| observed.node(*node).is_none_or(|seen| seen.last.is_none()));
    if unheard && now.since(observed.leader_since()) < NEW_LEADER_GRACE {
        let line = "this leader is new, and hears from the nodes first";
        explanation.waits_for.push(line.to_owned());
    }
    Some(explanation)
}

/// Holds and alarms that are open about one of these subjects, or about everything.
fn add_open_alarms(
    round: &Round<'_>,
    explanation: &mut Explanation,
    is_about: impl Fn(&str) -> bool,
) {
    for (_, subject) in round.history.open.keys() {
        if !is_about(subject) && subject != "cluster" && subject != "pushes" {
            continue;
        }
        let mut events = round.desired.events().rev();
        let begun = events.find(|event| {
            let begins = AlarmKind::parse(&event.action).is_some_and(|(_, begins)| begins);
            begins && event.subject == *subject
        });
        if let Some(event) = begun {
            Explanation::add(&mut explanation.blocked_by, event.cause.clone());
        }
    }
}

/// Drops holds whose override removes a member, which a chain without one in sync refuses (M3).
fn drop_overrides(explanation: &mut Explanation) {
    explanation
        .blocked_by
        .retain(|line| !line.ends_with(OVERRIDE));
}

/// Loops that are switched off and would be needed.
fn add_paused_controllers(round: &Round<'_>, explanation: &mut Explanation) {
    for (name, does) in [
        (MEMBERSHIP, "nobody is excluded or brought in"),
        (
            PLACEMENT,
            "nobody is taken out to make room, and nothing moves",
        ),
    ] {
        if round.desired.is_paused(name) {
            let line = format!("the {name} loop is paused: {does}");
            Explanation::add(&mut explanation.blocked_by, line);
            let line = format!("`catena controller resume {name}`");
            Explanation::add(&mut explanation.to_do, line);
        }
    }
}

/// A difference and for how long it has been there.
fn with_age(round: &Round<'_>, discrepancy: &Discrepancy) -> String {
    match round.age(discrepancy).as_secs() {
        0 => discrepancy.to_string(),
        seconds => format!("{discrepancy}, for {seconds} s"),
    }
}
