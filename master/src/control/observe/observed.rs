//! What the leader was told since it became leader: the *monitor* of the loop.
//!
//! It begins anew with each leader, on purpose: nobody's word is taken for what
//! another master saw. Times are the leader's monotonic clock and are compared
//! with each other only.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::ids::{DiskId, Generation, Incarnation, NodeId, Seq, ShardId};
use catena_proto::level::ProtocolRange;
use catena_proto::limits::NODES_MAX;
use catena_proto::report::{
    LinkReport, NodeOpen, PushOutcome, ReplicaReport, Report, is_disk_alarm,
};
use catena_proto::time::Mono;

use super::held_configs::HeldConfigs;
use crate::control::limits::{PUSH_RETRY_AFTER, RATE_SPAN_MIN, SILENT_AFTER};

/// Everything that this leader has seen of the nodes; bounded by [`NODES_MAX`].
#[derive(Clone, Debug)]
pub struct Observed {
    leader_since: Mono,
    nodes: BTreeMap<NodeId, ObservedNode>,
    /// Only of nodes that were asked: after a restore.
    held_configs: HeldConfigs,
}

/// Whether a node's stream to this leader stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subscription {
    /// It stands since then.
    Connected {
        /// When it was opened.
        since: Mono,
    },
    /// It broke then.
    Broken {
        /// When that was noticed.
        since: Mono,
    },
}

/// A report and when it came.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedReport {
    /// When it came.
    pub at: Mono,
    /// What it says.
    pub report: Report,
}

/// A push of which the node did not accept everything.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushRefusal {
    /// When it said so.
    pub at: Mono,
    /// The state that the push led to.
    pub to: ConfigPosition,
    /// The first reason it gave.
    pub reason: String,
}

impl PushRefusal {
    /// Returns whether a node that held `before`, and subscribes with `held`, has since accepted
    /// the refused config from another source.
    fn is_overcome(&self, before: ConfigPosition, held: ConfigPosition) -> bool {
        held > before && held >= self.to
    }
}

/// What was seen of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedNode {
    /// Its stream.
    pub subscription: Subscription,
    /// The disk that it has.
    pub disk: DiskId,
    /// Its present start.
    pub incarnation: Incarnation,
    /// What it can speak, and the version of its program.
    pub speaks: ProtocolRange,
    /// Its newest report of this incarnation; replicas by shard, links by fellow.
    pub last: Option<ReceivedReport>,
    /// Commit points in an earlier report, for the rate of writes.
    commits_before: Option<(Mono, BTreeMap<ShardId, Seq>)>,
    /// The newest state that was pushed to it.
    pub sent: ConfigPosition,
    /// When.
    pub sent_at: Option<Mono>,
    /// Since when something that was pushed to it is not accepted; `None` when it has accepted all of it.
    pub unanswered_since: Option<Mono>,
    /// The position that it must accept to end `unanswered_since`.
    unanswered: ConfigPosition,
    /// Its first resubscription with a push unanswered. The node may have been down when the push
    /// left, so it gets time to answer, but only this once.
    resubscribed: Option<Mono>,
    /// The newest state that it accepted and persisted.
    pub acked: ConfigPosition,
    /// The newest state in force on every replica that it names.
    pub effective: ConfigPosition,
    /// What it refused, until it accepts something as new.
    pub refusal: Option<PushRefusal>,
    /// When anything came from it.
    pub last_sign: Mono,
}

impl ObservedNode {
    /// Whether its stream stands.
    #[must_use]
    pub const fn is_connected(&self) -> bool {
        matches!(self.subscription, Subscription::Connected { .. })
    }

    /// Connected, and its newest report is not older than [`SILENT_AFTER`].
    #[must_use]
    pub fn is_reporting(&self, now: Mono) -> bool {
        let fresh = |seen: &ReceivedReport| now.since(seen.at) < SILENT_AFTER;
        self.is_connected() && self.last.as_ref().is_some_and(fresh)
    }

    /// It was asked to stop, and is there until it is out of its chains.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.last.as_ref().is_some_and(|seen| seen.report.leaving)
    }

    /// Returns whether the newest report says that the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.last.as_ref().is_some_and(|seen| seen.report.read_only)
    }

    /// Returns whether the newest report says that the disk is full or almost full.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        let mut alarms = self.last.iter().flat_map(|seen| &seen.report.alarms);
        self.is_full() || alarms.any(|(name, _)| is_disk_alarm(name))
    }

    /// Connected, and no report for [`SILENT_AFTER`]: stopped or hung (FAULTS 15).
    #[must_use]
    pub fn is_silent(&self, now: Mono) -> bool {
        self.silent_at().is_some_and(|at| at <= now)
    }

    /// From when on it is silent, unless it reports before; `None` if it is not connected.
    #[must_use]
    pub fn silent_at(&self) -> Option<Mono> {
        let Subscription::Connected { since } = self.subscription else {
            return None;
        };
        let heard = self.last.as_ref().map_or(since, |seen| seen.at.max(since));
        Some(heard.plus(SILENT_AFTER))
    }

    /// Returns whether it has just come back, and has had no time to answer the push that it missed.
    pub(crate) fn is_catching_up(&self, now: Mono) -> bool {
        self.resubscribed
            .is_some_and(|at| now.since(at) < PUSH_RETRY_AFTER)
    }

    /// Records the accepted position. The deadline moves only when the oldest unanswered push is in.
    fn accepted(&mut self, now: Mono, acked: ConfigPosition) {
        if self.unanswered_since.is_some() && acked >= self.unanswered {
            self.unanswered_since = (acked < self.sent).then_some(now);
            self.unanswered = self.sent;
        }
        self.acked = acked;
    }

    /// Its newest report's line on `shard`.
    #[must_use]
    pub fn replica(&self, shard: ShardId) -> Option<&ReplicaReport> {
        let report = &self.last.as_ref()?.report;
        let at = report.replicas.partition_point(|r| r.shard < shard);
        report.replicas.get(at).filter(|r| r.shard == shard)
    }

    /// Its newest report's line on the link to `peer`.
    #[must_use]
    pub fn link(&self, peer: NodeId) -> Option<&LinkReport> {
        let report = &self.last.as_ref()?.report;
        let at = report.links.partition_point(|l| l.fellow < peer);
        report.links.get(at).filter(|l| l.fellow == peer)
    }

    /// Records a second that `shard` committed between its two latest reports; 0 when they say nothing.
    #[must_use]
    pub fn commits_per_second(&self, shard: ShardId) -> u64 {
        let (Some(last), Some((at, before))) = (&self.last, &self.commits_before) else {
            return 0;
        };
        let span = last.at.since(*at);
        let (Some(from), Some(to)) = (before.get(&shard), self.replica(shard)) else {
            return 0;
        };
        if span < RATE_SPAN_MIN {
            return 0;
        }
        let millis = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        to.commit.since(*from).saturating_mul(1_000) / millis.max(1)
    }
}

impl Observed {
    /// Nothing seen yet, by a master that leads since `leader_since`.
    #[must_use]
    pub fn new(leader_since: Mono) -> Self {
        Self {
            leader_since,
            nodes: BTreeMap::new(),
            held_configs: HeldConfigs::default(),
        }
    }

    /// Since when this master leads.
    #[must_use]
    pub const fn leader_since(&self) -> Mono {
        self.leader_since
    }

    /// `at` as evidence carries it: the span since this master became leader.
    #[must_use]
    pub const fn time_in_term(&self, at: Mono) -> Duration {
        at.since(self.leader_since)
    }

    /// What was seen of `node`; `None` if it never subscribed to this leader.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&ObservedNode> {
        self.nodes.get(&node)
    }

    /// All nodes that subscribed, by id.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &ObservedNode)> {
        self.nodes.iter().map(|(node, seen)| (*node, seen))
    }

    /// Whether `node` is connected and reports.
    #[must_use]
    pub fn is_reporting(&self, node: NodeId, now: Mono) -> bool {
        self.node(node).is_some_and(|seen| seen.is_reporting(now))
    }

    /// When anything came from `node` last; the beginning of this leadership if nothing ever did.
    #[must_use]
    pub fn last_sign(&self, node: NodeId) -> Mono {
        self.node(node)
            .map_or(self.leader_since, |seen| seen.last_sign)
    }

    /// A node subscribed. A restart makes its earlier reports void; its unanswered pushes and its
    /// refusal stay for as long as it has the same disk.
    pub fn on_open(&mut self, now: Mono, open: &NodeOpen) {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&open.node) {
            // More nodes cannot be registered either (limits), so nothing is lost by not seeing it.
            return;
        }
        self.held_configs.forget(open.node);
        let before = self.nodes.remove(&open.node);
        let before = before.filter(|seen| seen.disk == open.disk);
        let mut seen = ObservedNode {
            subscription: Subscription::Connected { since: now },
            disk: open.disk,
            incarnation: open.incarnation,
            speaks: open.speaks.clone(),
            last: None,
            commits_before: None,
            sent: open.position,
            sent_at: None,
            unanswered_since: None,
            unanswered: open.position,
            resubscribed: None,
            acked: open.position,
            effective: ConfigPosition::default(),
            refusal: None,
            last_sign: now,
        };
        if let Some(before) = before {
            seen.sent = seen.sent.max(before.sent);
            // The ordinary push of the new subscription goes before any repetition.
            seen.sent_at = before.sent_at.map(|_| now);
            (seen.unanswered_since, seen.unanswered) = (before.unanswered_since, before.unanswered);
            seen.accepted(now, open.position);
            seen.resubscribed = before
                .unanswered_since
                .and(before.resubscribed.or(Some(now)));
            seen.refusal = before
                .refusal
                .filter(|r| !r.is_overcome(before.acked, open.position));
            if before.incarnation == open.incarnation {
                (seen.last, seen.commits_before) = (before.last, before.commits_before);
                seen.effective = before.effective;
            }
        }
        self.nodes.insert(open.node, seen);
    }

    /// A node reported. A report that is older than the one held counts as a sign of life only.
    pub fn on_report(&mut self, now: Mono, node: NodeId, mut report: Report) {
        let Some(seen) = self.nodes.get_mut(&node) else {
            return;
        };
        seen.last_sign = now;
        if let Some(held) = &seen.last {
            if report.no <= held.report.no {
                return;
            }
            let kept_for = |(at, _): &(Mono, _)| held.at.since(*at);
            let renew = seen
                .commits_before
                .as_ref()
                .is_none_or(|before| kept_for(before) >= RATE_SPAN_MIN);
            if renew {
                let commits = held.report.replicas.iter().map(|r| (r.shard, r.commit));
                seen.commits_before = Some((held.at, commits.collect()));
            }
        }
        seen.accepted(now, report.acked);
        seen.effective = report.effective;
        if seen.refusal.as_ref().is_some_and(|r| report.acked > r.to) {
            seen.refusal = None;
        }
        // A node may hold every shard: what it says of one is found without reading all.
        report.replicas.sort_by_key(|replica| replica.shard);
        report.links.sort_by_key(|link| link.fellow);
        seen.last = Some(ReceivedReport { at: now, report });
    }

    /// A node said what became of a push.
    pub fn on_outcome(&mut self, now: Mono, node: NodeId, outcome: PushOutcome) {
        let Some(seen) = self.nodes.get_mut(&node) else {
            return;
        };
        seen.last_sign = now;
        match outcome.refused.into_iter().next() {
            None => {
                seen.accepted(now, seen.acked.max(outcome.to));
                seen.refusal = None;
            }
            Some(item) => {
                seen.refusal = Some(PushRefusal {
                    at: now,
                    to: outcome.to,
                    reason: item.reason,
                });
            }
        }
    }

    /// What nodes have told of their configs.
    #[must_use]
    pub const fn held_configs(&self) -> &HeldConfigs {
        &self.held_configs
    }

    /// Discards the collected configs, so that a later freeze asks every node again.
    pub(crate) fn clear_held_configs(&mut self) {
        self.held_configs = HeldConfigs::default();
    }

    /// A node is asked for its config; returns the generation that it is told these masters go on beyond. That is the first
    /// one offered here: a later one could be newer than that of a thaw which is under way.
    pub fn on_config_requested(
        &mut self,
        now: Mono,
        node: NodeId,
        beyond: Generation,
    ) -> Generation {
        self.held_configs.on_requested(now, node, beyond)
    }

    /// It told.
    pub fn on_config_received(&mut self, now: Mono, node: NodeId, config: ClusterConfig) {
        if let Some(seen) = self.nodes.get_mut(&node) {
            seen.last_sign = now;
            self.held_configs.insert(node, seen.disk, &config);
        }
    }

    /// A node's stream broke.
    pub fn on_closed(&mut self, now: Mono, node: NodeId) {
        if let Some(seen) = self.nodes.get_mut(&node) {
            seen.subscription = Subscription::Broken { since: now };
        }
    }

    /// Something was pushed to a node, up to the state at `to`.
    pub fn on_pushed(&mut self, now: Mono, node: NodeId, to: ConfigPosition) {
        if let Some(seen) = self.nodes.get_mut(&node) {
            seen.sent = seen.sent.max(to);
            seen.sent_at = Some(now);
            if seen.sent > seen.acked && seen.unanswered_since.is_none() {
                seen.unanswered_since = Some(now);
                seen.unanswered = seen.sent;
                seen.resubscribed
                    .take_if(|at| now.since(*at) >= PUSH_RETRY_AFTER);
            }
        }
    }
}
