//! The search for a new leader while the subscribed master is silent.
//!
//! A silent master may only be slow, and a new subscription would add to its work. So the node keeps
//! its subscription, and asks the other masters meanwhile. They refuse cheaply unless they lead.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::report::LinkReport;
use catena_proto::wire::{self, control_client::ControlClient};
use catena_security::Peer;
use catena_transport::connect_failure;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Code;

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

/// The addresses of the masters that did not accept the last connection.
type Unreachable = Mutex<BTreeSet<String>>;

/// Resolves to the address of another master that leads, while the one at `current` is silent.
pub(super) async fn run(ctx: &ControlContext, current: &str) -> String {
    let unreachable = Unreachable::default();
    loop {
        wait_until(|| is_overdue(ctx, current)).await;
        tokio::select! {
            biased;
            () = wait_until(|| !is_overdue(ctx, current)) => {}
            leader = find_leader(ctx, Some(current), &unreachable) => return leader,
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

fn is_overdue(ctx: &ControlContext, current: &str) -> bool {
    let now = clock::now();
    let silence = now.since(*ctx.master_heard.lock());
    if !(URGENT_AFTER..OVERDUE_AFTER).contains(&silence) {
        return silence >= OVERDUE_AFTER;
    }
    // Under another name, a leader that is not late would be found as its own successor.
    let config = ctx.topology.config();
    config.masters.iter().any(|info| info.addr == current) && is_urgent(ctx)
}

/// Returns true if a peer has just failed, or its disk or this node's has just stalled. An overloaded
/// node is in a hurry too, because its peers may report it to the next leader as lost.
fn is_urgent(ctx: &ControlContext) -> bool {
    let now = clock::now();
    let link_silence = Duration::from_millis(ctx.topology.config().settings.link_silence_ms);
    let is_stall = |span: Duration| (STALL_MIN..URGENT_FOR).contains(&span);
    let has_failed = |link: &LinkReport| {
        let is_broken = !link.alive && link.silent.is_some_and(|span| span < URGENT_FOR);
        is_broken || link.pace.log.is_some_and(is_stall)
    };
    is_stall(ctx.disk.health(now).disk_stall)
        || ctx.peers.is_overloaded(now)
        || ctx.peers.report(now, link_silence).iter().any(has_failed)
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
        if client.is_none() {
            let connected = grpc::connect(addr, &ctx.access.security, Peer::AnyMaster).await;
            client = connected.ok().map(ControlClient::new);
        }
        let mut is_reachable = false;
        if let Some(client) = &mut client {
            // Only the leader of any release reads the stream, and finds it empty.
            let refusal = client.subscribe(futures::stream::empty::<wire::NodeFrame>());
            let refusal = refusal.await.err();
            is_reachable = refusal.as_ref().and_then(connect_failure).is_none();
            if refusal.is_some_and(|status| status.code() == Code::InvalidArgument) {
                return addr;
            }
        }
        if is_reachable {
            unreachable.lock().remove(addr);
        } else {
            unreachable.lock().insert(addr.to_owned());
        }
        sleep(CHECK_EVERY).await;
    }
}
