//! The search for a new leader while the subscribed master is silent.
//!
//! A silent master may only be slow, and a new subscription would add to its work. So the node keeps
//! its subscription, and asks the other masters meanwhile. They refuse cheaply unless they lead, or
//! can relay to a leader that the node cannot reach.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::report::{ForwardedLinks, LinkReport};
use catena_proto::wire::{self, control_client::ControlClient};
use catena_security::Peer;
use catena_transport::connect_failure;
use futures::StreamExt;
use futures::stream::{Empty, FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::masters::jitter;
use super::subscription::ControlContext;
use crate::runtime::base::{clock, grpc};

/// The silence after which a heartbeat is overdue. A leader sends one at least every 1.4 s.
const OVERDUE_AFTER: Duration = Duration::from_millis(1_500);
/// The silence after which a node searches that has just lost a peer. The master may have been on
/// that host, and its successor is elected soon after this time.
const URGENT_AFTER: Duration = Duration::from_millis(500);
/// The time for which the loss of a peer makes the search urgent.
const URGENT_FOR: Duration = Duration::from_secs(3);
/// The shortest stall of a disk that makes the search urgent.
const STALL_MIN: Duration = Duration::from_secs(1);
/// The interval between checks, and the shortest between calls to one master.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The longest additional pause between calls, per node of the cluster. A master then gets at most
/// a thousand calls a second.
const PAUSE_PER_NODE: Duration = Duration::from_millis(2);
/// The most nodes of a cluster in which every search is urgent. Its masters share hosts with nodes,
/// and a node that stops with the leader needs its peers' reports at the next one.
const SMALL_CLUSTER_MAX: usize = 32;

/// The interval at which a node with a relayed subscription tries the leader itself.
const DIRECT_RETRY: Duration = Duration::from_secs(5);

/// The addresses of the masters that did not accept the last connection.
type Unreachable = Mutex<BTreeSet<String>>;

/// Resolves to the address of a better master than the one at `current`: another one that takes the
/// subscription while it is silent, or the leader itself while it relays.
pub(super) async fn run(ctx: &ControlContext, current: &str) -> String {
    tokio::select! {
        other = replace_silent(ctx, current) => other,
        leader = leave_relay(ctx, current) => leader,
    }
}

async fn replace_silent(ctx: &ControlContext, current: &str) -> String {
    let unreachable = Unreachable::default();
    let is_back = || {
        // Many nodes that moved to relays would add to the work of a leader that is only slow.
        let may_relay = || ctx.topology.config().nodes.len() <= SMALL_CLUSTER_MAX || is_urgent(ctx);
        if silence(ctx) >= OVERDUE_AFTER && may_relay() {
            ctx.reach.record(current, false);
        }
        !is_overdue(ctx, current)
    };
    loop {
        wait_until(|| is_overdue(ctx, current)).await;
        tokio::select! {
            biased;
            () = wait_until(is_back) => {}
            leader = find_leader(ctx, Some(current), &unreachable) => return leader,
        }
    }
}

async fn leave_relay(ctx: &ControlContext, current: &str) -> String {
    loop {
        sleep(jitter(DIRECT_RETRY / 2, DIRECT_RETRY)).await;
        if !ctx.reach.is_relayed() {
            continue;
        }
        let config = ctx.topology.config();
        for addr in config.masters.iter().map(|info| &info.addr) {
            let request = Request::new(futures::stream::empty());
            let mut client = None;
            let asking = ask(ctx, addr, &mut client, request);
            if addr != current && timeout(DIRECT_RETRY, asking).await == Ok(Response::Accepts) {
                return addr.clone();
            }
        }
    }
}

/// Returns the next leader after a subscription has ended, if a chain needs one urgently and it is
/// elected soon. The usual backoff would delay the repair.
pub(super) async fn after_loss(ctx: &ControlContext) -> Option<String> {
    let config = ctx.topology.config();
    if !is_urgent(ctx) {
        if config.nodes.len() > SMALL_CLUSTER_MAX {
            return None;
        }
        sleep(CHECK_EVERY).await;
    }
    let unreachable = Unreachable::default();
    let lacks_majority = || unreachable.lock().len() * 2 >= config.masters.len();
    tokio::select! {
        leader = timeout(URGENT_FOR, find_leader(ctx, None, &unreachable)) => leader.ok(),
        () = wait_until(lacks_majority) => None,
    }
}

async fn find_leader(
    ctx: &ControlContext,
    except: Option<&str>,
    unreachable: &Unreachable,
) -> String {
    let config = ctx.topology.config();
    let pause_max = PAUSE_PER_NODE * u32::try_from(config.nodes.len()).unwrap_or(u32::MAX);
    let addrs = config.masters.iter().map(|info| info.addr.as_str());
    let mut searches: FuturesUnordered<_> = addrs
        .filter(|addr| Some(*addr) != except)
        .map(|addr| wait_until_leading(ctx, addr, pause_max, unreachable))
        .collect();
    match searches.next().await {
        Some(leader) => leader.to_owned(),
        None => std::future::pending().await,
    }
}

async fn wait_until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(clock::until_next(CHECK_EVERY)).await;
    }
}

/// Returns the time since the master's last frame.
fn silence(ctx: &ControlContext) -> Duration {
    clock::now().since(*ctx.last_master_contact.lock())
}

fn is_overdue(ctx: &ControlContext, current: &str) -> bool {
    let silence = silence(ctx);
    if !(URGENT_AFTER..OVERDUE_AFTER).contains(&silence) {
        return silence >= OVERDUE_AFTER;
    }
    // Under another name, a leader that is not late would be found as its own successor.
    let config = ctx.topology.config();
    config.masters.iter().any(|info| info.addr == current) && is_urgent(ctx)
}

/// Returns true if a peer has just failed or has lost this node, or if its disk or this node's has just
/// stalled. An overloaded node is in a hurry too, because its peers may report it to the next leader
/// as lost.
fn is_urgent(ctx: &ControlContext) -> bool {
    let now = clock::now();
    let link_silence = Duration::from_millis(ctx.topology.config().settings.link_silence_ms);
    let is_stall = |span: Duration| (STALL_MIN..URGENT_FOR).contains(&span);
    let has_failed = |link: &LinkReport| {
        let is_broken = !link.alive && link.silent.is_some_and(|span| span < URGENT_FOR);
        is_broken || link.pace.log.is_some_and(is_stall)
    };
    let links = ctx.peers.report(now, link_silence);
    let has_lost_me = |peer: &ForwardedLinks| peer.lost.contains(&ctx.identity.node);
    is_stall(ctx.disk.health(now).disk_stall)
        || ctx.peers.is_overloaded(now)
        || links.iter().any(has_failed)
        || ctx.peers.forwarded(&links).iter().any(has_lost_me)
}

async fn wait_until_leading<'a>(
    ctx: &ControlContext,
    addr: &'a str,
    pause_max: Duration,
    unreachable: &Unreachable,
) -> &'a str {
    let mut client = None;
    loop {
        sleep(jitter(Duration::ZERO, pause_max)).await;
        let request = ctx.reach.request(futures::stream::empty());
        match ask(ctx, addr, &mut client, request).await {
            Response::Accepts => return addr,
            Response::Refuses => drop(unreachable.lock().remove(addr)),
            Response::None => drop(unreachable.lock().insert(addr.to_owned())),
        }
        sleep(CHECK_EVERY).await;
    }
}

/// A master's reaction to an empty subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    Accepts,
    Refuses,
    None,
}

/// Asks the master at `addr` whether it would take a subscription. Keeps the connection in `client`.
async fn ask(
    ctx: &ControlContext,
    addr: &str,
    client: &mut Option<ControlClient<Channel>>,
    request: Request<Empty<wire::NodeFrame>>,
) -> Response {
    if client.is_none() {
        let connected = grpc::connect(addr, &ctx.access.security, Peer::AnyMaster).await;
        *client = connected.ok().map(ControlClient::new);
    }
    let response = match client {
        // Only a master that takes the subscription reads the stream, and finds it empty.
        Some(client) => match client.subscribe(request).await {
            Err(status) if connect_failure(&status).is_some() => Response::None,
            Err(status) if status.code() == Code::InvalidArgument => Response::Accepts,
            _ => Response::Refuses,
        },
        None => Response::None,
    };
    ctx.reach.record(addr, response != Response::None);
    response
}
