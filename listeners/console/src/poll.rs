//! One round of status requests: to this process and its masters, then to every process that they
//! name. Its concurrency, duration and memory are bounded.
//!
//! The SDK's `ClusterMonitor` is not used for the requests, because a daemon dials through
//! `catena_transport`: with its own certificate and TLS mode, and without blocking on DNS.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use catena_client::admin::ProcessStatus;
use catena_proto::access::Identity;
use catena_proto::ids::NodeId;
use catena_proto::limits::{CONFIG_BYTES_MAX, MASTERS_MAX};
use catena_proto::wire::{self, admin_client::AdminClient};
use catena_security::Peer;
use catena_transport::Keepalive;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tonic::Status;
use tonic::transport::Channel;

use crate::ConsoleConfig;
use crate::schedule::{Backoff, Sampling};

/// The time limit of one call, including its connection. A hung process delays a round this long.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit of a round, which matters when many processes hang.
const ROUND_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum concurrent requests. Each holds a socket and a copy of the config.
pub(crate) const IN_FLIGHT_MAX: usize = 32;
/// Maximum connections that stay open between rounds, which saves their TLS handshakes.
const CONNECTIONS_KEPT_MAX: usize = 64;
/// The keepalive of the console's connections. Pings can be rare, because a failed call closes its
/// connection.
pub(crate) const KEEPALIVE: Keepalive = Keepalive {
    connect_timeout: CALL_TIMEOUT,
    interval: Duration::from_secs(30),
    timeout: Duration::from_secs(10),
};

pub(crate) type Admin = AdminClient<Channel>;
/// The status of each address, or the reason why there is none.
pub(crate) type Responses = BTreeMap<String, Result<ProcessStatus, String>>;

/// The connections and backoffs that outlast a round, by address.
pub(crate) struct Poller {
    config: ConsoleConfig,
    connections: BTreeMap<String, Admin>,
    /// The backoff of each master. Nodes have none: a node that is back in its chains must not be
    /// drawn as down.
    backoffs: BTreeMap<String, Backoff>,
}

impl Poller {
    pub(crate) const fn new(config: ConsoleConfig) -> Self {
        Self {
            config,
            connections: BTreeMap::new(),
            backoffs: BTreeMap::new(),
        }
    }

    /// Requests the status of every process that can be discovered.
    pub(crate) async fn poll(&mut self) -> Responses {
        self.complete(Round::default()).await
    }

    /// Requests the status of this process and, if `sampling` allows it for the cluster's size, of
    /// every node. Calls no other master, and leaves no connection open.
    pub(crate) async fn sample(mut self, sampling: Sampling) -> Responses {
        self.complete(Round::of_sample(sampling)).await
    }

    async fn complete(&mut self, mut round: Round) -> Responses {
        let me = match self.config.me {
            Identity::Master(_) => Peer::AnyMaster,
            Identity::Node(node) => Peer::Node(node),
            _ => Peer::AnyNode,
        };
        round.add(&self.config.addr, me);
        for addr in &self.config.masters {
            round.add_master(addr);
        }
        // After a timeout, the remaining addresses keep the reason that `Round::add` gave them.
        let _ = tokio::time::timeout(ROUND_TIMEOUT, self.run(&mut round)).await;
        let responses = round.responses;
        self.backoffs.retain(|addr, _| responses.contains_key(addr));
        self.connections
            .retain(|addr, _| responses.get(addr).is_some_and(Result::is_ok));
        responses
    }

    async fn run(&mut self, round: &mut Round) {
        let cluster = Bytes::copy_from_slice(&self.config.cluster.to_bytes());
        let mut in_flight = FuturesUnordered::new();
        loop {
            while in_flight.len() < IN_FLIGHT_MAX
                && let Some((addr, peer)) = round.queued.pop_front()
            {
                let skipped = self.backoffs.get_mut(&addr).and_then(Backoff::skip);
                match skipped.map_or_else(|| self.admin(&addr, peer), Err) {
                    Ok(admin) => {
                        let pending = status(admin, peer, cluster.clone());
                        in_flight.push(async move { (addr, peer, pending.await) });
                    }
                    Err(why) => round.record(addr, Err(why)),
                }
            }
            let Some((addr, peer, response)) = in_flight.next().await else {
                return;
            };
            if peer == Peer::AnyMaster {
                let backoff = self.backoffs.entry(addr.clone()).or_default();
                backoff.record(response.as_ref().err());
            }
            round.record(addr, response);
        }
    }

    /// Returns a client for the process at `addr`, which connects when it is used.
    pub(crate) fn admin(&mut self, addr: &str, peer: Peer) -> Result<Admin, String> {
        if let Some(admin) = self.connections.get(addr) {
            return Ok(admin.clone());
        }
        let endpoint = catena_transport::endpoint(addr, KEEPALIVE);
        let endpoint = endpoint.map_err(|why| catena_transport::root_cause(&why))?;
        let channel = catena_transport::lazy_channel(&endpoint, &self.config.security, peer);
        let admin = AdminClient::new(channel).max_decoding_message_size(CONFIG_BYTES_MAX);
        if peer == Peer::AnyMaster || self.connections.len() < CONNECTIONS_KEPT_MAX {
            self.connections.insert(addr.to_owned(), admin.clone());
        }
        Ok(admin)
    }
}

/// Runs a call with its time limit, and describes a failure.
pub(crate) async fn call<T>(pending: impl Future<Output = Result<T, Status>>) -> Result<T, String> {
    let result = tokio::time::timeout(CALL_TIMEOUT, pending).await;
    let result = result.map_err(|_| format!("no response within {CALL_TIMEOUT:?}"))?;
    result.map_err(|status| match std::error::Error::source(&status) {
        Some(source) => catena_transport::root_cause(source),
        None => status.message().to_owned(),
    })
}

pub(crate) async fn status(
    mut admin: Admin,
    peer: Peer,
    cluster_id: Bytes,
) -> Result<ProcessStatus, String> {
    Ok(if peer == Peer::AnyMaster {
        let request = wire::MasterStatusRequest {
            cluster_id,
            levels_only: false,
        };
        let response = call(admin.master_status(request)).await?;
        ProcessStatus::Master(Box::new(response.into_inner()))
    } else {
        let response = call(admin.node_status(wire::NodeStatusRequest { cluster_id })).await?;
        ProcessStatus::Node(Box::new(response.into_inner()))
    })
}

/// The progress of one round.
#[derive(Default)]
pub(crate) struct Round {
    pub(crate) responses: Responses,
    pub(crate) queued: VecDeque<(String, Peer)>,
    /// The generation and version of the newest config so far, and the address that sent it.
    newest: Option<((u64, u64), String)>,
    /// The sampling rule, if the round is only a sample for the plots.
    sampling: Option<Sampling>,
}

impl Round {
    pub(crate) fn of_sample(sampling: Sampling) -> Self {
        Self {
            sampling: Some(sampling),
            ..Self::default()
        }
    }

    /// Queues a master, except in a sample: a console that nobody watches must not load masters.
    fn add_master(&mut self, addr: &str) {
        if self.sampling.is_none() {
            self.add(addr, Peer::AnyMaster);
        }
    }

    /// Queues an address, unless it is known. Masters go first, so that hung nodes cannot hide them.
    fn add(&mut self, addr: &str, peer: Peer) {
        if addr.is_empty() || self.responses.contains_key(addr) {
            return;
        }
        let timed_out = format!("no response within the console's limit of {ROUND_TIMEOUT:?}");
        self.responses.insert(addr.to_owned(), Err(timed_out));
        match peer {
            Peer::AnyMaster => self.queued.push_front((addr.to_owned(), peer)),
            _ => self.queued.push_back((addr.to_owned(), peer)),
        }
    }

    pub(crate) fn record(&mut self, addr: String, mut response: Result<ProcessStatus, String>) {
        if let Ok(status) = &mut response {
            let (config, members) = match &*status {
                ProcessStatus::Node(node) => (node.config.as_ref(), &[][..]),
                ProcessStatus::Master(master) => (master.config.as_ref(), &master.masters[..]),
            };
            // One more than the maximum is listed while a master is being replaced.
            for master in members.iter().take(MASTERS_MAX + 1) {
                self.add_master(&master.addr);
            }
            if !config.is_some_and(|config| self.adopt(&addr, config)) {
                trim(status);
            }
        }
        self.responses.insert(addr, response);
    }

    /// Returns true if `config` is the newest so far, and then queues its processes.
    fn adopt(&mut self, addr: &str, config: &wire::ClusterConfig) -> bool {
        let position = config.position.unwrap_or_default();
        let position = (position.generation, position.version);
        if self
            .newest
            .as_ref()
            .is_some_and(|newest| newest.0 >= position)
        {
            return false;
        }
        if let Some((_, older)) = self.newest.replace((position, addr.to_owned()))
            && let Some(Ok(status)) = self.responses.get_mut(&older)
        {
            trim(status);
        }
        for master in config.masters.iter().take(MASTERS_MAX + 1) {
            self.add_master(&master.addr);
        }
        if self
            .sampling
            .is_none_or(|sampling| sampling.interval(config).is_some())
        {
            let mut peers = BTreeMap::new();
            for node in &config.nodes {
                // A replaced node may have left its address to another.
                let peer = peers
                    .entry(&node.addr)
                    .and_modify(|peer| *peer = Peer::AnyNode);
                peer.or_insert(Peer::Node(NodeId::new(node.node_id)));
            }
            for node in &config.nodes {
                self.add(&node.addr, peers[&node.addr]);
            }
        }
        true
    }
}

/// Reduces the config in a status to its version and the node's own chains, which is all that the
/// summary needs of it. Otherwise a round would hold one whole config per process.
fn trim(status: &mut ProcessStatus) {
    let (config, node) = match status {
        ProcessStatus::Node(node) => (&mut node.config, Some(node.node_id)),
        ProcessStatus::Master(master) => (&mut master.config, None),
    };
    let Some(config) = config else { return };
    (config.nodes, config.learners) = (Vec::new(), Vec::new());
    config.chains.retain(|chain| {
        chain
            .members
            .iter()
            .any(|member| Some(member.node_id) == node)
    });
    match status {
        ProcessStatus::Node(node) => detach(&mut **node),
        ProcessStatus::Master(master) => detach(&mut **master),
    }
}

/// Copies a message. Its decoded bytes share the buffer of the whole response, and keep it alive.
fn detach<M: prost::Message + Default>(message: &mut M) {
    if let Ok(copy) = M::decode(Bytes::from(message.encode_to_vec())) {
        *message = copy;
    }
}
