//! The way of a put to the watchers of its key. The next put starts when all have the last one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_etcd::wire::watch_request::RequestUnion;
use catena_etcd::wire::{Event, WatchCreateRequest, WatchRequest, WatchResponse};
use catena_proto::rng::Rng;
use hdrhistogram::Histogram;
use serde_json::Value;
use tokio::sync::{Mutex, mpsc};

use super::{Operation, clients};
use crate::Result;
use crate::args::Args;
use crate::stores::etcd::Etcd;
use crate::stores::grpc::Responses;

const KEY: Bytes = Bytes::from_static(b"/bench/watched");

/// The revision of an event, and the time at which a watcher received it.
type Arrival = Result<(i64, Instant)>;

struct Writer {
    etcd: Etcd,
    watchers: usize,
    arrivals: mpsc::Receiver<Arrival>,
    /// The end of the warm-up.
    counts_from: Instant,
    /// One latency for each put and watcher. The meter only sees that of the last watcher.
    latencies_us: Histogram<u64>,
}

impl Operation for Arc<Mutex<Writer>> {
    async fn run(&mut self, value: Bytes, _: &mut Rng) -> Result<()> {
        let mut writer = self.lock().await;
        let began = Instant::now();
        let written = writer.etcd.write(KEY, value).await?;
        for _ in 0..writer.watchers {
            let arrival = writer.arrivals.recv().await;
            let (revision, at) = arrival.ok_or("the watchers have ended")??;
            if Some(revision) != written {
                return Err(format!("a watcher got revision {revision}, not {written:?}").into());
            }
            if at >= writer.counts_from {
                let latency = at.saturating_duration_since(began);
                writer
                    .latencies_us
                    .record(latency.as_micros().try_into()?)?;
            }
        }
        Ok(())
    }
}

/// Measures the rate of the puts, and their latency at each watcher.
pub(crate) async fn measure(args: &Args, pool: &[Etcd]) -> Result<Value> {
    let (arrived, arrivals) = mpsc::channel(args.clients.get());
    for etcd in clients(args, pool) {
        let (mut responses, arrived) = (create(etcd).await?, arrived.clone());
        tokio::spawn(
            async move { while arrived.send(next(&mut responses).await).await.is_ok() {} },
        );
    }
    let writer = Arc::new(Mutex::new(Writer {
        etcd: pool[0].clone(),
        watchers: args.clients.get(),
        arrivals,
        counts_from: Instant::now() + Duration::from_millis(args.warm_up_ms),
        latencies_us: Histogram::new(3)?,
    }));
    let mut result = super::measure(args, [writer.clone()]).await?;
    let latencies_us = &writer.lock().await.latencies_us;
    result["p50_us"] = latencies_us.value_at_quantile(0.5).into();
    result["p99_us"] = latencies_us.value_at_quantile(0.99).into();
    Ok(result)
}

async fn create(mut etcd: Etcd) -> Result<Responses> {
    let create = WatchCreateRequest {
        key: KEY,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let (path, request) = ("/etcdserverpb.Watch/Watch", WatchRequest { request_union });
    let mut responses = etcd.channel().start(path, &request, false).await?;
    let response: WatchResponse = responses.next().await?;
    if response.canceled || !response.created {
        return Err(format!("a watch was refused: {}", response.cancel_reason).into());
    }
    Ok(responses)
}

async fn next(responses: &mut Responses) -> Arrival {
    let response: WatchResponse = responses.next().await?;
    match &response.events[..] {
        [Event { kv: Some(kv), .. }] => Ok((kv.mod_revision, Instant::now())),
        _ => Err(format!("a watcher got another response than one event: {response:?}").into()),
    }
}
