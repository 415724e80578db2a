//! One network namespace for each member, with the harness as the router between them.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: switches the kernel's forwarding on"
)]

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr};

use super::member::{Addresses, CLIENTS, Member, Peer};
use super::net_faults::{NetFault, NetFaultId, NetFaults};
use super::relay::{self, Relay};
use super::tool::run;
use super::{Delay, Link, TestbedError};

/// What the router needs of its kernel. Nothing here checks where a packet claims to come from: late packets
/// enter a second time, through the relay's interface, with their old senders.
const SYSCTLS: [(&str, &str); 4] = [
    ("ip_forward", "1"),
    ("conf/all/rp_filter", "0"),
    ("conf/default/rp_filter", "0"),
    ("conf/all/accept_local", "1"),
];
/// Bytes that a narrow host may send at once: a frame of the largest size that the kernel hands over whole.
const BURST_BYTES: u32 = 64 << 10;
/// How long a narrow host's packets queue before they are dropped, in milliseconds.
const QUEUE_MS: u32 = 400;

/// The hosts, and what is wrong between them.
#[derive(Debug)]
pub(super) struct Hosts {
    addresses: BTreeMap<Member, Ipv4Addr>,
    troubles: NetFaults,
    /// Rates that are in force.
    rates: BTreeMap<Member, u32>,
    /// Made when the first packet shall be late.
    relay: Option<Relay>,
}

/// The host's name as a namespace, and the name of the router's end of its cable.
fn name(member: Member) -> String {
    match member {
        Member::Master(id) => format!("master{id}"),
        Member::Node(id) => format!("node{id}"),
    }
}

/// What makes a command run on the member's host. It replaces itself by the command, so the pid is the command's own.
pub(super) fn prefix(member: Member) -> [String; 3] {
    let namespace = format!("--net=/run/netns/{}", name(member));
    ["nsenter".into(), namespace, "--".into()]
}

impl Hosts {
    /// Makes them, in the namespaces that the harness is in.
    pub(super) async fn make(of: &BTreeMap<Member, Addresses>) -> Result<Self, TestbedError> {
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
            troubles: NetFaults::default(),
            rates: BTreeMap::new(),
            relay: None,
        };
        hosts.write_table().await?;
        Ok(hosts)
    }

    fn address(&self, peer: Peer) -> Ipv4Addr {
        match peer {
            Peer::Clients => CLIENTS,
            // A host that is not there has no packets either.
            Peer::Member(member) => {
                let address = self.addresses.get(&member);
                address.copied().unwrap_or(Ipv4Addr::UNSPECIFIED)
            }
        }
    }

    pub(super) async fn begin(
        &mut self,
        troubles: Vec<NetFault>,
    ) -> Result<NetFaultId, TestbedError> {
        let id = self.troubles.begin(troubles);
        let put = self.put_in_force().await;
        if put.is_err() {
            self.troubles.end(id);
        }
        put.map(|()| id)
    }

    pub(super) async fn end(&mut self, id: NetFaultId) -> Result<(), TestbedError> {
        self.troubles.end(id);
        self.put_in_force().await
    }

    pub(super) async fn end_all(&mut self) -> Result<(), TestbedError> {
        self.troubles.end_all();
        self.put_in_force().await
    }

    async fn put_in_force(&mut self) -> Result<(), TestbedError> {
        let delays = self.troubles.delays();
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
        let table = self.troubles.table(|peer| self.address(peer));
        run(&["nft", "-f", "-"], &table).await
    }

    /// A narrow host has a bottleneck at each end of its cable, which queues as a slow line does.
    async fn write_rates(&mut self) -> Result<(), TestbedError> {
        let rates = self.troubles.rates();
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
                // `tc` calls bytes a second `bps`.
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

/// Sends marked packets to the relay, before it is asked whether they are for this very machine.
pub(super) async fn route_to_relay() -> Result<(), TestbedError> {
    let (mark, interface) = (relay::MARK, relay::INTERFACE);
    // A table and three places in the order of rules, chosen by us: there are no others in this namespace.
    let routes = format!(
        "route add default dev {interface} table 77\n\
         rule add pref 10 fwmark {mark} lookup 77\n\
         rule add pref 20 lookup local\n\
         rule del pref 0\n"
    );
    run(&["ip", "-batch", "-"], &routes).await
}
