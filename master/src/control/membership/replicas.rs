//! Raises the number of replicas of a cluster that began with too few nodes, and reports a number
//! that a restore has lost.

use catena_proto::floor::REPLICAS_USUAL;
use catena_proto::level::Level;

use crate::control::alarms::Subject;
use crate::control::round::Round;
use crate::state::{Change, ReplicasState};

/// Proposes the usual number once enough nodes could join a chain.
pub(super) fn grow(round: &mut Round<'_>) {
    if round.desired.replicas_state() != ReplicasState::Growing
        || round.config.level < Level::RELEASE_0_7
    {
        return;
    }
    let healthy = round.config.nodes.keys().filter(|node| {
        round.may_stay(**node) && round.may_join(**node) && !round.desired.is_draining(**node)
    });
    let replicas = REPLICAS_USUAL;
    if healthy.count() >= replicas {
        let cause = format!("{replicas} nodes are healthy");
        round.propose(cause, Change::SetReplicas { replicas });
    }
}

pub(super) fn raise_alarms(round: &mut Round<'_>) {
    if round.desired.replicas_state() == ReplicasState::Unknown {
        let cause = format!(
            "the restored snapshot lacks the number of replicas, so the masters assume {}, and delete \
             no replica: set it with `catena chain replicas N`",
            round.desired.replicas_wanted()
        );
        round.alarms.alarm(Subject::ReplicaCount, cause);
    }
}
