//! One light node's subscription: it looks for the leader, takes pushes, reports, and comes back when it is lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_chainnode::runtime::Masters;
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
use super::{Shared, Standing};

/// As a storage node reports.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// A master that does not answer for this long is left for another one.
const SILENCE: Duration = Duration::from_secs(5);
/// Frames that wait for the master.
const FRAMES_MAX: usize = 8;

/// Why a subscription is over.
enum Ended {
    /// Another master leads; its address, if it is known.
    NotLeader(Option<String>),
    /// The masters keep no way to here: the store has one.
    ReadSnapshot,
    /// Anything else.
    Lost,
}

/// Subscribes again and again.
pub(super) async fn run(mut light: FakeNode, shared: Arc<Shared>) {
    let mut masters = Masters::new(shared.masters.clone());
    read_store(&mut light, &shared).await;
    let began = Instant::now();
    while let Some(addr) = masters.next() {
        let pause = match subscribe(&mut light, &addr, &shared, began).await {
            Ended::NotLeader(Some(leader)) => masters.follow(leader),
            Ended::ReadSnapshot => {
                masters.was_of_use();
                read_store(&mut light, &shared).await;
                masters.again(addr)
            }
            Ended::NotLeader(None) | Ended::Lost => masters.pause(),
        };
        sleep(pause).await;
    }
}

async fn read_store(light: &mut FakeNode, shared: &Shared) {
    if let Some(read) = shared.store.after(light.held()).await {
        light.adopt(&read.config);
        shared.meter.store(read.bytes);
    }
}

async fn subscribe(light: &mut FakeNode, addr: &str, shared: &Shared, began: Instant) -> Ended {
    let Ok(endpoint) = Endpoint::from_shared(format!("http://{addr}")) else {
        return Ended::Lost;
    };
    let Ok(Ok(channel)) = timeout(SILENCE, endpoint.connect()).await else {
        return Ended::Lost;
    };
    let mut client: ControlClient<Channel> =
        ControlClient::new(channel).max_decoding_message_size(limits::CONFIG_BYTES_MAX);
    let (frames, waiting) = mpsc::channel(FRAMES_MAX);
    let say = |frame: NodeFrame| {
        let frame = wire::NodeFrame::from(frame);
        let bytes = frame.encoded_len();
        if frames.try_send(frame).is_ok() {
            shared.meter.up(bytes);
        }
    };
    say(NodeFrame::Open(light.open()));
    say(NodeFrame::Report(Box::new(light.report(began.elapsed()))));
    let opening = timeout(SILENCE, client.subscribe(ReceiverStream::new(waiting)));
    let mut down = match opening.await {
        Ok(Ok(down)) => down.into_inner(),
        Ok(Err(status)) => return ended_by(&status),
        Err(_) => return Ended::Lost,
    };
    shared.meter.opened();
    let standing = usize::try_from(light.node().get() - 1).unwrap_or(usize::MAX);
    let standing = shared.standing.get(standing);
    let mut report_at = Instant::now() + REPORT_EVERY;
    loop {
        note(light, standing);
        let frame = tokio::select! {
            frame = timeout(SILENCE, down.message()) => frame,
            () = tokio::time::sleep_until(report_at) => {
                say(NodeFrame::Report(Box::new(light.report(began.elapsed()))));
                report_at = Instant::now() + REPORT_EVERY;
                continue;
            }
            () = shared.disconnect_all.notified() => return Ended::Lost,
        };
        let frame = match frame {
            Ok(Ok(Some(frame))) => frame,
            Ok(Err(status)) => return ended_by(&status),
            Ok(Ok(None)) | Err(_) => return Ended::Lost,
        };
        shared.meter.down(frame.encoded_len());
        match Pushed::try_from(frame) {
            Ok(Pushed::Delta(pushed)) => {
                let Some(outcome) = light.take(&pushed) else {
                    return Ended::Lost;
                };
                say(NodeFrame::Outcome(outcome));
                say(NodeFrame::Report(Box::new(light.report(began.elapsed()))));
                report_at = Instant::now() + REPORT_EVERY;
            }
            Ok(Pushed::ReadSnapshot(_)) => return Ended::ReadSnapshot,
            // Masters that were restored are no part of this.
            Ok(Pushed::Alive | Pushed::Delete(_) | Pushed::Tell(_)) => {}
            Err(_) => return Ended::Lost,
        }
    }
}

fn note(light: &FakeNode, standing: Option<&Standing>) {
    let Some(standing) = standing else { return };
    let version = light.held().version.get();
    standing.version.store(version, Ordering::Relaxed);
    let heads = u64::try_from(light.heads()).unwrap_or(0);
    standing.heads.store(heads, Ordering::Relaxed);
}

fn ended_by(status: &Status) -> Ended {
    match redirect::leader_of(status) {
        Some(leader) => Ended::NotLeader(leader.filter(|addr| !addr.is_empty())),
        None => Ended::Lost,
    }
}
