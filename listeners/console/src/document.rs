//! The JSON document that the page draws. `assets/types.d.ts` describes it.
//!
//! It is not a stable interface: the page always comes from the same binary. The IDs of nodes and
//! masters are strings, because JavaScript rounds large integers.

use catena_client::admin::{
    ChainSummary, ClusterStatus, ClusterView, DiskState, MasterSummary, NodeSummary, StopSummary,
};
use catena_proto::quota::{Policy, QuotaUse, Quotas};
use catena_proto::range::printable;
use catena_proto::wire;
use serde_json::{Value, json};

use crate::leader::{LeaderDetails, subject_of};
use crate::traffic::{Rates, Sample, Traffic};

/// The part of a shard boundary that is shown. A key may have 4 KiB.
const KEY_BYTES_MAX: usize = 96;

pub(crate) fn build(
    view: &ClusterView,
    status: &ClusterStatus,
    details: &LeaderDetails,
    traffic: &Traffic,
) -> Value {
    let alarms = status.alarms.iter().map(|alarm| {
        json!({
            "name": alarm.name,
            "since_ms": alarm.since_ms,
            "detail": alarm.detail,
            "subject": subject_of(alarm),
        })
    });
    let explanations = details.explanations.iter();
    let explanations = explanations.map(|(subject, (_, why))| (subject.clone(), explanation(why)));
    let mut document = json!({
        "cluster_id": status.cluster.to_string(),
        "config_version": status.config_version,
        "control_plane": status.control_plane.as_str(),
        "leader": view.leader().map(|leader| leader.master_id.to_string()),
        "paused_controllers": status.paused_controllers,
        "floor_warnings": status.floor.warnings,
        "backup": {
            "state": status.backup.state.as_str(),
            "age_ms": status.backup.age.map(|age| age.as_millis()),
            "why": status.backup.reason,
        },
        "rollout": details.rollout.as_ref().map(rollout),
        "details_as_of_ms": details.as_of_ms,
        "details_failure": details.failure,
    });
    // `json!` would copy these lists.
    document["masters"] = status.masters.iter().map(master).collect();
    document["nodes"] = status
        .nodes
        .iter()
        .map(|summary| node(summary, view, traffic))
        .collect();
    document["chains"] = status.chains.iter().map(chain).collect();
    document["quotas"] = quotas(view);
    document["alarms"] = alarms.collect();
    document["explanations"] = Value::Object(explanations.collect());
    document["events"] = details.events.iter().rev().map(event).collect();
    document["samples"] = traffic.samples.iter().map(sample).collect();
    document
}

fn master(master: &MasterSummary) -> Value {
    json!({
        "id": master.id.to_string(),
        "addr": master.addr,
        "role": master.role.as_deref().unwrap_or("down"),
        "term": master.term,
        "applied": master.applied,
        "may_stop": master.stop.as_ref().map(stop),
        "why": master.reason,
    })
}

fn node(node: &NodeSummary, view: &ClusterView, traffic: &Traffic) -> Value {
    let status = view.nodes.get(&node.id);
    let status = status.and_then(|seen| seen.status.as_ref().ok());
    let usage = status.and_then(|status| status.usage.as_ref());
    let activity = traffic.nodes.get(&node.id).filter(|_| status.is_some());
    let disk = usage
        .filter(|usage| usage.disk_total_bytes > 0)
        .map(|usage| {
            json!({
                "total_bytes": usage.disk_total_bytes,
                "free_bytes": usage.disk_free_bytes,
                "state_bytes": usage.state_bytes,
                "log_bytes": usage.log_bytes,
                "alarm": node.disk.map(DiskState::as_str),
            })
        });
    json!({
        "id": node.id.to_string(),
        "addr": node.addr,
        "zone": node.zone,
        "state": node.state,
        "health": node.health,
        "may_stop": node.stop.as_ref().map(stop),
        "responds": status.is_some(),
        "program": node.version,
        "sent": node.sent_version,
        "acked": node.acked_version,
        "effective": node.effective_version,
        "settings": node.settings_version,
        "disk": disk,
        "rates": activity.map(|activity| rates(&activity.rates)),
        "cpu_cores": activity.and_then(|activity| activity.cpu_cores),
        "memory_bytes": usage.map(|usage| usage.resident_memory_bytes).filter(|bytes| *bytes > 0),
        "why": node.reason,
    })
}

fn chain(chain: &ChainSummary) -> Value {
    // The first member that responds is the furthest ahead. Its own two positions give the chain's
    // lag, because the positions of different members are read at different moments.
    let first = chain
        .members
        .iter()
        .find_map(|member| member.replica.as_ref());
    let members = chain.members.iter().map(|member| {
        let replica = member.replica.as_ref();
        json!({
            "node": member.node.to_string(),
            "role": member.role.as_str(),
            "in_sync": member.is_in_sync(),
            "last_seq": replica.map(|replica| replica.last_seq),
            "transfer": replica.and_then(|replica| replica.catching_up).map(transfer),
        })
    });
    let learners = chain.learners.iter().map(|learner| {
        json!({
            "node": learner.node.to_string(),
            "progress": learner.progress,
            "transfer": learner.catching_up.map(transfer),
        })
    });
    let usage = chain
        .usage()
        .map(|usage| {
        json!({ "bytes": usage.bytes, "writes": usage.writes_per_s, "reads": usage.reads_per_s })
    });
    json!({
        "shard": chain.shard,
        "start": key(&chain.start),
        "end": chain.end.as_deref().map(key),
        "usage": usage,
        "epoch": chain.epoch,
        "state": chain.state.as_str(),
        "copies": chain.copies,
        "replicas": chain.replicas_wanted,
        "min_copies": chain.min_copies,
        "below_floor": chain.is_below_floor,
        "lag": first.map(|replica| replica.last_seq.saturating_sub(replica.commit_seq)),
        "members": members.collect::<Value>(),
        "learners": learners.collect::<Value>(),
        "why": chain.reason,
    })
}

fn stop(stop: &StopSummary) -> Value {
    json!({
        "verdict": stop.verdict.as_str(),
        "why": stop.reason,
        "has_permit": stop.permit_left.is_some(),
    })
}

fn key(key: &[u8]) -> String {
    match key.split_at_checked(KEY_BYTES_MAX) {
        Some((start, [_, ..])) => printable(start) + "…",
        _ => printable(key),
    }
}

fn transfer(progress: wire::CatchingUp) -> Value {
    json!({
        "bytes": progress.bytes,
        "all_bytes": progress.all_bytes,
        "bytes_per_s": progress.bytes_per_s,
        "left_ms": progress.left_ms,
    })
}

fn explanation(why: &wire::WhyResponse) -> Value {
    json!({
        "waits_for": why.waits_for,
        "blocked_by": why.blocked_by,
        "budgets": why.budgets,
        "to_do": why.to_do,
    })
}

fn event(event: &wire::ControlEvent) -> Value {
    json!({
        "no": event.no,
        "at_ms": event.at_ms,
        "controller": event.controller,
        "actor": event.actor,
        "action": event.action,
        "subject": event.subject,
        "cause": event.cause,
    })
}

/// Lists the limits, which the nodes know too, with their use if there is a leader.
fn quotas(view: &ClusterView) -> Value {
    let table = view.config.quotas.clone().unwrap_or_default();
    let quotas = Quotas::try_from(table).unwrap_or_default();
    let used = view.leader().and_then(|leader| leader.quota_use.clone());
    let used = used.and_then(|used| QuotaUse::try_from(used).ok());
    let limits = quotas.statuses(used.as_ref()).into_iter().map(|status| {
        json!({
            "kind": status.measure.kind(),
            "name": printable(status.subject),
            "measure": status.measure.name(),
            "used": status.used,
            "limit": status.limit,
            "state": status.state.name(),
            "evict": status.policy.map(Policy::name),
            "evicted_keys": status.evicted_keys,
        })
    });
    limits.collect()
}

fn rollout(rollout: &wire::Rollout) -> Value {
    json!({
        "state": rollout.state,
        "version": rollout.version,
        "wave": rollout.wave,
        "waves": rollout.waves,
        "nodes": rollout.node_ids.len(),
        "soaked_ms": rollout.soaked_ms,
        "soak_ms": rollout.soak_ms,
        "cause": rollout.cause,
        "why": rollout.why,
        "ended_at_ms": Some(rollout.ended_at_ms).filter(|ms| *ms > 0),
    })
}

fn rates(rates: &Rates) -> Value {
    json!({ "reads": rates.reads, "writes": rates.writes, "failed": rates.failed })
}

fn sample(sample: &Sample) -> Value {
    let mut point = rates(&sample.rates);
    point["at_ms"] = sample.at_ms.into();
    point["since_ms"] = sample.since_ms.into();
    [point["read_p50"], point["read_p99"]] = sample.read_ms.map(Value::from);
    [point["write_p50"], point["write_p99"]] = sample.write_ms.map(Value::from);
    point
}
