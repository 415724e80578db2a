//! The listeners as Sentinel's clients see them, and the events that describe a change.

use std::collections::BTreeSet;
use std::fmt;

use crate::lua::sha1_hex;

/// The name of the only service. redis-py looks it up in a list, so clients cannot choose it.
pub(crate) const SERVICE_NAME: &str = "catena";

/// The address that clients dial. Nodes that advertise the same one count as one listener.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// A host name or IP address, without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl Address {
    /// Returns an ID in the form of Redis's run IDs.
    pub(crate) fn run_id(&self) -> String {
        sha1_hex(self.to_string().as_bytes())
    }

    /// Returns the address as events spell it.
    fn words(&self) -> String {
        format!("{} {}", self.host, self.port)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// A channel and a message.
pub(crate) type Event = (&'static str, String);

/// The listeners that one sentinel names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) master: Address,
    /// The listeners that serve, including the master.
    pub(crate) serving: BTreeSet<Address>,
    /// The masters of the other sentinels.
    pub(super) chosen_by_peers: BTreeSet<Address>,
}

impl View {
    pub(super) fn alone(address: &Address) -> Self {
        Self {
            master: address.clone(),
            serving: BTreeSet::from([address.clone()]),
            chosen_by_peers: BTreeSet::new(),
        }
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = &Address> {
        self.serving.iter().filter(|node| **node != self.master)
    }

    /// Returns the events that bring a client from the view `old` to this one.
    pub(crate) fn events_since(&self, old: &Self) -> Vec<Event> {
        let replica = |node: &Address, view: &Self| view.describe("slave", &node.to_string(), node);
        let sentinel =
            |node: &Address, view: &Self| view.describe("sentinel", &node.run_id(), node);
        let mut events = Vec::new();
        let mut replaced = BTreeSet::from([&old.master]);
        for node in old.serving.difference(&self.serving) {
            if *node == old.master {
                let master = format!("master {SERVICE_NAME} {}", node.words());
                events.push(("+sdown", master.clone()));
                events.push(("+odown", format!("{master} #quorum 1/1")));
            } else {
                events.push(("+sdown", replica(node, old)));
            }
            events.push(("+sdown", sentinel(node, old)));
            // A client may have followed another sentinel there, and that one may be gone too.
            replaced.extend(old.chosen_by_peers.get(node));
        }
        replaced.remove(&self.master);
        for node in replaced {
            let message = format!("{SERVICE_NAME} {} {}", node.words(), self.master.words());
            events.push(("+switch-master", message));
        }
        for node in self.replicas() {
            let is_back = !old.serving.contains(node);
            if is_back || old.master != self.master {
                events.push(("+slave", replica(node, self)));
            }
            if is_back {
                events.push(("-sdown", replica(node, self)));
            }
        }
        for node in self.serving.difference(&old.serving) {
            events.push(("+sentinel", sentinel(node, self)));
        }
        events
    }

    /// Returns the message of an event about a replica or a sentinel.
    fn describe(&self, kind: &str, name: &str, node: &Address) -> String {
        let (node, master) = (node.words(), self.master.words());
        format!("{kind} {name} {node} @ {SERVICE_NAME} {master}")
    }
}
