//! The subscription of one fake node: finds the leader, applies pushes, reports, and reconnects.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_chainnode::runtime::MasterSelector;
use catena_proto::conversion::control::Pushed;
use catena_proto::report::NodeFrame;
use catena_proto::wire::control_client::ControlClient;
use catena_proto::{limits, redirect, wire};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::fake_node::FakeNode;
use super::{FleetContext, NodeProgress};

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

/// Runs the node, resubscribing whenever its subscription ends.
pub(super) async fn run(mut node: FakeNode, shared: Arc<FleetContext>) {
    let mut masters = MasterSelector::new(shared.masters.clone());
    read_store(&mut node, &shared).await;
    let began = Instant::now();
    while let Some(addr) = masters.next() {
        let pause = match subscribe(&mut node, &addr, &shared, began).await {
            Ended::NotLeader(Some(leader)) => masters.follow_redirect(leader),
            Ended::ReadSnapshot => {
                masters.reset_backoff();
                read_store(&mut node, &shared).await;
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
) -> Ended {
    let Ok(endpoint) = Endpoint::from_shared(format!("http://{addr}")) else {
        return Ended::Lost;
    };
    let Ok(Ok(channel)) = timeout(MASTER_TIMEOUT, endpoint.connect()).await else {
        return Ended::Lost;
    };
    let mut client: ControlClient<Channel> =
        ControlClient::new(channel).max_decoding_message_size(limits::CONFIG_BYTES_MAX);
    let (frames, waiting) = mpsc::channel(FRAMES_MAX);
    let send = |frame: NodeFrame| {
        let frame = wire::NodeFrame::from(frame);
        let bytes = frame.encoded_len();
        if frames.try_send(frame).is_ok() {
            shared.meter.up(bytes);
        }
    };
    send(NodeFrame::Open(node.open()));
    send(NodeFrame::Report(Box::new(node.report(began.elapsed()))));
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
    let progress = usize::try_from(node.node().get() - 1).unwrap_or(usize::MAX);
    let progress = shared.progress.get(progress);
    let mut report_at = Instant::now() + REPORT_INTERVAL;
    loop {
        publish(node, progress);
        let frame = tokio::select! {
            frame = timeout(MASTER_TIMEOUT, down.message()) => frame,
            () = tokio::time::sleep_until(report_at) => {
                send(NodeFrame::Report(Box::new(node.report(began.elapsed()))));
                report_at = Instant::now() + REPORT_INTERVAL;
                continue;
            }
            () = &mut disconnect => return Ended::Lost,
        };
        let frame = match frame {
            Ok(Ok(Some(frame))) => frame,
            Ok(Err(status)) => return ended_by(&status),
            Ok(Ok(None)) | Err(_) => return Ended::Lost,
        };
        shared.meter.down(frame.encoded_len());
        match Pushed::try_from(frame) {
            Ok(Pushed::Delta(pushed)) => {
                let Some(outcome) = node.apply_delta(&pushed) else {
                    return Ended::Lost;
                };
                send(NodeFrame::Outcome(outcome));
                send(NodeFrame::Report(Box::new(node.report(began.elapsed()))));
                report_at = Instant::now() + REPORT_INTERVAL;
            }
            Ok(Pushed::ReadSnapshot(_)) => return Ended::ReadSnapshot,
            // The scale test does not cover restored masters.
            Ok(Pushed::Alive | Pushed::Delete(_) | Pushed::Tell(_)) => {}
            Err(_) => return Ended::Lost,
        }
    }
}

fn publish(node: &FakeNode, progress: Option<&NodeProgress>) {
    let Some(progress) = progress else { return };
    let version = node.position().version.get();
    progress.version.store(version, Ordering::Relaxed);
    let heads = u64::try_from(node.heads()).unwrap_or(0);
    progress.heads.store(heads, Ordering::Relaxed);
}

fn ended_by(status: &Status) -> Ended {
    match redirect::leader_of(status) {
        Some(leader) => Ended::NotLeader(leader.filter(|addr| !addr.is_empty())),
        None => Ended::Lost,
    }
}
