//! What the leader knows, as an operator sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::config::{ChainConfig, ClusterConfig};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::time::Mono;
use catena_proto::wire;
use tokio::sync::{mpsc, oneshot};

use super::subscriptions::Heard;
use super::{Inner, clock};
use super::admin::rollouts;
use crate::control::{self, Discrepancy, NodeSeen, Observed, Since, Thing};
use crate::rollout::Progress;
use crate::state::{Controller, Event, MasterState, NodeWish};

/// Words of the event log that begin something an operator should know, and that end it.
const RAISED: &[(&str, &str)] = &[("hold", "SUSPICION_HOLD"), ("alarm", "CONTROL_ALARM")];
const OVER: &str = "-over";

/// One moment of the leader's view.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaderView {
    pub(crate) nodes: Vec<wire::NodeView>,
    pub(crate) chains: Vec<wire::ChainView>,
    /// The roll-out that is under way, or the last one.
    pub(crate) rollout: Option<wire::Rollout>,
    /// What it waits for, if it does so for long.
    pub(crate) rollout_hold: Option<wire::Alarm>,
}

/// The leader's loop answers within this time, or is not the leader any more.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(5);

impl LeaderView {
    /// What the leader sees; nothing on a master that does not lead.
    pub(super) async fn ask(inner: &Inner, heard: &mpsc::Sender<Heard>) -> Self {
        if !inner.is_leading() {
            return Self::default();
        }
        let (answer, answered) = oneshot::channel();
        if heard.send(Heard::Viewed(answer)).await.is_err() {
            return Self::default();
        }
        let answered = tokio::time::timeout(ANSWER_WITHIN, answered).await;
        answered.ok().and_then(Result::ok).unwrap_or_default()
    }

    pub(crate) fn new(
        state: &MasterState,
        observed: &Observed,
        found: &[Discrepancy],
        since: &Since,
        progress: &Progress,
        now: Mono,
    ) -> Self {
        let Some(config) = state.config() else {
            return Self::default();
        };
        let dead: BTreeSet<NodeId> = found
            .iter()
            .filter_map(|d| match d {
                Discrepancy::SeemsDead { node, .. } => Some(*node),
                _ => None,
            })
            .collect();
        // Looked up for each node and chain: what is looked for among all of them is gathered once.
        let members = config.chains.values().flat_map(|chain| &chain.members);
        let members: BTreeSet<NodeId> = members.map(|member| member.node).collect();
        let follow: BTreeSet<NodeId> = config.learners.iter().map(|l| l.node).collect();
        let (left, gravest) = (last_removals(state), gravest(found));
        let nodes = config.nodes.keys().map(|node| {
            let is_member = members.contains(node);
            let is_learner = follow.contains(node);
            let seen = observed.node(*node);
            let word = match seen {
                Some(seen) if seen.is_reporting(now) && (is_member || is_learner) => {
                    if state.is_emptied(*node) {
                        "draining"
                    } else {
                        "up"
                    }
                }
                Some(seen) if seen.is_reporting(now) => idle_word(state, &left, *node),
                _ if is_member || dead.contains(node) && is_learner => "suspect",
                _ => "down",
            };
            let mut view = node_view(*node, word, seen, now);
            let about = match state.wish(*node) {
                Some(wish) => {
                    view.wish = wish_word(wish).to_owned();
                    Some(asked_about(wish, *node))
                }
                None => (word == "excluded").then_some(Thing::Node(*node)),
            };
            if let Some(about) = about {
                let why = control::why(about, state, observed, found, since, now, clock::wall());
                view.why = why.map_or_else(String::new, |why| why.gist().to_owned());
            }
            view
        });
        let chains = config.chains.iter().map(|(shard, chain)| {
            let record = state.shard(*shard);
            let in_sync = record.map(|r| r.in_sync().iter().map(|n| n.get()).collect());
            wire::ChainView {
                shard_id: shard.get(),
                in_sync_node_ids: in_sync.unwrap_or_default(),
                learners: learners(config, observed, chain),
                why: gravest
                    .get(shard)
                    .map_or_else(String::new, ToString::to_string),
                replicas_wanted: u32::try_from(state.replicas_wanted()).unwrap_or(u32::MAX),
                moves: record.map_or_else(Vec::new, |r| {
                    let moves = r.moves().iter();
                    let wanted = moves.map(|(from, to)| wire::MemberMove {
                        from_node_id: from.get(),
                        to_node_id: to.get(),
                    });
                    wanted.collect()
                }),
                order_node_ids: record.map_or_else(Vec::new, |r| {
                    r.order().iter().map(|node| node.get()).collect()
                }),
            }
        });
        Self {
            nodes: nodes.collect(),
            chains: chains.collect(),
            rollout: rollouts::view(state, Some(progress)),
            rollout_hold: rollouts::hold(state, progress, now),
        }
    }
}

const fn wish_word(wish: NodeWish) -> &'static str {
    match wish {
        NodeWish::Drain => "drain",
        NodeWish::Decommission => "decommission",
        NodeWish::Return => "return",
    }
}

const fn asked_about(wish: NodeWish, node: NodeId) -> Thing {
    match wish.empties() {
        true => Thing::Drain(node),
        false => Thing::Node(node),
    }
}

/// A node in no chain: a spare, or one that was taken out and is not back yet.
fn idle_word(
    state: &MasterState,
    left: &BTreeMap<&str, &Controller>,
    node: NodeId,
) -> &'static str {
    if state.is_emptied(node) {
        return "drained";
    }
    match left.get(node.to_string().as_str()) {
        // Who gave its place away is spare, like one that never had any; who left for a restart is on its way back.
        None | Some(Controller::Placement | Controller::System) => "up",
        Some(_) => "excluded",
    }
}

/// Who took each node out of a chain last, by the number of the node.
fn last_removals(state: &MasterState) -> BTreeMap<&str, &Controller> {
    let removals = state.events().filter(|e| e.action == "remove-member");
    removals
        .filter_map(|event| {
            // `shard 1 node 3`
            let (_, node) = event.subject.rsplit_once("node ")?;
            Some((node, &event.by))
        })
        .collect()
}

fn node_view(node: NodeId, word: &str, seen: Option<&NodeSeen>, now: Mono) -> wire::NodeView {
    let Some(seen) = seen else {
        return wire::NodeView {
            node_id: node.get(),
            state: word.to_owned(),
            ..wire::NodeView::default()
        };
    };
    let report = seen.last.as_ref();
    wire::NodeView {
        node_id: node.get(),
        state: word.to_owned(),
        incarnation: seen.incarnation.get(),
        sent: Some(seen.sent.into()),
        acked: Some(seen.acked.into()),
        effective: Some(seen.effective.into()),
        config_source: report.map_or_else(String::new, |r| r.report.config_source.clone()),
        report_age_ms: report.map_or(u64::MAX, |r| {
            u64::try_from(now.since(r.at).as_millis()).unwrap_or(u64::MAX)
        }),
        refusal: refusal(seen),
        settings_version: report.map_or(0, |r| r.report.settings.version.get()),
        ..wire::NodeView::default()
    }
}

/// What a node refuses of what is pushed to it, or took and does without since.
fn refusal(seen: &NodeSeen) -> String {
    let pushed = seen.refusal.as_ref().map(|r| r.reason.clone());
    let without = || {
        let report = &seen.last.as_ref()?.report;
        let (version, why) = report.settings.refused.as_ref()?;
        Some(format!("settings {version}: {why}"))
    };
    pushed.or_else(without).unwrap_or_default()
}

/// How far each learner's log is, against the newest commit point that any member reports.
fn learners(
    config: &ClusterConfig,
    observed: &Observed,
    chain: &ChainConfig,
) -> Vec<wire::LearnerView> {
    let shard = chain.shard;
    let members = chain.members.iter();
    let commit = members
        .filter_map(|member| observed.node(member.node)?.replica(shard))
        .map(|r| r.commit.get())
        .max()
        .unwrap_or(0);
    let of = config.learners_of(shard).iter();
    of.map(|learner| {
        let durable = observed
            .node(learner.node)
            .and_then(|seen| seen.replica(shard))
            .map_or(0, |r| r.durable.get());
        let progress = match commit {
            0 => 1.0,
            // Precision is no matter: it is drawn as a bar.
            commit => durable.min(commit) as f64 / commit as f64,
        };
        wire::LearnerView {
            node_id: learner.node.get(),
            progress,
        }
    })
    .collect()
}

/// What each chain waits for: the gravest thing that the loop found about it.
fn gravest(found: &[Discrepancy]) -> BTreeMap<ShardId, &Discrepancy> {
    let rank = |d: &Discrepancy| match d {
        Discrepancy::Blocked { .. } => 0,
        Discrepancy::LastInSyncStale { .. } => 1,
        Discrepancy::ReplicaStale { .. } => 2,
        Discrepancy::WrongDisk { .. } => 3,
        _ => 4,
    };
    let mut gravest: BTreeMap<ShardId, &Discrepancy> = BTreeMap::new();
    // No chain waits for the deletion of a replica outside it.
    let is_of_chain = |d: &&Discrepancy| !matches!(d, Discrepancy::RedundantReplica { .. });
    for discrepancy in found.iter().filter(is_of_chain) {
        let Some(shard) = discrepancy.shard() else {
            continue;
        };
        let held = gravest.entry(shard).or_insert(discrepancy);
        if rank(discrepancy) < rank(held) {
            *held = discrepancy;
        }
    }
    gravest
}

/// What is raised and not over, from the event log: it outlives a change of leader.
pub(crate) fn alarms(state: &MasterState) -> Vec<wire::Alarm> {
    let mut raised: BTreeMap<(String, String), &Event> = BTreeMap::new();
    for event in state.events() {
        for (word, name) in RAISED {
            let key = ((*name).to_owned(), event.subject.clone());
            if event.action == *word {
                raised.entry(key).or_insert(event);
            } else if event.action.strip_suffix(OVER) == Some(word) {
                raised.remove(&key);
            }
        }
    }
    raised
        .into_iter()
        .map(|((name, subject), event)| wire::Alarm {
            name,
            since_ms: event.at.0,
            detail: format!("{subject}: {}", event.cause),
        })
        .collect()
}
