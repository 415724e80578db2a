//! Commands that change the cluster as a whole: creation, node registration, the list of masters,
//! the protocol level, controller switches, and holds and alarms.

use std::sync::Arc;

use catena_proto::config::{
    ChainConfig, ClusterConfig, ConfigPosition, Delta, DeltaItem, Learner, MasterInfo, NodeInfo,
    Settings,
};
use catena_proto::ids::{ClusterId, ConfigVersion, Generation, NodeId, ShardId};
use catena_proto::level::Level;
use catena_proto::limits;

use super::command::{Applied, Change, Command, Refused};
use super::ledger::Fact;
use super::{
    CONTROLLERS, CreationPlan, MasterState, SCALING, SHARD_BYTES_AUTO, ScalingChange, ShardRecord,
};
use crate::state::bootstrap;

impl MasterState {
    pub(super) fn create_cluster(
        &mut self,
        command: &Command,
        cluster: ClusterId,
        plan: CreationPlan,
        settings: &Settings,
    ) -> Result<Applied, Refused> {
        if let Some(ours) = self.cluster() {
            // Cluster IDs are random, so the same ID means that the command was proposed twice.
            return if ours == cluster {
                Ok(Applied::Kept)
            } else {
                Err(Refused::Invalid(format!(
                    "the masters already have cluster {ours}: use that cluster, or start new \
                     masters with empty data directories"
                )))
            };
        }
        let invalid = |error: String| Err(Refused::Invalid(error));
        let (replicas, split_keys) = (plan.replicas, &plan.split_keys);
        if replicas == 0 || replicas > limits::CHAIN_MEMBERS_MAX {
            return invalid(format!(
                "invalid replica count {replicas}: a chain has 1 to {} members",
                limits::CHAIN_MEMBERS_MAX
            ));
        }
        if plan.nodes > limits::NODES_MAX {
            return invalid(format!(
                "cannot wait for {} nodes: a cluster has at most {}",
                plan.nodes,
                limits::NODES_MAX
            ));
        }
        if split_keys.len() >= limits::SHARDS_MAX {
            return invalid(format!(
                "too many split keys ({}): a cluster has at most {} shards",
                split_keys.len(),
                limits::SHARDS_MAX
            ));
        }
        if let Some(at) = split_keys
            .iter()
            .position(|k| k.len() > limits::KEY_BYTES_MAX)
        {
            return invalid(format!(
                "split key {} exceeds {} bytes",
                at + 1,
                limits::KEY_BYTES_MAX
            ));
        }
        // The chains are created only when the last node registers. Invalid keys would then make
        // that registration fail, again and again.
        bootstrap::ranges(split_keys).map_err(|error| Refused::Invalid(error.to_string()))?;
        check_settings(settings)?;

        let settings = self.settings.write(command, settings);
        let mut config = ClusterConfig::empty(cluster);
        let base = config.position;
        config.settings = settings.clone();
        config.position = ConfigPosition {
            generation: Generation::ZERO.next(),
            version: ConfigVersion::ZERO.next(),
        };
        let delta = Delta {
            cluster,
            base,
            to: config.position,
            items: vec![DeltaItem::Settings(settings)],
        };
        self.history.push(delta.clone());
        self.config = Some(Arc::new(config));
        self.plan = plan;
        self.log(command, "create-cluster", "cluster");
        Ok(Applied::Changed(delta))
    }

    /// Creates the cluster and turns on automatic splitting in one step, which no crash can divide.
    pub(super) fn create_with_scaling(
        &mut self,
        command: &Command,
        creation: &Change,
    ) -> Result<Applied, Refused> {
        if !matches!(creation, Change::CreateCluster { .. }) {
            return Err(Refused::Invalid("it creates no cluster".to_owned()));
        }
        let mut delta = match self.change(&Command {
            change: creation.clone(),
            ..command.clone()
        })? {
            Applied::Changed(delta) => delta,
            kept => return Ok(kept),
        };
        let command =
            &command.with_cause("the masters were started with --bootstrap and --scaling");
        let enable = ScalingChange {
            enabled: Some(true),
            ..ScalingChange::default()
        };
        let raised = self.raise_level(command, Level::RELEASE_0_4);
        // A command returns one delta, which must span all the versions that it has published.
        for applied in [raised, self.set_scaling(command, &enable)?] {
            if let Applied::Changed(later) = applied {
                delta.to = later.to;
                delta.items.extend(later.items);
            }
        }
        Ok(Applied::Changed(delta))
    }

    /// Creates a cluster with grouped chains and an automatic largest size of a shard.
    pub(super) fn create_grouped(
        &mut self,
        command: &Command,
        creation: &Change,
    ) -> Result<Applied, Refused> {
        if !matches!(
            creation,
            Change::CreateCluster { .. }
                | Change::CreateWithScaling(_)
                | Change::CreateWithFloor { .. }
                | Change::CreateGrowing(_)
        ) {
            return Err(Refused::Invalid("it creates no cluster".to_owned()));
        }
        // The size comes first, because the creation may publish the policy.
        let held = std::mem::replace(&mut self.scaling.shard_bytes_max, SHARD_BYTES_AUTO);
        let applied = self.change(&Command {
            change: creation.clone(),
            ..command.clone()
        });
        match applied {
            Ok(Applied::Changed(_)) => self.plan.is_grouped = true,
            // A repeated creation must leave the existing cluster as it is.
            _ => self.scaling.shard_bytes_max = held,
        }
        applied
    }

    pub(super) fn register_node(
        &mut self,
        command: &Command,
        info: NodeInfo,
    ) -> Result<Applied, Refused> {
        check_info(&info)?;
        let config = self.created_config();
        let node = info.node;
        let held = config.nodes.get(&node);
        if held == Some(&info) {
            return Ok(Applied::Kept);
        }
        let (action, new_disk) = match held {
            None if config.nodes.len() >= limits::NODES_MAX => {
                return Err(Refused::Invalid(format!(
                    "the cluster already has the maximum of {} nodes: forget one first",
                    config.nodes.len()
                )));
            }
            None => ("register", false),
            Some(held) if held.disk == info.disk => ("readdress", false),
            Some(_) => ("new-disk", true),
        };
        let is_new = held.is_none();
        let annotated = match held.filter(|_| new_disk) {
            Some(held) => command.with_cause(&format!(
                "{} (disk {} instead of {}: in sync nowhere, until it is added again)",
                command.cause, info.disk, held.disk
            )),
            None => command.clone(),
        };
        let mut items = Vec::new();
        let mut left = Vec::new();
        if new_disk {
            // C4: entries that name the old disk no longer refer to this node. The member entries
            // stay, because removing them needs evidence like any removal. The old disk's data is
            // gone, so the node is not in sync anywhere.
            left = self.learner_shards(node);
            items.extend(left.iter().map(|s| self.learners_without(*s, node)));
            self.change_records(
                |record| record.in_sync.contains(&node),
                |record| {
                    record.in_sync.remove(&node);
                },
            );
        }
        // The chains name their members' disks (C4), so they cannot exist before the nodes have
        // registered.
        let chains = self.first_chains(&info)?;
        items.extend(chains.iter().cloned().map(DeltaItem::Chain));
        items.push(DeltaItem::Node(info));
        let delta = self.publish(items);
        for chain in &chains {
            self.shards.insert(chain.shard, ShardRecord::default());
        }
        self.log(&annotated, action, &format!("node {node}"));
        if is_new {
            self.record_fact(command, Fact::Registered);
        }
        for shard in left {
            self.log(
                command,
                "drop-learner",
                &format!("shard {shard} node {node}"),
            );
        }
        if !chains.is_empty() {
            // The split keys are no longer needed, and every later snapshot would contain them.
            self.plan.split_keys = Vec::new();
            self.plan.is_grouped = false;
            // One event for all chains: one per shard would push everything else out of the log.
            let annotated = command.with_cause(&format!(
                "nodes registered: {}, as many as were waited for; chains made: {}",
                self.created_config().nodes.len(),
                chains.len()
            ));
            self.log(&annotated, "create-chains", "cluster");
        }
        Ok(Applied::Changed(delta))
    }

    /// Returns the number of nodes that must register before the chains are created.
    pub(crate) fn nodes_awaited(&self) -> usize {
        self.plan.replicas.max(self.plan.nodes)
    }

    /// C4: returns all chains, `creating` in epoch 1, if `last` is the last node that the cluster
    /// waits for. Otherwise returns none.
    fn first_chains(&self, last: &NodeInfo) -> Result<Vec<ChainConfig>, Refused> {
        let config = self.created_config();
        if !config.chains.is_empty() || self.frozen.is_some() {
            return Ok(Vec::new());
        }
        let mut nodes = config.nodes.clone();
        nodes.insert(last.node, last.clone());
        if nodes.len() < self.nodes_awaited() {
            return Ok(Vec::new());
        }
        let plan = bootstrap::Plan {
            cluster: config.cluster,
            nodes: nodes.values().cloned().collect(),
            split_keys: self.plan.split_keys.clone(),
            replicas: self.plan.replicas,
            settings: config.settings.clone(),
        };
        let first = if self.plan.is_grouped {
            bootstrap::grouped_config(plan)
        } else {
            bootstrap::initial_config(plan)
        };
        let first = first.map_err(|error| Refused::Invalid(error.to_string()))?;
        Ok(first.chains.values().cloned().collect())
    }

    /// Returns the shards in which the node is a learner.
    pub(super) fn learner_shards(&self, node: NodeId) -> Vec<ShardId> {
        let learners = self.created_config().learners.iter();
        learners
            .filter(|l| l.node == node)
            .map(|l| l.shard)
            .collect()
    }

    /// Returns the delta item that removes `node` from the learners of `shard`.
    pub(super) fn learners_without(&self, shard: ShardId, node: NodeId) -> DeltaItem {
        let learners = self.created_config().learners_of(shard).iter();
        let stay = |l: &&Learner| l.node != node;
        DeltaItem::Learners(shard, learners.filter(stay).copied().collect())
    }

    pub(super) fn set_masters(
        &mut self,
        command: &Command,
        masters: &[MasterInfo],
    ) -> Result<Applied, Refused> {
        if self.created_config().masters == masters {
            return Ok(Applied::Kept);
        }
        if masters.is_empty() || masters.len() > limits::MASTERS_MAX {
            return Err(Refused::Invalid(format!(
                "invalid number of masters ({}): a cluster has 1 to {}",
                masters.len(),
                limits::MASTERS_MAX
            )));
        }
        for info in masters {
            let what = format!("master {}", info.master);
            check_addresses(&what, &info.addr, &info.http)?;
        }
        let delta = self.publish(vec![DeltaItem::Masters(masters.to_vec())]);
        self.log(command, "set-masters", "masters");
        Ok(Applied::Changed(delta))
    }

    /// Raises the protocol level. It never falls, because data written at a level must stay
    /// readable.
    pub(super) fn raise_level(&mut self, command: &Command, level: Level) -> Applied {
        if level <= self.created_config().level {
            return Applied::Kept;
        }
        if self.created_config().level < Level::RELEASE_0_5 && level >= Level::RELEASE_0_5 {
            self.begin_automatic_merges();
        }
        let mut items = vec![DeltaItem::Level(level)];
        items.extend(self.split_policy_item(level));
        let delta = self.publish(items);
        self.log(command, "raise-level", &format!("level {level}"));
        Applied::Changed(delta)
    }

    pub(super) fn switch_controller(
        &mut self,
        command: &Command,
        name: &str,
        paused: bool,
    ) -> Result<Applied, Refused> {
        if !CONTROLLERS.contains(&name) {
            return Err(Refused::Invalid(format!(
                "unknown controller; the controllers are: {}",
                CONTROLLERS.join(", ")
            )));
        }
        // Masters of the previous release refuse this name, and all must reach the same state.
        if name == SCALING && paused {
            self.check_scaling_level()?;
        }
        let changed = if paused {
            self.paused.insert(name.to_owned())
        } else {
            self.paused.remove(name)
        };
        let applied = self.publish_split_policy();
        if changed {
            let action = if paused { "pause" } else { "resume" };
            self.log(command, action, name);
        }
        Ok(applied)
    }

    pub(super) fn note(&mut self, command: &Command, subject: &str, what: &str) -> Applied {
        if !self.events.is_repeat(what, subject, &command.cause) {
            self.log(command, what, subject);
        }
        Applied::Kept
    }

    /// Records that the snapshot store has `position`. It logs no event, because snapshots are
    /// frequent and would push other events out of the log.
    pub(super) fn snapshot_stored(&mut self, position: ConfigPosition) -> Result<Applied, Refused> {
        let now = self.position();
        if position > now {
            return Err(Refused::Invalid(format!(
                "snapshot version {} is ahead of the current version {}: the snapshot belongs \
                 to a different history",
                position.version, now.version
            )));
        }
        self.history.store(position);
        Ok(Applied::Kept)
    }
}

fn check_settings(settings: &Settings) -> Result<(), Refused> {
    settings
        .check()
        .map_err(|error| Refused::Invalid(error.to_string()))
}

/// Checks the limits that nodes enforce, so that the master never pushes an item that they refuse.
fn check_info(info: &NodeInfo) -> Result<(), Refused> {
    let what = format!("node {}", info.node);
    check_addresses(&what, &info.addr, &info.http)?;
    if info.zone.len() > limits::ZONE_BYTES_MAX {
        let reason = format!("zone exceeds {} bytes", limits::ZONE_BYTES_MAX);
        return Err(config_error(&what, &reason));
    }
    if info.node == NodeId::ZERO {
        return Err(config_error(&what, "id is 0: ids start at 1"));
    }
    Ok(())
}

fn check_addresses(what: &str, addr: &str, http: &str) -> Result<(), Refused> {
    for (field, addr, may_be_empty) in [("addr", addr, false), ("http", http, true)] {
        if addr.len() > limits::ADDR_BYTES_MAX {
            let reason = format!("{field} exceeds {} bytes", limits::ADDR_BYTES_MAX);
            return Err(config_error(what, &reason));
        }
        let host_and_port = addr.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty()
                && host.bytes().all(|byte| byte.is_ascii_graphic())
                && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
        if !(host_and_port || may_be_empty && addr.is_empty()) {
            let reason = format!("{field} `{}` is not `host:port`", addr.escape_debug());
            return Err(config_error(what, &reason));
        }
    }
    Ok(())
}

fn config_error(what: &str, why: &str) -> Refused {
    Refused::Invalid(format!("{what}: {why}; fix its configuration"))
}
