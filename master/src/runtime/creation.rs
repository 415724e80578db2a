//! The command that creates the cluster of masters that were started with `--bootstrap`.

use catena_proto::floor::default_min_copies;
use catena_proto::ids::ClusterId;
use catena_proto::level::Level;

use super::Bootstrap;
use crate::state::Change;

/// Returns the one change that creates a cluster with all options of `plan`, for masters that
/// support `level`.
pub(super) fn creation(cluster: ClusterId, plan: &Bootstrap, level: Level) -> Change {
    let mut creation = Change::CreateCluster {
        cluster,
        split_keys: plan.split_keys.clone(),
        replicas: plan.replicas,
        nodes: plan.nodes,
        settings: plan.settings.clone(),
    };
    if plan.scaling {
        creation = Change::CreateWithScaling(Box::new(creation));
    }
    let min_copies = default_min_copies(plan.replicas);
    if plan.is_growing && level >= Level::RELEASE_0_7 {
        creation = Change::CreateGrowing(Box::new(creation));
    } else if min_copies > 1 {
        creation = Change::CreateWithFloor {
            creation: Box::new(creation),
            min_copies,
        };
    }
    if level >= Level::RELEASE_0_7 {
        creation = Change::CreateGrouped(Box::new(creation));
    }
    creation
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{ClusterConfig, Settings};
    use catena_proto::ids::{DiskId, NodeId};

    use super::*;
    use crate::control::{raise_to, registrations};
    use crate::node_model::NodeModel;
    use crate::runtime::clock;
    use crate::state::ledger::legacy::creation_cause;
    use crate::state::{
        Applied, Command, Controller, MasterState, SHARD_BYTES_AUTO, ScalingChange,
    };

    const CLUSTER: ClusterId = ClusterId::new(7);

    fn plan(scaling: bool) -> Bootstrap {
        Bootstrap {
            split_keys: vec!["m".into()],
            replicas: 3,
            is_growing: false,
            nodes: 3,
            settings: Settings::default(),
            scaling,
        }
    }

    fn apply(state: &mut MasterState, change: Change) -> Applied {
        state.apply(&Command {
            at: clock::wall(),
            by: Controller::System,
            cause: creation_cause(&change).to_owned(),
            change,
        })
    }

    fn create(state: &mut MasterState, scaling: bool) -> Applied {
        apply(state, creation(CLUSTER, &plan(scaling), Level::NEWEST))
    }

    fn raise(state: &mut MasterState) {
        let raise = raise_to(state, Level::NEWEST, String::new(), clock::wall());
        state.apply(&raise);
    }

    #[test]
    fn a_cluster_that_grows_gets_automatic_merges_too() {
        let (mut state, mut plan) = (MasterState::new(), plan(true));
        (plan.replicas, plan.is_growing) = (1, true);
        apply(&mut state, creation(CLUSTER, &plan, Level::NEWEST));
        raise(&mut state);
        assert!(state.scaling().merges);
    }

    #[test]
    fn a_new_cluster_has_an_automatic_shard_size_and_an_older_one_can_get_it_at_level_7() {
        let size = |state: &MasterState| state.scaling().shard_bytes_max;
        for scaling in [false, true] {
            let mut state = MasterState::new();
            create(&mut state, scaling);
            raise(&mut state);
            let published = state.config().and_then(|it| it.split_policy.as_ref());
            assert_eq!(size(&state), SHARD_BYTES_AUTO);
            assert_eq!(published.map(|it| it.shard_bytes_max), Some(size(&state)));
        }
        let mut older = MasterState::new();
        apply(&mut older, creation(CLUSTER, &plan(true), Level::OLDEST));
        let automatic = Change::SetScaling(ScalingChange {
            shard_bytes_max: Some(SHARD_BYTES_AUTO),
            ..ScalingChange::default()
        });
        let refused = apply(&mut older, automatic.clone());
        assert!(matches!(refused, Applied::Refused(_)), "{refused:?}");
        raise(&mut older);
        assert_eq!(create(&mut older, true), Applied::Kept);
        assert_eq!(size(&older), 4 << 30);
        apply(&mut older, automatic);
        assert_eq!(size(&older), SHARD_BYTES_AUTO);
    }

    #[test]
    fn a_leader_that_crashes_after_its_first_command_leaves_scaling_on() {
        let mut state = MasterState::new();
        let Applied::Changed(delta) = create(&mut state, true) else {
            panic!("no cluster was created");
        };
        assert!(state.is_scaling());
        let mut config = ClusterConfig::empty(CLUSTER);
        for item in &delta.items {
            config.apply_item(item).expect("a valid item");
        }
        assert_eq!(config.level, Level::RELEASE_0_4);
        assert!(config.split_policy.is_some_and(|policy| policy.enabled));
    }

    #[test]
    fn the_first_chains_of_three_nodes_have_one_order() {
        let mut state = MasterState::new();
        create(&mut state, true);
        let opens = [1, 2, 3].map(|id: u64| {
            let (node, disk) = (NodeId::new(id), DiskId::new(id.into()));
            NodeModel::new(CLUSTER, node, disk, format!("node-{id}:1")).open()
        });
        let config = state.config().expect("a cluster");
        for command in registrations(config, opens.iter(), clock::wall()) {
            state.apply(&command);
        }
        let chains = Vec::from_iter(state.config().expect("a cluster").chains.values());
        assert_eq!((chains.len(), &chains[0].members), (2, &chains[1].members));
    }

    #[test]
    fn an_existing_cluster_keeps_its_scaling_setting() {
        for scaling in [false, true] {
            let mut state = MasterState::new();
            create(&mut state, scaling);
            let before = state.clone();
            assert_eq!(create(&mut state, !scaling), Applied::Kept);
            assert_eq!((state.is_scaling(), state), (scaling, before));
        }
    }
}
