//! What is wrong with the network, and the packet filter's table that makes it so.
//!
//! The whole table is written anew with each change, in one transaction of the kernel: there is no moment at which
//! half of a partition is in force, and nothing of an ended fault can be left behind. Pure.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::Ipv4Addr;
use std::time::Duration;

use super::member::{Member, Peer};
use super::relay;

/// The way from one peer to another one; the way back is another link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// Who sends.
    pub from: Peer,
    /// Who receives.
    pub to: Peer,
}

impl Link {
    /// The link from `from` to `to`.
    #[must_use]
    pub fn new(from: impl Into<Peer>, to: impl Into<Peer>) -> Self {
        let (from, to) = (from.into(), to.into());
        Self { from, to }
    }

    /// Both ways between two peers.
    #[must_use]
    pub fn both(one: impl Into<Peer>, other: impl Into<Peer>) -> [Self; 2] {
        let (one, other) = (one.into(), other.into());
        [Self::new(one, other), Self::new(other, one)]
    }
}

/// How late packets come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    /// At least this much.
    pub by: Duration,
    /// And up to this much more, drawn for each packet; they stay in order.
    pub jitter: Duration,
}

/// One thing that is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetFault {
    /// Nothing arrives.
    Cut(Link),
    /// So many of 100 packets are lost, each by chance.
    Loss(Link, u8),
    /// Packets come late.
    Late(Link, Delay),
    /// What one host sends, and what it receives, each gets through at so many bytes a second only.
    Narrow(Member, u32),
}

/// Names what was begun together and ends together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NetFaultId(u64);

/// Everything that is wrong at the moment. Two faults may hit the same link; each ends by itself.
#[derive(Clone, Debug, Default)]
pub(super) struct NetFaults {
    next: u64,
    begun: BTreeMap<NetFaultId, Vec<NetFault>>,
}

impl NetFaults {
    pub(super) fn begin(&mut self, troubles: Vec<NetFault>) -> NetFaultId {
        let id = NetFaultId(self.next);
        self.next += 1;
        self.begun.insert(id, troubles);
        id
    }

    pub(super) fn end(&mut self, id: NetFaultId) {
        self.begun.remove(&id);
    }

    pub(super) fn end_all(&mut self) {
        self.begun.clear();
    }

    fn all(&self) -> impl Iterator<Item = &NetFault> {
        self.begun.values().flatten()
    }

    /// How late packets are, by link; the latest delay counts where there are several.
    pub(super) fn delays(&self) -> BTreeMap<Link, Delay> {
        let late = self.all().filter_map(|trouble| match trouble {
            NetFault::Late(link, delay) => Some((*link, *delay)),
            _ => None,
        });
        late.collect()
    }

    /// How many bytes a second each narrow host sends and receives; the narrowest counts.
    pub(super) fn rates(&self) -> BTreeMap<Member, u32> {
        let mut rates = BTreeMap::new();
        for trouble in self.all() {
            if let NetFault::Narrow(member, rate) = trouble {
                let narrowest = rates.entry(*member).or_insert(*rate);
                *narrowest = (*narrowest).min(*rate);
            }
        }
        rates
    }

    /// The packet filter's table, as `nft -f` reads it.
    ///
    /// Each packet passes `links` once: coming from a host in `prerouting`, coming from the clients in `output`.
    pub(super) fn table(&self, address: impl Fn(Peer) -> Ipv4Addr) -> String {
        let mut rules = String::new();
        // Lost is lost, whatever else would have happened to the packet: drops come first, marks last.
        for (rank, trouble) in [0, 1, 2]
            .iter()
            .flat_map(|rank| self.all().map(move |trouble| (rank, trouble)))
        {
            let (link, verdict) = match (rank, trouble) {
                (0, NetFault::Cut(link)) => (link, "drop".to_owned()),
                (1, NetFault::Loss(link, percent)) => {
                    (link, format!("numgen random mod 100 < {percent} drop"))
                }
                (2, NetFault::Late(link, _)) => (link, format!("meta mark set {}", relay::MARK)),
                _ => continue,
            };
            let (from, to) = (address(link.from), address(link.to));
            // Writing to a `String` cannot fail.
            let _ = writeln!(rules, "    ip saddr {from} ip daddr {to} {verdict}");
        }
        // Added before it is deleted, since only a table that is there can be deleted.
        format!(
            "add table ip lab\n\
             delete table ip lab\n\
             table ip lab {{\n\
             \x20 chain links {{\n{rules}  }}\n\
             \x20 chain from_hosts {{\n\
             \x20   type filter hook prerouting priority raw\n\
             \x20   iifname != \"{relay}\" jump links\n  }}\n\
             \x20 chain from_clients {{\n\
             \x20   type route hook output priority raw\n\
             \x20   jump links\n  }}\n\
             }}\n",
            relay = relay::INTERFACE
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(peer: Peer) -> Ipv4Addr {
        match peer {
            Peer::Clients => Ipv4Addr::new(10, 0, 0, 9),
            Peer::Member(Member::Master(id)) => Ipv4Addr::new(10, 0, 1, u8::try_from(id).unwrap()),
            Peer::Member(Member::Node(id)) => Ipv4Addr::new(10, 0, 2, u8::try_from(id).unwrap()),
        }
    }

    fn rules(troubles: &NetFaults) -> Vec<String> {
        let table = troubles.table(address);
        let rules = table.lines().filter(|line| line.contains("ip saddr"));
        rules.map(|line| line.trim().to_owned()).collect()
    }

    #[test]
    fn each_fault_ends_by_itself_where_two_hit_the_same_link() {
        let link = Link::new(Member::Node(1), Member::Node(2));
        let mut troubles = NetFaults::default();
        let one = troubles.begin(vec![NetFault::Cut(link)]);
        let two = troubles.begin(vec![NetFault::Cut(link), NetFault::Loss(link, 30)]);
        assert_eq!(rules(&troubles).len(), 3);
        troubles.end(one);
        assert_eq!(
            rules(&troubles),
            [
                "ip saddr 10.0.2.1 ip daddr 10.0.2.2 drop",
                "ip saddr 10.0.2.1 ip daddr 10.0.2.2 numgen random mod 100 < 30 drop"
            ]
        );
        troubles.end(two);
        assert_eq!(rules(&troubles), Vec::<String>::new());
    }

    #[test]
    fn what_is_lost_is_not_late_as_well() {
        let link = Link::new(Peer::Clients, Member::Master(1));
        let delay = Delay {
            by: Duration::from_millis(5),
            jitter: Duration::ZERO,
        };
        let mut troubles = NetFaults::default();
        let _ = troubles.begin(vec![NetFault::Late(link, delay), NetFault::Cut(link)]);
        let rules = rules(&troubles);
        assert!(rules[0].ends_with("drop"), "{rules:?}");
        assert!(rules[1].contains("mark"), "{rules:?}");
        assert_eq!(troubles.delays(), BTreeMap::from([(link, delay)]));
    }

    #[test]
    fn the_narrowest_of_two_rates_counts() {
        let mut troubles = NetFaults::default();
        let narrow = |rate| vec![NetFault::Narrow(Member::Node(1), rate)];
        let (_, small, _) = (
            troubles.begin(narrow(500)),
            troubles.begin(narrow(100)),
            troubles.begin(narrow(300)),
        );
        assert_eq!(troubles.rates(), BTreeMap::from([(Member::Node(1), 100)]));
        troubles.end(small);
        assert_eq!(troubles.rates(), BTreeMap::from([(Member::Node(1), 300)]));
    }
}
