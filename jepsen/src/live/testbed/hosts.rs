//! One network namespace for each member, with the harness as the router between them.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: enables IP forwarding in the kernel"
)]

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};

use super::member::{Addresses, CLIENTS, Member, Peer};
use super::net_faults::{NetFault, NetFaultId, NetFaults};
use super::relay::{self, Relay};
use super::tool::run;
use super::{Delay, Link, TestbedError};

/// Kernel settings for the router. Source address checks are off, because delayed packets re-enter
/// through the relay's interface with their original senders.
const SYSCTLS: [(&str, &str); 4] = [
    ("ip_forward", "1"),
    ("conf/all/rp_filter", "0"),
    ("conf/default/rp_filter", "0"),
    ("conf/all/accept_local", "1"),
];
/// Burst size of a rate-limited host: the largest frame that the kernel passes on unsegmented.
const BURST_BYTES: u32 = 64 << 10;
/// Time that a rate-limited host's packets may queue before they are dropped, in milliseconds.
const QUEUE_MS: u32 = 400;

/// The hosts and the active network faults between them.
#[derive(Debug)]
pub(super) struct Hosts {
    addresses: BTreeMap<Member, Ipv4Addr>,
    faults: NetFaults,
    /// The rate limits currently configured, in bytes per second.
    rates: BTreeMap<Member, u32>,
    /// The task that delays packets; `None` until the first delay fault.
    relay: Option<Relay>,
}

/// Returns the name of the member's namespace, which also names the router's end of its veth pair.
fn name(member: Member) -> String {
    match member {
        Member::Master(id) => format!("master{id}"),
        Member::Node(id) => format!("node{id}"),
    }
}

/// Returns the command prefix that runs a process on the member's host. `nsenter` execs the
/// command, so the pid is the command's own.
pub(super) fn prefix(member: Member) -> [String; 3] {
    let namespace = format!("--net=/run/netns/{}", name(member));
    ["nsenter".into(), namespace, "--".into()]
}

impl Hosts {
    /// Creates the hosts inside the harness's namespaces.
    pub(super) async fn create(of: &BTreeMap<Member, Addresses>) -> Result<Self, TestbedError> {
        for (key, value) in SYSCTLS {
            let path = format!("/proc/sys/net/ipv4/{key}");
            std::fs::write(&path, value)
                .map_err(TestbedError::system(format!("writing {path}")))?;
        }
        let ip = |addresses: &Addresses| match addresses.grpc.ip() {
            IpAddr::V4(ip) => ip,
            IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
        };
        let addresses: BTreeMap<_, _> = of.iter().map(|(m, a)| (*m, ip(a))).collect();
        let mut router = format!("link set lo up\naddr add {CLIENTS}/32 dev lo\n");
        for (member, address) in &addresses {
            let name = name(*member);
            // Writing to a `String` cannot fail.
            let _ = write!(
                router,
                "netns add {name}\n\
                 link add {name} type veth peer name eth0 netns {name}\n\
                 link set {name} up\n\
                 route add {address} dev {name} src {CLIENTS}\n"
            );
        }
        run(&["ip", "-batch", "-"], &router).await?;
        for (member, address) in &addresses {
            let host = format!(
                "link set lo up\n\
                 addr add {address}/32 dev eth0\n\
                 link set eth0 up\n\
                 route add {CLIENTS} dev eth0\n\
                 route add default via {CLIENTS} dev eth0\n"
            );
            run(&["ip", "-n", &name(*member), "-batch", "-"], &host).await?;
        }
        let hosts = Self {
            addresses,
            faults: NetFaults::default(),
            rates: BTreeMap::new(),
            relay: None,
        };
        hosts.write_table().await?;
        Ok(hosts)
    }

    fn address(&self, peer: Peer) -> Ipv4Addr {
        match peer {
            Peer::Clients => CLIENTS,
            // An unknown host gets an address that no packet has.
            Peer::Member(member) => {
                let address = self.addresses.get(&member);
                address.copied().unwrap_or(Ipv4Addr::UNSPECIFIED)
            }
        }
    }

    pub(super) async fn begin(
        &mut self,
        faults: Vec<NetFault>,
    ) -> Result<NetFaultId, TestbedError> {
        let id = self.faults.begin(faults);
        let applied = self.apply().await;
        if applied.is_err() {
            self.faults.end(id);
        }
        applied.map(|()| id)
    }

    pub(super) async fn end(&mut self, id: NetFaultId) -> Result<(), TestbedError> {
        self.faults.end(id);
        self.apply().await
    }

    pub(super) async fn end_all(&mut self) -> Result<(), TestbedError> {
        self.faults.end_all();
        self.apply().await
    }

    pub(super) fn fault_count(&self) -> usize {
        self.faults.count()
    }

    async fn apply(&mut self) -> Result<(), TestbedError> {
        let delays = self.faults.delays();
        if !delays.is_empty() && self.relay.is_none() {
            self.relay = Some(Relay::start().await?);
        }
        if let Some(relay) = &self.relay {
            let ends = |(link, delay): (Link, Delay)| {
                let ends = (self.address(link.from), self.address(link.to));
                (ends, delay)
            };
            relay.set(delays.into_iter().map(ends).collect());
        }
        self.write_table().await?;
        self.write_rates().await
    }

    async fn write_table(&self) -> Result<(), TestbedError> {
        let table = self.faults.table(|peer| self.address(peer));
        run(&["nft", "-f", "-"], &table).await
    }

    /// Applies the rate limits. A limited host gets a token bucket at each end of its veth pair,
    /// which queues like a slow link.
    async fn write_rates(&mut self) -> Result<(), TestbedError> {
        let rates = self.faults.rates();
        let mut members: Vec<Member> = self.rates.keys().chain(rates.keys()).copied().collect();
        members.sort_unstable();
        members.dedup();
        for member in members {
            let (old, new) = (self.rates.get(&member), rates.get(&member));
            if old == new {
                continue;
            }
            let name = name(member);
            let change = |device: &str| match new {
                // In `tc`, `bps` means bytes per second.
                Some(rate) => format!(
                    "qdisc replace dev {device} root tbf rate {rate}bps burst {BURST_BYTES} latency {QUEUE_MS}ms\n"
                ),
                None => format!("qdisc del dev {device} root\n"),
            };
            run(&["tc", "-batch", "-"], &change(&name)).await?;
            run(&["tc", "-n", &name, "-batch", "-"], &change("eth0")).await?;
            match new {
                Some(rate) => self.rates.insert(member, *rate),
                None => self.rates.remove(&member),
            };
        }
        Ok(())
    }
}

/// Routes marked packets to the relay, ahead of the lookup of local addresses.
pub(super) async fn route_to_relay() -> Result<(), TestbedError> {
    let (mark, interface) = (relay::MARK, relay::INTERFACE);
    // The table number and rule priorities are arbitrary: this namespace has no others.
    let routes = format!(
        "route add default dev {interface} table 77\n\
         rule add pref 10 fwmark {mark} lookup 77\n\
         rule add pref 20 lookup local\n\
         rule del pref 0\n"
    );
    run(&["ip", "-batch", "-"], &routes).await
}
