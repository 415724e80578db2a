//! Duplicate processes, started from a copy of a running node's data directory.
//!
//! A duplicate has no replicas here. It subscribes only while the original reports to the leader,
//! since it would be a legitimate successor otherwise.

use catena_chainnode::sim::World;
use catena_master::leader::{Leader, Rejection, SubscriptionId};
use catena_proto::ids::{Incarnation, NodeId};
use catena_proto::report::NodeOpen;

use super::Masters;
use super::link::Sender;

pub(super) const RULE: &str = "C6: one process holds an identity";

impl Masters {
    /// Lets each duplicate process subscribe to the leader once. A process that the leader rejects
    /// as a duplicate exits.
    pub(super) fn subscribe_duplicates(&mut self, leader: &mut Leader, world: &mut World) {
        let now = world.now;
        self.duplicates.retain(|n| {
            let is_reporting = leader.observed().is_reporting(NodeId::new(*n), now);
            let Some(original) = self.agents.get(n).filter(|_| is_reporting) else {
                return true;
            };
            let open = NodeOpen {
                incarnation: Incarnation::new(u64::MAX),
                addr: format!("copy-{n}:1"),
                ..original.open(*n, self.zones)
            };
            let links = &mut self.links;
            let id = SubscriptionId(u64::MAX);
            let admitted = leader.on_open(now, id, open, &mut Sender { links, now });
            if admitted.is_ok() {
                let what = format!("a copy of node {n} is admitted while the original reports");
                world.oracle.report_violation(RULE, what);
            }
            !matches!(admitted, Err(Rejection::Duplicate { .. }))
        });
    }
}
