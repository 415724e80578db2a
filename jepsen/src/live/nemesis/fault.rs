//! Generates one fault from a seed: its victims and severity. This module does no I/O.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use catena_proto::rng::Rng;

use super::Kind;
use super::pattern::Pattern;
use crate::live::testbed::{Delay, Link, Member, NetFault, Peer};

/// The processes that faults can target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The nodes' ids.
    pub nodes: Vec<u64>,
    /// The masters' ids.
    pub masters: Vec<u64>,
    /// Number of members in each chain.
    pub replicas: usize,
}

impl Topology {
    fn masters(&self) -> impl Iterator<Item = Member> + '_ {
        self.masters.iter().copied().map(Member::Master)
    }

    pub(super) fn members(&self) -> Vec<Member> {
        let nodes = self.nodes.iter().copied().map(Member::Node);
        self.masters().chain(nodes).collect()
    }
}

/// A fault with all its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The kind of fault.
    pub kind: Kind,
    /// The affected processes, in the order in which they are hit.
    pub victims: Vec<Member>,
    /// The network faults to inject, if any.
    pub(super) net_faults: Vec<NetFault>,
    /// The failed connections that `net_faults` implements, for [`Kind::Pattern`].
    pub(super) pattern: Option<Pattern>,
    /// The clock jump in seconds.
    pub(super) ahead_s: i64,
    /// The seed for choices that are made during execution.
    pub(super) seed: u64,
}

/// Packet loss in percent, from a bad link to nearly a partition.
const LOSS_PERCENT: [u8; 4] = [2, 10, 30, 60];
/// Delays in milliseconds: the same site, another region, another continent, and longer than the
/// lease and link timeouts.
const DELAY_MS: [u64; 4] = [5, 50, 150, 700];
/// Bandwidth limits in bytes per second.
const BANDWIDTH_BYTES_PER_S: [u32; 3] = [20_000, 200_000, 2_000_000];
/// Wall-clock jumps in seconds: a leap second, a bad time server, a wrong time zone, a day, a dead
/// clock battery.
const JUMPS_S: [i64; 6] = [1, 300, 7_200, -7_200, 86_400, -86_400 * 400];

impl Fault {
    /// Draws a fault of this kind. Returns `None` if the topology has no possible victim.
    pub(super) fn draw(kind: Kind, topology: &Topology, rng: &mut Rng) -> Option<Self> {
        let mut fault = Self {
            kind,
            victims: Vec::new(),
            net_faults: Vec::new(),
            pattern: None,
            ahead_s: 0,
            seed: rng.below(u64::MAX),
        };
        // Nodes hold the data, so most single-process faults target a node.
        let node = rng.pick(&topology.nodes).map(Member::Node)?;
        let master = rng.pick(&topology.masters).map(Member::Master);
        let victim = master.filter(|_| rng.one_in(4)).unwrap_or(node);
        match kind {
            Kind::Kill | Kind::Stop | Kind::Clock => fault.victims.push(victim),
            Kind::MastersDead => fault.victims.extend(topology.masters()),
            Kind::PowerCut => fault.victims = topology.members(),
            // Its victims are chosen among the members of a chain, when it begins.
            Kind::OutageThenDisk => fault
                .victims
                .extend(master.map(|_| topology.members()).into_iter().flatten()),
            Kind::RollingReplace if master.is_none() => {}
            Kind::RollingRestart | Kind::RollingReplace => {
                let mut nodes = topology.nodes.clone();
                while !nodes.is_empty() {
                    let next = nodes.swap_remove(rng.index(nodes.len()));
                    fault.victims.push(Member::Node(next));
                }
            }
            Kind::HostStop | Kind::HostDiskHangs => fault.victims.extend([node, master?]),
            Kind::MasterDiskHangs | Kind::MasterDiskSlow => fault.victims.push(master?),
            Kind::StoreGone => {}
            Kind::Split | Kind::Merge => return master.map(|_| fault),
            Kind::MergeStop => fault.victims.push(master.and(Some(node))?),
            Kind::SplitKill | Kind::MergeKill => match victim {
                Member::Master(_) => fault.victims.extend(topology.masters()),
                Member::Node(_) => fault.victims.extend(master.and(Some(node))),
            },
            Kind::Partition | Kind::MergePartition => {
                let victim = match kind {
                    Kind::Partition => victim,
                    _ => master.and(Some(node))?,
                };
                let links = links(victim, topology, rng);
                let both = links.iter().flat_map(|peer| Link::both(victim, *peer));
                fault.net_faults = both.map(NetFault::Cut).collect();
                fault.victims.push(victim);
            }
            Kind::OneWay => {
                let outwards = rng.one_in(2);
                let link = |peer: &Peer| {
                    if outwards {
                        Link::new(victim, *peer)
                    } else {
                        Link::new(*peer, victim)
                    }
                };
                let links = links(victim, topology, rng);
                fault.net_faults = links.iter().map(|peer| NetFault::Cut(link(peer))).collect();
                fault.victims.push(victim);
            }
            Kind::Pattern => {
                let pattern = master.and_then(|_| Pattern::draw(topology, rng))?;
                fault.net_faults = pattern.net_faults();
                fault.pattern = Some(pattern);
                // Any member may have to leave its chains, or lose its leader.
                fault.victims = topology.members();
            }
            Kind::Loss => {
                let percent = rng.pick(&LOSS_PERCENT)?;
                let links = Link::both(victim, one_peer(victim, topology, rng)?);
                fault.net_faults = links.map(|link| NetFault::Loss(link, percent)).to_vec();
                fault.victims.push(victim);
            }
            Kind::Delay => {
                let by = Duration::from_millis(rng.pick(&DELAY_MS)?);
                let jitter = by / 2;
                let links = Link::both(victim, one_peer(victim, topology, rng)?);
                let late = |link| NetFault::Late(link, Delay { by, jitter });
                fault.net_faults = links.map(late).to_vec();
                fault.victims.push(victim);
            }
            Kind::Bandwidth => {
                let rate = rng.pick(&BANDWIDTH_BYTES_PER_S)?;
                fault.net_faults.push(NetFault::Narrow(node, rate));
                fault.victims.push(node);
            }
            Kind::Churn
            | Kind::DiskFull
            | Kind::DiskSlow
            | Kind::DiskHangs
            | Kind::DiskFails
            | Kind::DiskLies
            | Kind::BitFlip
            | Kind::Emptied
            | Kind::OldDisk => fault.victims.push(node),
        }
        if kind == Kind::Clock {
            fault.ahead_s = rng.pick(&JUMPS_S)?;
        }
        let has_no_victim = fault.victims.is_empty() && kind != Kind::StoreGone;
        (!has_no_victim).then_some(fault)
    }

    /// Returns the members that are degraded or down while the fault lasts.
    pub(super) fn impaired(&self) -> BTreeSet<Member> {
        match self.kind {
            Kind::StoreGone | Kind::Clock | Kind::Loss | Kind::Delay => BTreeSet::new(),
            _ => self.victims.iter().copied().collect(),
        }
    }
}

/// Draws the peers that a partition separates the victim from: all, all but the clients, the
/// masters, or one member.
fn links(victim: Member, topology: &Topology, rng: &mut Rng) -> Vec<Peer> {
    let mut others = topology.members();
    others.retain(|member| *member != victim);
    let others: Vec<Peer> = others.into_iter().map(Peer::Member).collect();
    match rng.below(4) {
        0 => others.into_iter().chain([Peer::Clients]).collect(),
        1 => others,
        2 if !topology.masters.is_empty() => topology
            .masters()
            .filter(|master| *master != victim)
            .map(Peer::Member)
            .collect(),
        _ => rng.pick(&others).into_iter().collect(),
    }
}

fn one_peer(victim: Member, topology: &Topology, rng: &mut Rng) -> Option<Peer> {
    let mut peers: Vec<Peer> = topology.members().into_iter().map(Peer::Member).collect();
    peers.push(Peer::Clients);
    peers.retain(|peer| *peer != Peer::Member(victim));
    rng.pick(&peers)
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let victims: Vec<String> = self.victims.iter().map(ToString::to_string).collect();
        write!(f, "{}", self.kind)?;
        if let Some(pattern) = &self.pattern {
            return write!(f, ": {pattern}");
        }
        if !victims.is_empty() {
            write!(f, ": {}", victims.join(", "))?;
        }
        if self.ahead_s != 0 {
            write!(f, " by {:+} s", self.ahead_s)?;
        }
        let mut shown = BTreeSet::new();
        for net_fault in &self.net_faults {
            let (link, how) = match net_fault {
                NetFault::Cut(link)
                | NetFault::Refuse(link)
                | NetFault::Reset(link)
                | NetFault::Block(link) => (link, String::new()),
                NetFault::Loss(link, percent) => (link, format!(" {percent} %")),
                NetFault::Late(link, delay) => (link, format!(" {} ms", delay.by.as_millis())),
                NetFault::Narrow(_, rate) => {
                    write!(f, ", {rate} bytes/s")?;
                    continue;
                }
            };
            // Show both directions as one link.
            let back = Link::new(link.to, link.from);
            if shown.contains(&back) {
                continue;
            }
            shown.insert(*link);
            let both = self.net_faults.iter().any(|other| match other {
                NetFault::Cut(l) | NetFault::Loss(l, _) | NetFault::Late(l, _) => *l == back,
                NetFault::Narrow(..)
                | NetFault::Refuse(_)
                | NetFault::Reset(_)
                | NetFault::Block(_) => false,
            });
            let arrow = if both { "<->" } else { "->" };
            write!(f, ", {} {arrow} {}{how}", link.from, link.to)?;
        }
        Ok(())
    }
}
