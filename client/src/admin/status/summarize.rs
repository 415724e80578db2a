//! Summaries of the cluster, its masters and its nodes. Chains are in [`super::chain`].

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::MasterId;
use catena_proto::report::{
    BOOTSTRAP_INCOMPLETE, DISK_FULL, MASTER_UNREACHABLE, is_disk_alarm, is_security_alarm,
    master_unreachable_detail,
};
use catena_proto::wire;

use super::{
    Alarm, BackupState, BackupSummary, ChainSummary, ClusterStatus, ControlPlaneState, DiskState,
    MasterSummary, NodeSummary, chain, standby,
};
use crate::admin::{ClusterView, MasterResponse, NodeResponse, is_unreachable};

/// The `report_age_ms` of a node that has never reported to the leader.
const NEVER_REPORTED: u64 = u64::MAX;

impl ClusterView {
    /// Summarizes the health of the masters, nodes and chains.
    #[must_use]
    pub fn status(&self) -> ClusterStatus {
        let leader = self.leader();
        let masters = self.masters.iter();
        let nodes = self.nodes.iter();
        let (chains, alarms) = (chain::summarize_all(self), alarms(self));
        ClusterStatus {
            cluster: self.cluster,
            config_version: self.config.position.map_or(0, |p| p.version),
            level: self.config.level.max(1),
            control_plane: control_plane(self),
            waiting_for: if chains.is_empty() {
                bootstrap_obstacles(self, &alarms)
            } else {
                Vec::new()
            },
            masters: masters
                .map(|(id, response)| master(self, *id, response))
                .collect(),
            nodes: nodes
                .map(|(id, response)| node(*id, response, leader))
                .collect(),
            backup: summarize_backup(self, &chains),
            floor: chain::summarize_floors(&self.config, &chains),
            standby: standby::summarize(self),
            chains,
            alarms,
            paused_controllers: leader.map_or_else(Vec::new, |l| l.paused_controllers.clone()),
            scaling: leader.and_then(|leader| leader.scaling.clone()),
        }
    }
}

fn control_plane(view: &ClusterView) -> ControlPlaneState {
    let mut masters = view.masters.iter();
    let all_healthy = masters.all(|(id, master)| master_fault(view, *id, master).is_none());
    match view.leader() {
        None => ControlPlaneState::Unreachable,
        Some(_) if all_healthy => ControlPlaneState::Healthy,
        Some(_) => ControlPlaneState::Degraded,
    }
}

/// Returns what a cluster without chains waits for.
fn bootstrap_obstacles(view: &ClusterView, alarms: &[Alarm]) -> Vec<String> {
    let alarms = alarms.iter().filter(|it| it.name == BOOTSTRAP_INCOMPLETE);
    let reported: Vec<String> = alarms.map(|alarm| alarm.detail.clone()).collect();
    if !reported.is_empty() {
        return reported;
    }
    let responding = view.masters.values().filter(|master| master.status.is_ok());
    let obstacle = match responding.count() {
        0 => "no master responds, and no node has a config with chains: start all the masters",
        up if up < view.masters.len() => "not all masters respond: start the others",
        _ => "the masters have not created the chains yet: if this lasts, check their logs",
    };
    vec![obstacle.to_owned()]
}

fn alarms(view: &ClusterView) -> Vec<Alarm> {
    let convert = |alarm: &wire::Alarm, detail: String| Alarm {
        name: alarm.name.clone(),
        since_ms: Some(alarm.since_ms).filter(|ms| *ms > 0),
        detail,
    };
    let of_leader = view.leader().into_iter().flat_map(|leader| &leader.alarms);
    let mut alarms: Vec<Alarm> = of_leader
        // Reported as that master's `reason` instead.
        .filter(|alarm| alarm.name != MASTER_UNREACHABLE)
        .map(|alarm| convert(alarm, alarm.detail.clone()))
        .collect();
    // Each master reports its own certificates and deny file, with its ID in the detail.
    let leader_id = view.leader().map(|leader| leader.master_id);
    let others = view.masters.values().flat_map(|master| &master.status);
    let others = others.filter(|status| Some(status.master_id) != leader_id);
    let of_others = others.flat_map(|status| &status.alarms).filter(|alarm| {
        // Until there is a leader, each master reports what the bootstrap waits for.
        let is_waiting = leader_id.is_none() && alarm.name == BOOTSTRAP_INCOMPLETE;
        is_waiting || is_security_alarm(&alarm.name)
    });
    for alarm in of_others.map(|alarm| convert(alarm, alarm.detail.clone())) {
        if !alarms.contains(&alarm) {
            alarms.push(alarm);
        }
    }
    for (id, node) in &view.nodes {
        let of_node = node.status.iter().flat_map(|status| &status.alarms);
        alarms.extend(of_node.map(|alarm| convert(alarm, format!("node {id}: {}", alarm.detail))));
    }
    alarms
}

/// Returns the reason why a master takes no part in the quorum, if there is one.
fn master_fault(view: &ClusterView, id: u64, master: &MasterResponse) -> Option<String> {
    match &master.status {
        Ok(status) if status.role == "stalled" => Some("its disk does not respond".into()),
        Ok(_) => {
            let leader = view.leader().filter(|leader| leader.master_id != id)?;
            let id = MasterId::new(id);
            is_unreachable(leader, id).then(|| master_unreachable_detail(id))
        }
        Err(reason) => Some(reason.clone()),
    }
}

fn master(view: &ClusterView, id: u64, master: &MasterResponse) -> MasterSummary {
    let status = master.status.as_ref().ok();
    let mut stops = view.leader().into_iter().flat_map(|it| &it.master_stops);
    let stop = stops.find(|it| it.master_id == id);
    MasterSummary {
        id,
        addr: master.addr.clone(),
        role: status.map(|status| status.role.clone()),
        term: status.map(|status| status.term),
        applied: status.map(|status| status.applied),
        reason: master_fault(view, id, master).unwrap_or_default(),
        stop: stop.and_then(|it| it.stop.as_ref()).map(Into::into),
    }
}

/// Summarizes a node from its own response and, if there is one, the leader's view of it.
fn node(id: u64, node: &NodeResponse, leader: Option<&wire::MasterStatusResponse>) -> NodeSummary {
    let mut summary = self_reported(id, node);
    let mut views = leader.into_iter().flat_map(|leader| &leader.nodes);
    let Some(view) = views.find(|view| view.node_id == id) else {
        return summary;
    };
    let version = |position: Option<wire::ConfigPosition>| position.map(|p| p.version);
    // A new leader knows less than the node's own response shows.
    if view.state != "unknown" {
        summary.state.clone_from(&view.state);
    }
    summary.sent_version = version(view.sent).filter(|sent| *sent > 0);
    summary.acked_version = version(view.acked).or(summary.acked_version);
    summary.effective_version = version(view.effective).or(summary.effective_version);
    if summary.incarnation.is_none() && view.incarnation > 0 {
        summary.incarnation = Some(view.incarnation);
    }
    if summary.config_source.is_none() && !view.config_source.is_empty() {
        summary.config_source = Some(view.config_source.clone());
    }
    summary.settings_version = summary.settings_version.or(Some(view.settings_version));
    summary.report_age =
        (view.report_age_ms != NEVER_REPORTED).then(|| Duration::from_millis(view.report_age_ms));
    summary.refusal.clone_from(&view.refusal);
    summary.health = Some(view.health.clone()).filter(|health| !health.is_empty());
    summary.stop = view.stop.as_ref().map(Into::into);
    if summary.reason.is_empty() {
        summary.reason.clone_from(&view.why);
    }
    if summary.reason.is_empty() && !view.refusal.is_empty() {
        summary.reason = format!("refused a config: {}", view.refusal);
    }
    // The node has responded to this client, or it would have a reason.
    if summary.reason.is_empty() && matches!(&*summary.state, "down" | "suspect") {
        summary.reason =
            "it runs, but the leader gets no reports: see its /readyz and its log".into();
    }
    summary
}

/// Summarizes a node from its own response only.
fn self_reported(id: u64, node: &NodeResponse) -> NodeSummary {
    let identity = NodeSummary {
        id,
        addr: node.info.addr.clone(),
        zone: node.info.zone.clone(),
        ..NodeSummary::default()
    };
    let status = match &node.status {
        Ok(status) => status,
        Err(reason) => {
            return NodeSummary {
                state: "down".into(),
                reason: reason.clone(),
                ..identity
            };
        }
    };
    let position = status.config.as_ref().and_then(|c| c.position);
    let config_version = position.map(|p| p.version);
    let alarm = disk_alarm(status);
    NodeSummary {
        state: "up".into(),
        incarnation: Some(status.incarnation),
        version: Some(status.version.clone()),
        acked_version: config_version,
        effective_version: config_version.filter(|_| is_config_effective(status)),
        config_source: Some(status.config_source.clone()),
        settings_version: Some(status.settings_version),
        disk: alarm.map(|alarm| {
            if alarm.name == DISK_FULL {
                DiskState::Full
            } else {
                DiskState::Low
            }
        }),
        reason: alarm.map(|alarm| alarm.detail.clone()).unwrap_or_default(),
        ..identity
    }
}

fn disk_alarm(status: &wire::NodeStatusResponse) -> Option<&wire::Alarm> {
    let mut alarms = status.alarms.iter();
    alarms.find(|alarm| is_disk_alarm(&alarm.name))
}

/// Returns true if each replica that the node's config assigns to it has reached its epoch.
fn is_config_effective(status: &wire::NodeStatusResponse) -> bool {
    let chains = status.config.iter().flat_map(|c| &c.chains);
    let mut assigned = chains.filter(|chain| {
        let mut members = chain.members.iter();
        members.any(|m| m.node_id == status.node_id && m.disk_id == status.disk_id)
    });
    assigned.all(|chain| {
        let mut current = status.replicas.iter().filter_map(|r| r.chain.as_ref());
        current.any(|c| c.shard_id == chain.shard_id && c.epoch >= chain.epoch)
    })
}

pub(super) fn summarize_backup(view: &ClusterView, chains: &[ChainSummary]) -> BackupSummary {
    let responding = view.nodes.iter();
    let responding = responding.filter_map(|(id, node)| Some((*id, node.status.as_ref().ok()?)));
    let nodes: BTreeMap<u64, Option<&wire::NodeBackup>> = responding
        .map(|(id, status)| (id, status.backup.as_ref()))
        .collect();
    let lacks_store = |node: &u64| {
        nodes
            .get(node)
            .copied()
            .flatten()
            .is_some_and(|own| own.store.is_empty())
    };
    let without_age = |state, reason| BackupSummary {
        state,
        restorable_until_ms: None,
        age: None,
        reason,
    };
    if !nodes.is_empty() && nodes.keys().all(lacks_store) {
        return without_age(BackupState::Off, "no node has a backup_store".into());
    }
    let reporting = || {
        nodes
            .iter()
            .filter_map(|(id, backup)| Some((*id, (*backup)?)))
    };
    let reports: BTreeMap<(u64, u64), &wire::ShardBackup> = reporting()
        .flat_map(|(id, backup)| {
            backup
                .shards
                .iter()
                .map(move |shard| ((shard.shard_id, id), shard))
        })
        .collect();
    let (mut oldest, mut unknown): (Option<&wire::ShardBackup>, _) = (None, None);
    for chain in chains {
        let (shard, tail) = (
            chain.shard,
            chain.members.last().map_or(0, |tail| tail.node),
        );
        if lacks_store(&tail) {
            let why = format!(
                "shard {shard} is not backed up: its tail, node {tail}, has no backup_store"
            );
            return without_age(BackupState::Incomplete, why);
        }
        let own = chain
            .members
            .iter()
            .filter_map(|member| reports.get(&(shard, member.node)));
        match own.copied().min_by_key(|report| report.restorable_until_ms) {
            None => unknown = unknown.or(Some((shard, tail))),
            Some(report) if report.restorable_until_ms == 0 => {
                let cause = Some(report.stale_why.as_str()).filter(|why| !why.is_empty());
                let cause = cause.unwrap_or("its full copy is not finished yet");
                let why = format!("shard {shard} cannot be restored: {cause}");
                return without_age(BackupState::Incomplete, why);
            }
            Some(report) => {
                let badness =
                    |report: &&wire::ShardBackup| (!report.stale_why.is_empty(), report.age_ms);
                oldest = oldest.into_iter().chain([report]).max_by_key(badness);
            }
        }
    }
    let (Some(oldest), None) = (oldest, unknown) else {
        let why = unknown.map_or_else(
            || "the cluster has no shards yet".to_owned(),
            |(shard, tail)| {
                format!("node {tail}, the tail of shard {shard}, does not report on its backup")
            },
        );
        return without_age(BackupState::Unknown, why);
    };
    let problem = reporting().find_map(|(id, backup)| match (&*backup.store, &*backup.failure) {
        ("", _) => Some(format!("node {id} has no backup_store")),
        (_, "") => None,
        (_, failure) => Some(format!("node {id}: {failure}")),
    });
    let (state, reason) = match &*oldest.stale_why {
        "" => (BackupState::Current, problem.unwrap_or_default()),
        why => (
            BackupState::Stale,
            format!("shard {}: {why}", oldest.shard_id),
        ),
    };
    BackupSummary {
        state,
        restorable_until_ms: Some(oldest.restorable_until_ms),
        age: Some(Duration::from_millis(oldest.age_ms)),
        reason,
    }
}
