//! The subscription of one fake node: finds the leader, applies pushes, reports, and reconnects.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_chainnode::runtime::MasterSelector;
use catena_proto::conversion::control::Pushed;
use catena_proto::report::NodeFrame;
use catena_proto::{limits, redirect, wire};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::FleetContext;
use super::fake_node::FakeNode;
use super::leader_search::{CHECK_EVERY, LeaderSearch, connect};

/// The report interval of a real storage node.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// After this long without a response, the node tries another master.
const MASTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Capacity of the queue of frames to the master.
const FRAMES_MAX: usize = 8;

/// The reason why a subscription ended.
enum Ended {
    /// Another master is the leader; its address, if known.
    NotLeader(Option<String>),
    /// The masters have no delta from the node's position, so it must read a snapshot.
    ReadSnapshot,
    /// The connection failed or was closed.
    Lost,
}

/// Runs the node, resubscribing whenever its subscription ends, until its zone is lost.
pub(super) async fn run(node: FakeNode, shared: Arc<FleetContext>) {
    let id = node.node();
    let stopped = async {
        if !shared.lost_zone().await.contains(id) {
            std::future::pending::<()>().await;
        }
    };
    // The leader is lost with the zone, so no master sees the connection close.
    tokio::select! {
        biased;
        () = stopped => {}
        () = resubscribe(node, &shared) => {}
    }
}

async fn resubscribe(mut node: FakeNode, shared: &FleetContext) {
    let mut masters = MasterSelector::new(shared.masters.clone());
    read_store(&mut node, shared).await;
    let began = Instant::now();
    while let Some(addr) = masters.next() {
        let search = LeaderSearch::new(shared, node.node(), node.link_silence());
        let redirect = |leader| Ended::NotLeader(Some(leader));
        let mut ended = tokio::select! {
            ended = subscribe(&mut node, &addr, shared, began, &search) => ended,
            leader = search.replace_silent(&addr) => leader.map_or(Ended::Lost, redirect),
        };
        if search.was_subscribed() {
            masters.reset_backoff();
            if matches!(ended, Ended::Lost | Ended::NotLeader(None)) {
                ended = search.after_loss().await.map_or(ended, redirect);
            }
        }
        let pause = match ended {
            Ended::NotLeader(Some(leader)) => masters.follow_redirect(leader),
            Ended::ReadSnapshot => {
                masters.reset_backoff();
                read_store(&mut node, shared).await;
                masters.reconnect(addr)
            }
            Ended::NotLeader(None) | Ended::Lost => masters.backoff(),
        };
        sleep(pause).await;
    }
}

async fn read_store(node: &mut FakeNode, shared: &FleetContext) {
    if let Some(read) = shared.store.after(node.position()).await {
        node.apply_snapshot(&read);
        shared.meter.store(read.bytes);
    }
}

async fn subscribe(
    node: &mut FakeNode,
    addr: &str,
    shared: &FleetContext,
    began: Instant,
    search: &LeaderSearch<'_>,
) -> Ended {
    let Ok(Some(client)) = timeout(MASTER_TIMEOUT, connect(addr)).await else {
        return Ended::Lost;
    };
    let mut client = client.max_decoding_message_size(limits::CONFIG_BYTES_MAX);
    let (frames, waiting) = mpsc::channel(FRAMES_MAX);
    let send = |frame: NodeFrame| {
        let frame = wire::NodeFrame::from(frame);
        let bytes = frame.encoded_len();
        if frames.try_send(frame).is_ok() {
            shared.meter.up(bytes);
        }
    };
    let report = |node: &mut FakeNode| {
        let uptime = began.elapsed();
        send(NodeFrame::Report(Box::new(node.report(uptime))));
        uptime
    };
    notice_loss(node, shared, began);
    send(NodeFrame::Open(node.open()));
    let mut reported_at = report(node);
    let opening = timeout(
        MASTER_TIMEOUT,
        client.subscribe(ReceiverStream::new(waiting)),
    );
    let mut down = match opening.await {
        Ok(Ok(down)) => down.into_inner(),
        Ok(Err(status)) => return ended_by(&status),
        Err(_) => return Ended::Lost,
    };
    // Created once, so that a node that is busy with a frame does not miss the signal.
    let mut disconnect = std::pin::pin!(shared.disconnect_all.notified());
    shared.meter.opened();
    loop {
        let has_lost_zone = notice_loss(node, shared, began);
        publish(node, shared, has_lost_zone);
        // No link changes before the loss, and idle checks would distort the CPU times.
        let mut check_at = began + reported_at + REPORT_INTERVAL;
        if has_lost_zone {
            check_at = check_at.min(Instant::now() + CHECK_EVERY);
        }
        let frame = tokio::select! {
            frame = timeout(MASTER_TIMEOUT, down.message()) => frame,
            () = tokio::time::sleep_until(check_at) => {
                let now = began.elapsed();
                if now >= reported_at + REPORT_INTERVAL || node.has_link_changed(reported_at, now) {
                    reported_at = report(node);
                }
                continue;
            }
            _ = shared.lost_zone(), if !has_lost_zone => continue,
            () = &mut disconnect => return Ended::Lost,
        };
        let frame = match frame {
            Ok(Ok(Some(frame))) => frame,
            Ok(Err(status)) => return ended_by(&status),
            Ok(Ok(None)) | Err(_) => return Ended::Lost,
        };
        search.on_frame();
        shared.meter.down(frame.encoded_len());
        match Pushed::try_from(frame) {
            Ok(Pushed::Delta(pushed)) => {
                let Some(outcome) = node.apply_delta(&pushed) else {
                    return Ended::Lost;
                };
                send(NodeFrame::Outcome(outcome));
                reported_at = report(node);
            }
            Ok(Pushed::ReadSnapshot(_)) => return Ended::ReadSnapshot,
            // The scale test does not cover restored masters.
            Ok(Pushed::Alive | Pushed::Delete(_) | Pushed::Tell(_)) => {}
            Err(_) => return Ended::Lost,
        }
    }
}

/// Silences the node's peers in the lost zone. Returns false if there is no such zone.
fn notice_loss(node: &mut FakeNode, shared: &FleetContext, began: Instant) -> bool {
    let Some(lost) = &*shared.lost.borrow() else {
        return false;
    };
    node.lose_peers(|peer| lost.contains(peer), lost.since - began);
    true
}

fn publish(node: &FakeNode, shared: &FleetContext, has_lost_zone: bool) {
    let Some(progress) = shared.progress_of(node.node()) else {
        return;
    };
    let version = node.position().version.get();
    progress.version.store(version, Ordering::Relaxed);
    let heads = u64::try_from(node.heads()).unwrap_or(0);
    progress.heads.store(heads, Ordering::Relaxed);
    let is_repaired = has_lost_zone && !node.is_blocked();
    progress.is_repaired.store(is_repaired, Ordering::Release);
}

fn ended_by(status: &Status) -> Ended {
    match redirect::leader_of(status) {
        Some(leader) => Ended::NotLeader(leader.filter(|addr| !addr.is_empty())),
        None => Ended::Lost,
    }
}
