//! The choice of the nodes with which this one exchanges the access table.
//!
//! Each node keeps a few idle streams open, so that a new table reaches it at once even if it is cut
//! off from the masters. A stream carries tables in both directions. One goes to a chain peer, which
//! a serving node can reach, and the others to random nodes, which keeps all paths short.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use catena_proto::config::NodeInfo;
use catena_proto::ids::NodeId;
use catena_security::Peer;
use catena_security::exchange::Side;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::PeerContext;
use crate::runtime::access::{AccessStore, sync};
use crate::runtime::base::reasons::LoggedReasons;
use crate::runtime::base::{clock, grpc};

/// Maximum streams that a node opens. On average it accepts as many.
const STREAMS_MAX: usize = 3;
/// Interval at which ended streams are replaced.
const REFILL_EVERY: Duration = Duration::from_millis(500);
/// Interval at which a node without a master replaces its oldest stream, because all of its
/// partners may be cut off too.
const ROTATE_EVERY: Duration = Duration::from_secs(10);
/// Interval at which the oldest stream is replaced on a node without a table, which refuses all
/// users.
const ROTATE_WITHOUT_TABLE_EVERY: Duration = Duration::from_secs(1);

/// The open streams, oldest first. Each resolves with the reason for its end.
type Streams = Vec<(NodeId, BoxFuture<'static, Result<(), String>>)>;

/// Keeps the streams open until the node stops.
pub(crate) async fn run(ctx: Arc<PeerContext>, store: Arc<AccessStore>) {
    let (mut streams, mut logged) = (Streams::new(), LoggedReasons::default());
    let mut rotated = clock::now();
    while !ctx.lifecycle.is_stopping() {
        while streams.len() < STREAMS_MAX
            && let Some(partner) = choose(&ctx, &streams)
        {
            streams.push((
                partner.node,
                exchange_with(partner, Arc::clone(&store)).boxed(),
            ));
        }
        tokio::select! {
            () = poll_fn(|context| poll_streams(&mut streams, &mut logged, context)) => {}
            () = ctx.lifecycle.sleep(clock::until_next(REFILL_EVERY)) => {}
        }
        let is_due = match ctx.security.table() {
            Some(_) => clock::now().since(rotated) >= ROTATE_EVERY,
            None => clock::now().since(rotated) >= ROTATE_WITHOUT_TABLE_EVERY,
        };
        if is_due
            && streams.len() == STREAMS_MAX
            && !ctx.signals.master_connected.load(Ordering::Relaxed)
            && let Some(partner) = choose(&ctx, &streams)
        {
            rotated = clock::now();
            drop(streams.remove(0));
            streams.push((
                partner.node,
                exchange_with(partner, Arc::clone(&store)).boxed(),
            ));
        }
    }
}

/// Returns a random node without a stream: a chain peer, unless a stream already goes to one.
fn choose(ctx: &PeerContext, streams: &Streams) -> Option<NodeInfo> {
    let config = ctx.topology.config();
    let is_open = |node| streams.iter().any(|(open, _)| *open == node);
    let others = config
        .nodes
        .values()
        .filter(|info| info.node != ctx.identity.node);
    let mut candidates: Vec<_> = others.filter(|info| !is_open(info.node)).collect();
    if !streams.iter().any(|(node, _)| ctx.peers.contains(*node))
        && candidates.iter().any(|info| ctx.peers.contains(info.node))
    {
        candidates.retain(|info| ctx.peers.contains(info.node));
    }
    let at = (clock::random() as usize).checked_rem(candidates.len())?;
    Some(candidates[at].clone())
}

async fn exchange_with(partner: NodeInfo, store: Arc<AccessStore>) -> Result<(), String> {
    let channel = grpc::connect(&partner.addr, &store.security, Peer::Node(partner.node)).await?;
    let ended = sync::exchange(&store, Side::NodeToNode, channel).await;
    ended.map_err(|status| status.message().to_owned())
}

/// Drives the streams, and removes those that have ended. Never returns `Ready`.
fn poll_streams(
    streams: &mut Streams,
    logged: &mut LoggedReasons,
    context: &mut Context<'_>,
) -> Poll<()> {
    streams.retain_mut(|(to, stream)| {
        let polled = stream.poll_unpin(context);
        if let Poll::Ready(Err(why)) = &polled
            && logged.is_new(why)
        {
            tracing::info!(%to, why, "cannot exchange the access table with a peer; retrying");
        }
        polled.is_pending()
    });
    Poll::Pending
}
