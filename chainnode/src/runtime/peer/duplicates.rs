//! Detection of another process with this node's identity; one of the two then exits (rule C6).
//!
//! A process exits only on a response from a live duplicate or from the masters. Silence proves
//! nothing, and neither does a peer's refusal: the holder that it names may be dead. If this node
//! dials TLS, a duplicate must also show a certificate of this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use catena_daemon::essential;
use catena_proto::access::Identity;
use catena_proto::config::ClusterConfig;
use catena_proto::ids::NodeId;
use catena_proto::{limits, wire};
use catena_security::{Caller, Peer, Security};
use catena_transport::root_cause;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use super::PeerContext;
use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::state::lifecycle::{Fatal, Lifecycle};

/// Timeout of each query for a duplicate when the node restarts at its usual address. It is short,
/// so that a dead host barely delays the start.
const RESTART_QUERY_TIMEOUT: Duration = Duration::from_millis(150);
/// Timeout of a connection attempt and of every other query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a process that accepts connections at another address of this node but does not
/// respond. It is most likely the original, paused or still replaying its log.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Mean interval between two queries to one address.
const QUERY_EVERY: Duration = Duration::from_millis(200);
/// Time for which a moved node without peers or masters watches its former address.
const WATCH_FOR: Duration = Duration::from_secs(600);
/// Number of other nodes that are queried for this node's address at startup.
const NODES_QUERIED_MAX: usize = 4;

/// Metadata key of a `NodeStatus` response. It marks a process that is about to exit, so its
/// duplicate must keep running.
const YIELDING: &str = "catena-yielding";
/// Metadata key of a `NodeStatus` request. Its value is the address of a duplicate that has run for
/// longer than the receiver.
const DUPLICATE_AT: &str = "catena-duplicate-at";
/// The text before the address of the process that holds a node id, in the message that refuses a
/// stream. Refusals on plain TCP have no structured form.
const HELD_AT: &str = "this node id is held by the process at ";

/// A running node's knowledge of duplicates.
#[derive(Debug, Default)]
pub(crate) struct Duplicates {
    /// The address to check next.
    suspect: Mutex<Option<String>>,
    suspected: Notify,
    /// True from just before the last query to a duplicate until this process exits. Of two
    /// processes that query each other, at least one therefore sees the other's flag and keeps
    /// running.
    is_yielding: AtomicBool,
    /// The reason for which this process ends as a duplicate.
    pub(crate) verdict: Mutex<Option<String>>,
}

impl Duplicates {
    fn suspect(&self, addr: &str) {
        *self.suspect.lock() = Some(addr.to_owned());
        self.suspected.notify_one();
    }

    async fn next_suspect(&self) -> String {
        loop {
            if let Some(addr) = self.suspect.lock().take() {
                return addr;
            }
            self.suspected.notified().await;
        }
    }

    /// Returns true if new evidence of a duplicate at `addr` arrives in time. The earlier evidence
    /// may be out of date: while the other process was slow to respond, this one may have taken
    /// over and acknowledged writes.
    async fn is_suspected_again(&self, addr: &str) -> bool {
        self.suspect.lock().take();
        let next = timeout(QUERY_TIMEOUT, self.next_suspect()).await;
        next.is_ok_and(|next| next == addr)
    }

    /// Schedules a duplicate check if a peer ended a stream because another process holds this
    /// node's id.
    pub(crate) fn on_stream_ended(&self, reason: &str) {
        if let Some((_, addr)) = reason.split_once(HELD_AT) {
            self.suspect(addr);
        }
    }
}

/// Returns the message that refuses a stream because the process at `addr` holds the sender's node
/// id.
pub(crate) fn refusal(addr: &str) -> String {
    format!("{HELD_AT}{addr}")
}

/// Reads the metadata of a `NodeStatus` request to the node `me`, and returns that of its response.
pub(crate) fn on_status(
    me: NodeId,
    duplicates: &Duplicates,
    lifecycle: &Lifecycle,
    request: &Request<wire::NodeStatusRequest>,
) -> MetadataMap {
    // The right to read the status is not the right to decide which process exits.
    if let Some(Ok(addr)) = request
        .metadata()
        .get(DUPLICATE_AT)
        .map(MetadataValue::to_str)
        && Caller::of(request).check_is(&Identity::Node(me)).is_ok()
    {
        duplicates.suspect(addr);
    }
    let flags = [&duplicates.is_yielding, &lifecycle.leaving];
    let mut response = MetadataMap::new();
    if flags.iter().any(|flag| flag.load(Ordering::SeqCst)) || lifecycle.is_stopping() {
        response.insert(YIELDING, MetadataValue::from_static("1"));
    }
    response
}

/// Ends this process as a duplicate.
pub(crate) fn exit_as_duplicate(duplicates: &Duplicates, lifecycle: &Lifecycle, reason: String) {
    tracing::error!(reason, "this process is a duplicate and stops");
    *duplicates.verdict.lock() = Some(reason);
    lifecycle.fail(Fatal::Bug);
}

/// Another live process with this node's cluster, node id and disk id.
struct Duplicate {
    uptime: Duration,
    is_yielding: bool,
}

type Client = wire::admin_client::AdminClient<Channel>;

/// Connects to `peer`. Returns `None` if nothing listens at `addr`, and an error if a process does
/// but fails the TLS handshake. The caller limits the time.
async fn connect(security: &Security, addr: &str, peer: Peer) -> Result<Option<Client>, String> {
    // Without keepalive, which would cut the wait for a paused process short.
    let Ok(endpoint) = Endpoint::from_shared(format!("http://{addr}")) else {
        return Ok(None);
    };
    let connecting = catena_transport::connect(&endpoint, security, peer);
    let channel = if security.dials_tls() {
        // A paused process accepts connections but completes no handshake, so the short timeout
        // must cover only the former.
        let Ok(Ok(_)) = timeout(QUERY_TIMEOUT, catena_transport::connect_tcp(addr)).await else {
            return Ok(None);
        };
        Some(connecting.await.map_err(|why| root_cause(&why))?)
    } else {
        let connected = timeout(QUERY_TIMEOUT, connecting).await;
        connected.ok().and_then(Result::ok)
    };
    let client = channel.map(Client::new);
    Ok(client.map(|client| client.max_decoding_message_size(2 * limits::CONFIG_BYTES_MAX)))
}

/// Returns the duplicate that runs at `addr`, if any. If `original` is set, also asks that duplicate
/// to exit in favor of the process at the address `original`.
///
/// # Errors
/// A process runs at `addr`, but one end does not accept the other's certificate or TLS mode. That
/// is no evidence for a duplicate or against one.
async fn query(
    me: NodeIdentity,
    security: &Security,
    addr: &str,
    original: Option<&str>,
) -> Result<Option<Duplicate>, String> {
    let mut request = Request::new(wire::NodeStatusRequest::default());
    if let Some(Ok(original)) = original.map(str::parse) {
        request.metadata_mut().insert(DUPLICATE_AT, original);
    }
    let Some(mut client) = connect(security, addr, Peer::Node(me.node)).await? else {
        return Ok(None);
    };
    let response = match client.node_status(request).await {
        Ok(response) => response,
        Err(why) if why.code() == Code::Unauthenticated => return Err(why.message().to_owned()),
        Err(_) => return Ok(None),
    };
    let status = response.get_ref();
    let is_duplicate = status.cluster_id[..] == me.cluster.to_bytes()
        && status.node_id == me.node.get()
        && status.disk_id[..] == me.disk.to_bytes()
        && status.incarnation != me.incarnation.get();
    Ok(is_duplicate.then(|| Duplicate {
        uptime: Duration::from_millis(status.uptime_ms),
        is_yielding: response.metadata().contains_key(YIELDING),
    }))
}

async fn query_with_timeout(
    ctx: &PeerContext,
    addr: &str,
    original: Option<&str>,
) -> Option<Duplicate> {
    let querying = query(ctx.identity, &ctx.security, addr, original);
    timeout(QUERY_TIMEOUT, querying).await.ok()?.ok()?
}

/// Returns the address of a running duplicate, before this process listens on `advertised`.
pub(crate) async fn find_at_start(
    me: NodeIdentity,
    security: &Security,
    advertised: &str,
    config: &ClusterConfig,
    masters: &[String],
) -> Option<String> {
    let stored = config.nodes.get(&me.node).filter(|n| n.disk == me.disk)?;
    let has_moved = stored.addr != advertised;
    let within = if has_moved {
        QUERY_TIMEOUT
    } else {
        RESTART_QUERY_TIMEOUT
    };
    let elsewhere = async {
        let mut addrs = BTreeSet::from([stored.addr.clone()]);
        // In a longer chain the peers refuse a duplicate. A solo member has to query.
        let mut chains = config.chains.values();
        if has_moved || chains.any(|c| c.members.len() == 1 && c.position(me.node).is_some()) {
            addrs.extend(addresses_known_to_others(me, security, config, masters, within).await);
        }
        addrs.remove(advertised);
        let queries = addrs
            .iter()
            .map(|addr| runs_at(me, security, addr, UNRESPONSIVE_TIMEOUT));
        join_all(queries).await.into_iter().flatten().next()
    };
    // A cloned machine keeps its name, which may still lead to the original.
    let (elsewhere, here) = tokio::join!(elsewhere, runs_at(me, security, advertised, within));
    elsewhere.or(here)
}

/// Returns `addr` if a duplicate runs there. If that process is about to exit, waits for it to do
/// so, for at most `within`.
async fn runs_at(
    me: NodeIdentity,
    security: &Security,
    addr: &str,
    within: Duration,
) -> Option<String> {
    let querying = async {
        loop {
            let found = query(me, security, addr, None).await.unwrap_or_else(|why| {
                tracing::warn!(
                    addr,
                    why,
                    "cannot identify the process at an address of this node; if it is this node, kill it"
                );
                None
            });
            if !found?.is_yielding {
                return Some(addr.to_owned());
            }
            tokio::time::sleep(QUERY_EVERY).await;
        }
    };
    timeout(within, querying).await.unwrap_or_else(|_| {
        if within == UNRESPONSIVE_TIMEOUT {
            tracing::warn!(
                addr,
                "a process at this node's former address does not respond; if it is this node, kill it"
            );
        }
        None
    })
}

/// Returns the addresses that the masters and a few nodes, chain peers first, have for this node.
async fn addresses_known_to_others(
    me: NodeIdentity,
    security: &Security,
    config: &ClusterConfig,
    masters: &[String],
    within: Duration,
) -> Vec<String> {
    let chains = config.chains.values();
    let peers: BTreeSet<_> = chains
        .filter(|chain| chain.position(me.node).is_some())
        .flat_map(|chain| chain.members.iter().map(|member| member.node))
        .collect();
    let mut nodes: Vec<_> = config.nodes.values().collect();
    nodes.retain(|info| info.node != me.node);
    nodes.sort_by_key(|info| !peers.contains(&info.node));
    let nodes = nodes.iter().take(NODES_QUERIED_MAX);
    let nodes = nodes.map(|n| (&n.addr, Some(n.node)));
    let masters = config.masters.iter().map(|m| &m.addr).chain(masters);
    let others: BTreeSet<_> = nodes.chain(masters.map(|addr| (addr, None))).collect();
    let mut queries = Vec::new();
    for (addr, node) in others {
        let peer = node.map_or(Peer::AnyMaster, Peer::Node);
        queries.push(timeout(within, address_known_at(me, security, addr, peer)));
    }
    let responses = join_all(queries).await;
    responses.into_iter().flatten().flatten().collect()
}

async fn address_known_at(
    me: NodeIdentity,
    security: &Security,
    addr: &str,
    peer: Peer,
) -> Option<String> {
    let mut client = connect(security, addr, peer).await.ok()??;
    let config = if peer == Peer::AnyMaster {
        let status = client.master_status(wire::MasterStatusRequest::default());
        status.await.ok()?.into_inner().config
    } else {
        let status = client.node_status(wire::NodeStatusRequest::default());
        status.await.ok()?.into_inner().config
    };
    let mut config = ClusterConfig::try_from(config?).ok()?;
    let info = config.nodes.remove(&me.node)?;
    (config.cluster == me.cluster && info.disk == me.disk).then_some(info.addr)
}

/// Starts the checks of a running node, before its stored address is replaced.
pub(crate) fn spawn(ctx: &Arc<PeerContext>) {
    essential::spawn("duplicate check", check_suspects(Arc::clone(ctx)));
    if let Some(stored) = ctx.topology.config().nodes.get(&ctx.identity.node)
        && stored.addr != ctx.advertised.addr
    {
        let watching = watch_former_address(Arc::clone(ctx), stored.addr.clone());
        essential::spawn("former address", watching);
    }
}

/// Checks each suspected address, and ends this process if a duplicate runs there and stays.
async fn check_suspects(ctx: Arc<PeerContext>) {
    let duplicates = &ctx.duplicates;
    let checking = async {
        loop {
            let addr = duplicates.next_suspect().await;
            if query_with_timeout(&ctx, &addr, None).await.is_some()
                && duplicates.is_suspected_again(&addr).await
            {
                duplicates.is_yielding.store(true, Ordering::SeqCst);
                let other = query_with_timeout(&ctx, &addr, None).await;
                if other.is_some_and(|other| !other.is_yielding) {
                    return addr;
                }
                duplicates.is_yielding.store(false, Ordering::SeqCst);
            }
            // Jitter separates two processes that keep yielding to each other.
            let percent = 50 + clock::now().as_nanos() / 1_000 % 100;
            tokio::time::sleep(QUERY_EVERY * percent as u32 / 100).await;
        }
    };
    tokio::select! {
        addr = checking => exit_as_duplicate(duplicates, &ctx.lifecycle, format!("the other process runs at {addr}")),
        () = ctx.lifecycle.closed() => {}
    }
}

/// Watches the address that this node has moved from, while it has no peer or master that could
/// detect a duplicate. The process that started later yields.
async fn watch_former_address(ctx: Arc<PeerContext>, addr: String) {
    let watching = async {
        loop {
            tokio::time::sleep(QUERY_EVERY).await;
            if !ctx.peers.is_empty() || ctx.signals.master_connected.load(Ordering::Relaxed) {
                continue;
            }
            match query_with_timeout(&ctx, &addr, None).await {
                Some(other) if other.uptime < clock::now().since(ctx.lifecycle.started) => {
                    query_with_timeout(&ctx, &addr, Some(&ctx.advertised.addr)).await;
                }
                Some(_) => ctx.duplicates.suspect(&addr),
                None => {}
            }
        }
    };
    tokio::select! {
        () = watching => {}
        () = ctx.lifecycle.sleep(WATCH_FOR) => {}
    }
}
