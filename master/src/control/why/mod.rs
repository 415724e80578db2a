//! Why a thing is as it is: what it waits for, what blocks it, which budget is spent, and what to do.
//!
//! It looks at what the loops look at and changes nothing, so that an answer is
//! never another one than theirs. A further kind of thing is a variant of
//! [`Thing`] and a file here.

mod chain;
mod full_disk;
mod node;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use catena_proto::ids::{NodeId, ShardId};
use catena_proto::time::Mono;

use super::round::{MEMBERSHIP, Turn};
use super::membership::budget::Copies;
use super::discrepancy::Discrepancy;
use super::membership::exclude::OVERRIDE;
use super::limits::GRACE;
use super::alarms::Word;
use super::observe::observed::Observed;
use super::placement::PLACEMENT;
use super::observe::ages::Since;
use crate::state::{MasterState, WallMs};

/// What can be asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thing {
    /// A shard's chain.
    Chain(ShardId),
    /// A node.
    Node(NodeId),
    /// The emptying of a node.
    Drain(NodeId),
    /// New settings on their way to the nodes; the roll-out's own loop answers.
    Rollout,
}

impl fmt::Display for Thing {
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
pub struct NoThing(String);

impl FromStr for Thing {
    type Err = NoThing;

    fn from_str(text: &str) -> Result<Self, NoThing> {
        if text == "rollout" {
            return Ok(Self::Rollout);
        }
        let unknown = || NoThing(text.to_owned());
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
pub struct Why {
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

impl Why {
    /// The gravest line, for a table.
    #[must_use]
    pub fn gist(&self) -> &str {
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
pub fn why(
    thing: Thing,
    desired: &MasterState,
    observed: &Observed,
    found: &[Discrepancy],
    since: &Since,
    now: Mono,
    wall: WallMs,
) -> Option<Why> {
    let turn = Turn::new(desired, observed, found, since, now, wall)?;
    let copies = Copies::of(&turn, BTreeSet::new());
    let mut why = match thing {
        Thing::Chain(shard) => chain::why(&turn, &copies, shard)?,
        Thing::Node(node) => node::why(&turn, node)?,
        Thing::Drain(node) => node::drain(&turn, &copies, node)?,
        Thing::Rollout => return None,
    };
    let mut registered = turn.config.nodes.keys();
    let unheard =
        registered.any(|node| observed.node(*node).is_none_or(|seen| seen.last.is_none()));
    if unheard && now.since(observed.leader_since()) < GRACE {
        let line = "this leader is new, and hears from the nodes first";
        why.waits_for.push(line.to_owned());
    }
    Some(why)
}

/// Holds and alarms that are open about one of these subjects, or about everything.
fn notes(turn: &Turn<'_>, why: &mut Why, is_about: impl Fn(&str) -> bool) {
    for (_, subject) in turn.history.open.keys() {
        if !is_about(subject) && subject != "cluster" && subject != "pushes" {
            continue;
        }
        let mut events = turn.desired.events().rev();
        let begun = events.find(|event| {
            let begins = Word::parse(&event.action).is_some_and(|(_, begins)| begins);
            begins && event.subject == *subject
        });
        if let Some(event) = begun {
            Why::add(&mut why.blocked_by, event.cause.clone());
        }
    }
}

/// Drops holds whose override removes a member, which a chain without one in sync refuses (M3).
fn drop_overrides(why: &mut Why) {
    why.blocked_by.retain(|line| !line.ends_with(OVERRIDE));
}

/// Loops that are switched off and would be needed.
fn switches(turn: &Turn<'_>, why: &mut Why) {
    for (name, does) in [
        (MEMBERSHIP, "nobody is excluded or brought in"),
        (
            PLACEMENT,
            "nobody is taken out to make room, and nothing moves",
        ),
    ] {
        if turn.desired.is_paused(name) {
            let line = format!("the {name} loop is paused: {does}");
            Why::add(&mut why.blocked_by, line);
            let line = format!("`catena controller resume {name}`");
            Why::add(&mut why.to_do, line);
        }
    }
}

/// A difference and for how long it has been there.
fn told(turn: &Turn<'_>, discrepancy: &Discrepancy) -> String {
    match turn.lasting(discrepancy).as_secs() {
        0 => discrepancy.to_string(),
        seconds => format!("{discrepancy}, for {seconds} s"),
    }
}
