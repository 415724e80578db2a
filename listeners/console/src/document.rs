//! The JSON document that the page draws: the output of `catena status`, with the details that only
//! the console shows. `assets/types.d.ts` describes it.
//!
//! It is not a stable interface: the page always comes from the same binary. The IDs of nodes and
//! masters are strings, because JavaScript rounds large integers.

use catena_client::admin::{ChainSummary, ClusterStatus, ClusterView, NodeSummary};
use catena_proto::quota::{Policy, QuotaUse, Quotas};
use catena_proto::range::printable;
use catena_proto::wire;
use serde_json::{Value, json};

use crate::leader::{LeaderDetails, subject_of};
use crate::traffic::{Rates, Sample, Traffic};

pub(crate) fn build(
    view: &ClusterView,
    status: &ClusterStatus,
    details: &LeaderDetails,
    traffic: &Traffic,
) -> Value {
    let mut document = json!(status);
    for master in items(&mut document, "masters") {
        quote(&mut master["id"]);
    }
    for (node, summary) in items(&mut document, "nodes").zip(&status.nodes) {
        extend_node(node, summary, view, traffic);
    }
    for (chain, summary) in items(&mut document, "chains").zip(&status.chains) {
        extend_chain(chain, summary);
    }
    for (alarm, summary) in items(&mut document, "alarms").zip(&status.alarms) {
        alarm["subject"] = subject_of(summary).into();
    }
    let explanations = details.explanations.iter();
    let explanations = explanations.map(|(subject, (_, why))| (subject.clone(), explanation(why)));
    document["leader"] = view.leader().map(|it| it.master_id.to_string()).into();
    document["rollout"] = details.rollout.as_ref().map(rollout).into();
    document["details_as_of_ms"] = details.as_of_ms.into();
    document["details_failure"] = details.failure.clone().into();
    document["quotas"] = quotas(view);
    document["explanations"] = Value::Object(explanations.collect());
    document["events"] = details.events.iter().rev().map(event).collect();
    document["samples"] = traffic.samples.iter().map(sample).collect();
    document
}

/// Returns the elements of the list `name` in `object`.
fn items<'a>(object: &'a mut Value, name: &'static str) -> impl Iterator<Item = &'a mut Value> {
    object[name].as_array_mut().into_iter().flatten()
}

/// Turns an ID into a string.
fn quote(id: &mut Value) {
    *id = id.to_string().into();
}

fn extend_node(node: &mut Value, summary: &NodeSummary, view: &ClusterView, traffic: &Traffic) {
    let status = view.nodes.get(&summary.id);
    let status = status.and_then(|seen| seen.status.as_ref().ok());
    let usage = status.and_then(|status| status.usage.as_ref());
    let activity = traffic.nodes.get(&summary.id).filter(|_| status.is_some());
    let space = usage.filter(|it| it.disk_total_bytes > 0).map(|usage| {
        json!({
            "total_bytes": usage.disk_total_bytes,
            "free_bytes": usage.disk_free_bytes,
            "state_bytes": usage.state_bytes,
            "log_bytes": usage.log_bytes,
        })
    });
    let memory_bytes = usage.map(|usage| usage.resident_memory_bytes);
    quote(&mut node["id"]);
    node["responds"] = status.is_some().into();
    node["settings_version"] = summary.settings_version.into();
    node["space"] = space.into();
    node["rates"] = activity.map(|activity| rates(&activity.rates)).into();
    node["cpu_cores"] = activity.and_then(|activity| activity.cpu_cores).into();
    node["memory_bytes"] = memory_bytes.filter(|bytes| *bytes > 0).into();
}

fn extend_chain(chain: &mut Value, summary: &ChainSummary) {
    for list in ["members", "learners"] {
        items(chain, list).for_each(|replica| quote(&mut replica["node"]));
    }
    chain["start"] = printable(&summary.start).into();
    chain["end"] = summary.end.as_deref().map(printable).into();
    // The first member that responds is the furthest ahead. Its own two positions give the chain's
    // lag, because the positions of different members are read at different moments.
    let first = summary.members.iter().find_map(|it| it.replica.as_ref());
    let lag = first.map(|replica| replica.last_seq.saturating_sub(replica.commit_seq));
    chain["lag"] = lag.into();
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
