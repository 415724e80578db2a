//! Metrics that summarize all replicas of a node, so that they add no series per shard.

use catena_daemon::metrics::gauge_value;
use catena_proto::config::Role;
use catena_proto::report::ReplicaRole;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::replica::Status;

/// The totals of one scrape.
#[derive(Debug, Default)]
pub(super) struct ReplicaTotals {
    pub(super) fenced: usize,
    members: usize,
    not_serving: usize,
    sessions: usize,
    shard_sessions_max: usize,
}

impl ReplicaTotals {
    pub(super) fn add(&mut self, status: &Status) {
        self.fenced += usize::from(status.fenced.is_some());
        let ReplicaRole::Member(role) = status.standing else {
            return;
        };
        self.members += 1;
        self.not_serving += usize::from(!status.serving_reads);
        // Every member has the sessions. Only the head counts them, so that nodes can be summed.
        if matches!(role, Role::Head | Role::Solo) {
            self.sessions += status.sessions;
            self.shard_sessions_max = self.shard_sessions_max.max(status.sessions);
        }
    }

    /// Adds the totals to the registry of one scrape.
    pub(super) fn register(&self, registry: &mut Registry) {
        let gauges = [
            (
                "replicas",
                "Chains of which the node is a member",
                self.members,
            ),
            (
                "replicas_not_serving",
                "Chains of which the node is a member and would refuse a linearizable read",
                self.not_serving,
            ),
            (
                "sessions",
                "Open sessions in the shards of which the node is the head",
                self.sessions,
            ),
            (
                "shard_sessions_max",
                "Most open sessions in one shard of which the node is the head",
                self.shard_sessions_max,
            ),
        ];
        for (name, help, value) in gauges {
            registry.register(name, help, ConstGauge::new(gauge_value(value)));
        }
    }
}
