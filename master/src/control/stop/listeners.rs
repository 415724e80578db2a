//! The listeners for etcd clients that a stop must leave running.
//!
//! A listener may load its index for minutes after its node is back in sync. If the last one that
//! serves stopped meanwhile, no client could renew a lease.

use std::collections::BTreeMap;

use catena_proto::ids::NodeId;
use catena_proto::stop::Process;

use super::StopFacts;

/// The running listeners of one namespace.
#[derive(Default)]
struct Listeners {
    /// Those that serve, each with true if its node is stopping or has a permit.
    serving: Vec<(NodeId, bool)>,
    loading: Option<NodeId>,
}

/// Returns each node that would take the last serving listener of a namespace with it, and a node
/// whose listener is worth the wait.
pub(super) fn last_serving(facts: &StopFacts<'_>) -> BTreeMap<NodeId, NodeId> {
    let mut namespaces: BTreeMap<&str, Listeners> = BTreeMap::new();
    for (node, seen) in facts.observed.nodes() {
        // The holder of a permit may be silent because it is restarting.
        let has_permit = facts.permits.contains_key(&Process::Node(node));
        let last = seen
            .last
            .as_ref()
            .filter(|_| has_permit || seen.is_reporting(facts.now));
        let Some(listener) = last.and_then(|last| last.report.etcd_listener.as_ref()) else {
            continue;
        };
        let listeners = namespaces.entry(&listener.namespace).or_default();
        if listener.is_loading {
            listeners.loading = Some(node);
        } else {
            listeners
                .serving
                .push((node, has_permit || seen.is_leaving()));
        }
    }
    let mut last = BTreeMap::new();
    for Listeners { serving, loading } in namespaces.values() {
        for (node, _) in serving {
            let mut others = serving.iter().filter(|(other, _)| other != node);
            if others.clone().all(|(_, may_go)| *may_go) {
                let awaited = loading.or_else(|| Some(others.next()?.0));
                last.extend(awaited.map(|awaited| (*node, awaited)));
            }
        }
    }
    last
}
