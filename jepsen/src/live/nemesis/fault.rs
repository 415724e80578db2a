//! One fault: its kind, its victims, how bad it is. Drawn from a seed; pure.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use catena_proto::rng::Rng;

use super::Kind;
use crate::live::testbed::{Delay, Link, Member, NetFault, Peer};

/// Who there is to be hurt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// The nodes' ids.
    pub nodes: Vec<u64>,
    /// The masters' ids.
    pub masters: Vec<u64>,
    /// Members of each chain.
    pub replicas: usize,
}

impl Topology {
    fn masters(&self) -> impl Iterator<Item = Member> + '_ {
        self.masters.iter().copied().map(Member::Master)
    }

    fn members(&self) -> Vec<Member> {
        let nodes = self.nodes.iter().copied().map(Member::Node);
        self.masters().chain(nodes).collect()
    }
}

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// What happens.
    pub kind: Kind,
    /// Whom it happens to, in the order in which it does.
    pub victims: Vec<Member>,
    /// What is wrong with the network, if that is the fault.
    pub(super) troubles: Vec<NetFault>,
    /// How far the clock jumps, in seconds.
    pub(super) ahead_s: i64,
    /// For choices that can only be made when it happens.
    pub(super) seed: u64,
}

/// Loss in percent: from what a bad line has to what nearly is a cut.
const LOSS_PERCENT: [u8; 4] = [2, 10, 30, 60];
/// Delays in milliseconds: another room, another region, another continent, longer than leases and link silence.
const DELAY_MS: [u64; 4] = [5, 50, 150, 700];
/// What gets through to a narrow host, in bytes a second.
const NARROW_BYTES: [u32; 3] = [20_000, 200_000, 2_000_000];
/// Jumps of a wall clock, in seconds: a leap, a bad time server, a wrong zone, a day, an empty battery.
const JUMPS_S: [i64; 6] = [1, 300, 7_200, -7_200, 86_400, -86_400 * 400];

impl Fault {
    /// Draws one of that kind; `None` when there is nobody whom it could happen to.
    pub(super) fn draw(kind: Kind, shape: &Topology, rng: &mut Rng) -> Option<Self> {
        let mut fault = Self {
            kind,
            victims: Vec::new(),
            troubles: Vec::new(),
            ahead_s: 0,
            seed: rng.below(u64::MAX),
        };
        // Nodes carry the data, so most of what hits one process hits a node.
        let node = rng.pick(&shape.nodes).map(Member::Node)?;
        let master = rng.pick(&shape.masters).map(Member::Master);
        let anybody = master.filter(|_| rng.one_in(4)).unwrap_or(node);
        match kind {
            Kind::Kill | Kind::Stop | Kind::Clock => fault.victims.push(anybody),
            Kind::MastersDead => fault.victims.extend(shape.masters()),
            Kind::PowerCut => fault.victims = shape.members(),
            Kind::RollingRestart => {
                let mut nodes = shape.nodes.clone();
                while !nodes.is_empty() {
                    let next = nodes.swap_remove(rng.index(nodes.len()));
                    fault.victims.push(Member::Node(next));
                }
            }
            Kind::StoreGone => {}
            Kind::Partition => {
                let links = links(anybody, shape, rng);
                let both = links.iter().flat_map(|peer| Link::both(anybody, *peer));
                fault.troubles = both.map(NetFault::Cut).collect();
                fault.victims.push(anybody);
            }
            Kind::OneWay => {
                let outwards = rng.one_in(2);
                let link = |peer: &Peer| {
                    if outwards {
                        Link::new(anybody, *peer)
                    } else {
                        Link::new(*peer, anybody)
                    }
                };
                let links = links(anybody, shape, rng);
                fault.troubles = links.iter().map(|peer| NetFault::Cut(link(peer))).collect();
                fault.victims.push(anybody);
            }
            Kind::Loss => {
                let percent = rng.pick(&LOSS_PERCENT)?;
                let links = Link::both(anybody, one_peer(anybody, shape, rng)?);
                fault.troubles = links.map(|link| NetFault::Loss(link, percent)).to_vec();
                fault.victims.push(anybody);
            }
            Kind::Delay => {
                let by = Duration::from_millis(rng.pick(&DELAY_MS)?);
                let jitter = by / 2;
                let links = Link::both(anybody, one_peer(anybody, shape, rng)?);
                let late = |link| NetFault::Late(link, Delay { by, jitter });
                fault.troubles = links.map(late).to_vec();
                fault.victims.push(anybody);
            }
            Kind::Bandwidth => {
                let rate = rng.pick(&NARROW_BYTES)?;
                fault.troubles.push(NetFault::Narrow(node, rate));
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
        let nobody = fault.victims.is_empty() && kind != Kind::StoreGone;
        (!nobody).then_some(fault)
    }

    /// Those that serve badly or not at all while it lasts.
    pub(super) fn hurt(&self) -> BTreeSet<Member> {
        match self.kind {
            Kind::StoreGone | Kind::Clock | Kind::Loss | Kind::Delay => BTreeSet::new(),
            _ => self.victims.iter().copied().collect(),
        }
    }
}

/// Whom a partition cuts a process off from: everybody, all but the clients, the masters, or one other.
fn links(victim: Member, shape: &Topology, rng: &mut Rng) -> Vec<Peer> {
    let mut fellows = shape.members();
    fellows.retain(|member| *member != victim);
    let fellows: Vec<Peer> = fellows.into_iter().map(Peer::Member).collect();
    match rng.below(4) {
        0 => fellows.into_iter().chain([Peer::Clients]).collect(),
        1 => fellows,
        2 if !shape.masters.is_empty() => shape
            .masters()
            .filter(|master| *master != victim)
            .map(Peer::Member)
            .collect(),
        _ => rng.pick(&fellows).into_iter().collect(),
    }
}

fn one_peer(victim: Member, shape: &Topology, rng: &mut Rng) -> Option<Peer> {
    let mut peers: Vec<Peer> = shape.members().into_iter().map(Peer::Member).collect();
    peers.push(Peer::Clients);
    peers.retain(|peer| *peer != Peer::Member(victim));
    rng.pick(&peers)
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let victims: Vec<String> = self.victims.iter().map(ToString::to_string).collect();
        write!(f, "{}", self.kind)?;
        if !victims.is_empty() {
            write!(f, ": {}", victims.join(", "))?;
        }
        if self.ahead_s != 0 {
            write!(f, " by {:+} s", self.ahead_s)?;
        }
        let mut shown = BTreeSet::new();
        for trouble in &self.troubles {
            let (link, how) = match trouble {
                NetFault::Cut(link) => (link, String::new()),
                NetFault::Loss(link, percent) => (link, format!(" {percent} %")),
                NetFault::Late(link, delay) => (link, format!(" {} ms", delay.by.as_millis())),
                NetFault::Narrow(_, rate) => {
                    write!(f, ", {rate} bytes/s")?;
                    continue;
                }
            };
            // Both ways are told as one.
            let back = Link::new(link.to, link.from);
            if shown.contains(&back) {
                continue;
            }
            shown.insert(*link);
            let both = self.troubles.iter().any(|other| match other {
                NetFault::Cut(l) | NetFault::Loss(l, _) | NetFault::Late(l, _) => *l == back,
                NetFault::Narrow(..) => false,
            });
            let arrow = if both { "<->" } else { "->" };
            write!(f, ", {} {arrow} {}{how}", link.from, link.to)?;
        }
        Ok(())
    }
}
