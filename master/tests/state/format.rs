//! The text of a delta in the output of a script.

use catena_proto::config::{ChainConfig, ChainPhase, Delta, DeltaItem, Learner};
use catena_proto::ids::NodeId;

pub(crate) fn format_delta(delta: &Delta) -> String {
    let items: Vec<String> = delta.items.iter().map(format_item).collect();
    format!(
        "version {} to {}: {}",
        delta.base.version,
        delta.to.version,
        if items.is_empty() {
            "nothing".to_owned()
        } else {
            items.join("; ")
        }
    )
}

pub(crate) fn format_item(item: &DeltaItem) -> String {
    match item {
        DeltaItem::Chain(ChainConfig {
            shard,
            epoch,
            phase,
            members,
            ..
        }) => {
            let members: Vec<String> = members
                .iter()
                .map(|m| format!("{}/{}@{}", m.node, m.disk.get(), m.joined_epoch))
                .collect();
            let phase = match phase {
                ChainPhase::Creating => "creating ",
                ChainPhase::Serving => "",
            };
            format!("shard {shard} epoch {epoch} {phase}{}", members.join(" "))
        }
        DeltaItem::Node(info) => {
            format!(
                "node {} at {} disk {}",
                info.node,
                info.addr,
                info.disk.get()
            )
        }
        DeltaItem::NodeForgotten(node) => format!("node {node} forgotten"),
        DeltaItem::Learners(shard, learners) => {
            let nodes: Vec<NodeId> = learners.iter().map(|l: &Learner| l.node).collect();
            format!("shard {shard} learners [{}]", list(&nodes))
        }
        DeltaItem::Settings(settings) => format!("settings, lease {} ms", settings.lease_ms),
        DeltaItem::Masters(masters) => {
            let words: Vec<String> = masters
                .iter()
                .map(|m| format!("{} at {}", m.master, m.addr))
                .collect();
            format!("masters {}", words.join(", "))
        }
        DeltaItem::Level(level) => format!("level {level}"),
        DeltaItem::SplitPolicy(_) => "split policy".to_owned(),
        DeltaItem::ForcedThaw(epoch) => format!("forced thaw at epoch {epoch}"),
        DeltaItem::Floors(floors) => {
            let shards = floors.shards.iter();
            let shards = shards.map(|(shard, copies)| format!(", {copies} in shard {shard}"));
            let splits = floors.short_splits.iter();
            let splits = splits.map(|(child, parent)| format!(", short split {parent}+{child}"));
            let others: String = shards.chain(splits).collect();
            let replicas = floors.replicas.map(|it| format!(" of {it}"));
            let replicas = replicas.unwrap_or_default();
            format!("min_copies {}{replicas}{others}", floors.min_copies)
        }
        DeltaItem::Standby(standby) => format!("mode {:?}", standby.mode),
        DeltaItem::Quotas(quotas) => format!(
            "quotas of {} prefixes and {} users",
            quotas.prefixes.len(),
            quotas.users.len()
        ),
        DeltaItem::LostMembers(shard, nodes) => {
            let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
            format!("shard {shard} has lost [{}]", nodes.join(" "))
        }
        DeltaItem::Parent { child, parent } => format!("shard {child} from {parent}"),
        DeltaItem::Merge(right, Some(plan)) => format!(
            "shard {right} may seal in epoch {}, then shard {} has epoch {}",
            plan.right_epoch,
            plan.left(),
            plan.merged.epoch
        ),
        DeltaItem::Merge(right, None) => format!("no plan for shard {right}"),
        DeltaItem::Retired(shard, Some(retired)) => {
            format!("shard {shard} retired into {}", retired.into)
        }
        DeltaItem::Retired(shard, None) => format!("shard {shard} forgotten"),
        DeltaItem::Candidate(None) => "nothing rolled out".into(),
        DeltaItem::Candidate(Some(candidate)) => {
            let nodes: Vec<NodeId> = candidate.nodes.iter().copied().collect();
            let lease = candidate.settings.lease_ms;
            format!("lease {lease} ms for [{}]", list(&nodes))
        }
    }
}

pub(crate) fn list(nodes: &[NodeId]) -> String {
    let words: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    words.join(" ")
}
