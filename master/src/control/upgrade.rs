//! Raises the cluster's protocol level, which determines the formats that processes may write.

use catena_proto::config::ClusterConfig;
use catena_proto::level::Level;
use catena_proto::time::Mono;

use super::observe::Observed;
use crate::state::{Change, Command, Controller, MasterState, ReplicasState, WallMs};

/// The name of the controller whose pause also keeps the protocol level from rising. New formats
/// are treated like new settings.
const ROLLOUT: &str = "rollout";

/// Returns the command that raises the protocol level to the highest one that all masters
/// (`masters`) and all registered nodes support, if that exceeds the current level.
///
/// An unreachable node blocks the raise, since it may return with any release. So does pausing the
/// `rollout` controller, which lets an operator try a release and roll it back.
#[must_use]
pub fn raise_level(
    desired: &MasterState,
    observed: &Observed,
    masters: Level,
    now: Mono,
    at: WallMs,
) -> Option<Command> {
    let config = raisable(desired, masters)?;
    let level = masters.min(of_nodes(config, observed, now)?);
    (level > config.level).then(|| Command {
        at,
        by: Controller::System,
        cause: format!("every master and every node supports level {level}"),
        change: Change::RaiseLevel {
            level,
            is_replicas_unknown: level >= Level::RELEASE_0_7
                && desired.replicas_state() == ReplicasState::Unknown,
        },
    })
}

/// Returns the command that raises a cluster without nodes to the level that users need, if its
/// masters support that level.
///
/// The leader does not do this by itself, because the first nodes may run an older release. An
/// operator who creates a user has ruled out only the releases without users.
#[must_use]
pub fn raise_level_without_nodes(
    desired: &MasterState,
    masters: Level,
    at: WallMs,
) -> Option<Command> {
    let level = Level::RELEASE_0_3;
    let config = raisable(desired, level)?;
    (masters >= level && config.nodes.is_empty()).then(|| Command {
        at,
        by: Controller::System,
        cause: format!("every master supports level {level}, and there is no node yet"),
        change: Change::RaiseLevel {
            level,
            is_replicas_unknown: false,
        },
    })
}

/// Returns the config, unless something other than the nodes keeps its level from rising.
fn raisable(desired: &MasterState, masters: Level) -> Option<&ClusterConfig> {
    let config = desired.config()?;
    let is_held = desired.is_paused(ROLLOUT) || desired.frozen().is_some();
    (masters > config.level && !is_held).then_some(config)
}

/// Returns the highest level that all registered nodes support, or `None` if one is unreachable or
/// there are none.
fn of_nodes(config: &ClusterConfig, observed: &Observed, now: Mono) -> Option<Level> {
    let levels = config.nodes.values().map(|info| {
        let seen = observed.node(info.node)?;
        // A raise cannot be undone, and would lock out a node that returns with an older release.
        let present = seen.is_reporting(now) && seen.disk == info.disk;
        present.then_some(seen.speaks.newest)
    });
    levels.collect::<Option<Vec<Level>>>()?.into_iter().min()
}
