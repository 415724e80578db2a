//! Plans an operator's change to a node: drain, undrain, decommission or forget.

use catena_proto::config::ConfigPosition;
use catena_proto::ids::NodeId;
use catena_proto::redirect::{change_refused, no_such};
use catena_proto::time::Mono;
use catena_proto::wire::{self, NodeChange};
use tonic::Status;

use super::{HasPosition, Plan};
use crate::control::{self, Forecast, Observed};
use crate::runtime::audit::OPERATOR_CAUSE;
use crate::state::{Applied, Change, Command, Controller, DesiredNodeState, MasterState, WallMs};

impl HasPosition for wire::ChangeNodeResponse {
    fn set_position(&mut self, position: ConfigPosition) {
        self.position = Some(position.into());
    }
}

/// Plans a request against the state and the leader's observations, or returns the reason to refuse
/// it.
pub(crate) fn plan(
    state: &MasterState,
    observed: &Observed,
    request: &wire::ChangeNodeRequest,
    now: Mono,
    at: WallMs,
) -> Result<Plan<wire::ChangeNodeResponse>, Status> {
    let node = NodeId::new(request.node_id);
    let known = state.config().is_some_and(|c| c.nodes.contains_key(&node));
    if !known {
        return Err(no_such(format!(
            "node {node} is not registered: see `catena node list`"
        )));
    }
    let desire = |desired| Change::WishNode {
        node,
        wish: Some(desired),
    };
    let change = match request.change() {
        NodeChange::Drain => desire(DesiredNodeState::Drain),
        NodeChange::Decommission => desire(DesiredNodeState::Decommission),
        NodeChange::Undrain => desire(DesiredNodeState::Return),
        NodeChange::Forget => {
            check_gone(observed, node, now)?;
            Change::ForgetNode { node }
        }
        NodeChange::Unspecified => {
            return Err(Status::invalid_argument("the field `change` is missing"));
        }
    };
    let command = Command {
        at,
        by: Controller::Operator,
        cause: OPERATOR_CAUSE.to_owned(),
        change,
    };
    let mut trial = state.clone();
    if let Applied::Refused(reason) = trial.apply(&command) {
        return Err(change_refused(reason.to_string()));
    }
    let forecasts = if trial.is_draining(node) {
        control::forecast(&trial, observed, node, now, at)
    } else {
        Vec::new()
    };
    let blockers: Vec<String> = forecasts.iter().filter_map(blocker).collect();
    if !blockers.is_empty()
        && now.since(observed.leader_since()) < control::limits::NEW_LEADER_GRACE
    {
        // A new leader may have no reports yet. The leader task retries the request.
        return Err(change_refused(blockers.join("; ")));
    }
    Ok(Plan {
        commands: vec![command],
        response: wire::ChangeNodeResponse {
            effects: effects(
                &trial,
                observed,
                request.change(),
                node,
                forecasts.len(),
                now,
            ),
            chains: forecasts.into_iter().map(forecast).collect(),
            blockers,
            position: Some(trial.position().into()),
        },
    })
}

fn check_gone(observed: &Observed, node: NodeId, now: Mono) -> Result<(), Status> {
    let Some(seen) = observed.node(node).filter(|seen| seen.is_connected()) else {
        return Ok(());
    };
    Err(change_refused(if seen.is_silent(now) {
        // A host that loses power does not close its connections.
        format!(
            "node {node} is silent, but its connection has not timed out yet: try again in half a \
             minute"
        )
    } else {
        format!("node {node} is running and would register again at once: stop its process first")
    }))
}

fn blocker(forecast: &Forecast) -> Option<String> {
    let reason = forecast.blocked.as_ref()?;
    Some(format!("shard {}: {reason}", forecast.shard))
}

fn forecast(forecast: Forecast) -> wire::ChainForecast {
    let ids = |nodes: Vec<NodeId>| nodes.into_iter().map(NodeId::get).collect();
    wire::ChainForecast {
        shard_id: forecast.shard.get(),
        before_node_ids: ids(forecast.before),
        after_node_ids: ids(forecast.after),
    }
}

/// Describes the effects of the change, and the failures that the cluster then tolerates.
fn effects(
    trial: &MasterState,
    observed: &Observed,
    change: NodeChange,
    node: NodeId,
    chains: usize,
    now: Mono,
) -> Vec<String> {
    match change {
        NodeChange::Undrain => vec![format!(
            "node {node} may join chains again, and gets its share once all chains are healthy"
        )],
        NodeChange::Forget => vec![format!(
            "node {node} is forgotten; if its process comes back, it registers again"
        )],
        _ => {
            let mut effects = vec![match chains {
                0 => format!("node {node} is in no chain, and joins none"),
                _ => format!(
                    "node {node} leaves {chains} chains, each after a replacement has joined: \
                     no chain gets shorter"
                ),
            }];
            effects.push(describe_remaining(trial, observed, now));
            effects
        }
    }
}

/// Describes how many more nodes could be lost permanently and still be replaced.
fn describe_remaining(trial: &MasterState, observed: &Observed, now: Mono) -> String {
    let wanted = trial.replicas_wanted();
    let nodes = trial.config().into_iter().flat_map(|c| c.nodes.keys());
    let able = nodes.filter(|n| !trial.is_draining(**n) && observed.is_reporting(**n, now));
    let able = able.count();
    match able.checked_sub(wanted) {
        None => format!("{able} nodes are left for chains of {wanted} members"),
        Some(0) => format!(
            "{able} nodes are left for chains of {wanted} members: a node that fails cannot \
             be replaced until it is back"
        ),
        Some(spare) => format!(
            "{able} nodes are left for chains of {wanted} members: {spare} could be lost \
             permanently and be replaced"
        ),
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::{ClusterId, DiskId, Incarnation};
    use catena_proto::level::ProtocolRange;
    use catena_proto::report::NodeOpen;

    use super::*;

    #[test]
    fn a_silent_node_that_is_still_connected_is_not_called_running() {
        let (node, start) = (NodeId::new(3), Mono::default());
        let open = NodeOpen {
            cluster: ClusterId::new(7),
            node,
            disk: DiskId::new(1),
            incarnation: Incarnation::new(1),
            addr: "db3:7401".to_owned(),
            http: String::new(),
            zone: String::new(),
            position: ConfigPosition::default(),
            speaks: ProtocolRange::of_this_build("test"),
        };
        let mut observed = Observed::new(start);
        observed.on_open(start, &open);
        let later = start.plus(2 * control::limits::SILENT_AFTER);
        for (now, expected) in [(start, "is running"), (later, "has not timed out yet")] {
            let refusal = check_gone(&observed, node, now).expect_err("connected");
            assert!(refusal.message().contains(expected), "{refusal}");
        }
        observed.on_closed(later, node);
        assert!(check_gone(&observed, node, later).is_ok());
    }
}
