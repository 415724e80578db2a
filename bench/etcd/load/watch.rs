//! The way of a put to the watchers of its key. The next put starts when all have the last one.

use std::time::Instant;

use bytes::Bytes;
use catena_etcd::internal::wire::watch_request::RequestUnion;
use catena_etcd::internal::wire::{
    Event, PutResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;

use crate::grpc::{Connection, Responses};
use crate::kv::PUT;
use crate::meter::Meter;
use crate::random::Random;
use crate::{Args, Result};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEY: Bytes = Bytes::from_static(b"/bench/watched");

/// Measures one latency for each put and watcher.
pub(crate) async fn run(args: &Args, connections: Vec<Connection>) -> Result<Meter> {
    let watchers = connections.len();
    let mut writer = connections[0].clone();
    let (arrived, mut arrivals) = mpsc::channel(watchers);
    for connection in connections {
        let mut responses = create(connection).await?;
        let arrived = arrived.clone();
        tokio::spawn(
            async move { while arrived.send(next(&mut responses).await).await.is_ok() {} },
        );
    }
    let mut random = Random::new()?;
    let meter = Meter::start(Some(args.seconds.get()))?;
    while let Some(began) = meter.begin() {
        let put = random.put(KEY, args.value_bytes as usize);
        let response: PutResponse = writer.call(PUT, &put).await?;
        let written = response.header.map(|header| header.revision);
        for _ in 0..watchers {
            let (revision, at) = arrivals.recv().await.ok_or("the watchers have ended")??;
            if Some(revision) != written {
                return Err(format!("a watcher got revision {revision}, not {written:?}").into());
            }
            meter.record(began, at)?;
        }
    }
    Ok(meter)
}

async fn create(mut connection: Connection) -> Result<Responses> {
    let create = WatchCreateRequest {
        key: KEY,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let request = WatchRequest { request_union };
    let mut responses = connection.start(WATCH, &request, false).await?;
    let response: WatchResponse = responses.next().await?;
    if response.canceled || !response.created {
        return Err(format!("a watch was refused: {}", response.cancel_reason).into());
    }
    Ok(responses)
}

/// Returns the revision of a watcher's next event, and the time of its arrival.
async fn next(responses: &mut Responses) -> Result<(i64, Instant)> {
    let response: WatchResponse = responses.next().await?;
    match &response.events[..] {
        [Event { kv: Some(kv), .. }] => Ok((kv.mod_revision, Instant::now())),
        _ => Err(format!("a watcher got another response than one event: {response:?}").into()),
    }
}
