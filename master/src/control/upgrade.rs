//! The cluster's level: what every process can read, and so what any of them may write.

use catena_proto::config::ClusterConfig;
use catena_proto::level::Level;
use catena_proto::time::Mono;

use super::observe::Observed;
use crate::state::{Change, Command, Controller, MasterState, WallMs};

/// Who holds the level back when it is switched off: new records are rolled out like new settings.
const ROLLOUT: &str = "rollout";

/// Raises the level to what all masters (`masters`) and every registered node can speak, if that is more than now.
///
/// A node that is away holds it back: nobody knows what it will come back with. While the controller `rollout` is
/// paused the level stays, so that a release can be tried and taken back.
#[must_use]
pub fn raise_level(
    desired: &MasterState,
    observed: &Observed,
    masters: Level,
    now: Mono,
    at: WallMs,
) -> Option<Command> {
    let config = desired.config()?;
    if masters <= config.level || desired.is_paused(ROLLOUT) || desired.frozen().is_some() {
        return None;
    }
    let level = masters.min(of_nodes(config, observed, now)?);
    (level > config.level).then(|| Command {
        at,
        by: Controller::System,
        cause: format!("every master and every node speaks level {level}"),
        change: Change::RaiseLevel { level },
    })
}

/// What all registered nodes speak; `None` while one of them is away, or there is none.
fn of_nodes(config: &ClusterConfig, observed: &Observed, now: Mono) -> Option<Level> {
    let levels = config.nodes.values().map(|info| {
        let seen = observed.node(info.node)?;
        let present = seen.is_reporting(now) && seen.disk == info.disk;
        present.then_some(seen.speaks.newest)
    });
    levels.collect::<Option<Vec<Level>>>()?.into_iter().min()
}
