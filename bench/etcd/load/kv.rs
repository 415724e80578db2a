//! The loads of the service `KV`. Each client has a range of keys of its own.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use catena_etcd::internal::wire::compare::{CompareTarget, TargetUnion};
use catena_etcd::internal::wire::request_op::Request;
use catena_etcd::internal::wire::{
    Compare, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
};
use futures::future::try_join_all;
use serde_json::Value;

use crate::grpc::Connection;
use crate::meter::Meter;
use crate::random::Random;
use crate::{Args, Load, Result};

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
/// Puts per transaction of `fill`. With values of 10 KiB, a request stays below etcd's limit.
const FILL_PUTS: usize = 64;

impl Random {
    /// Returns a put of a new, incompressible value.
    pub(crate) fn put(&mut self, key: Bytes, value_bytes: usize) -> PutRequest {
        PutRequest {
            key,
            value: self.value(value_bytes),
            ..PutRequest::default()
        }
    }
}

struct Client {
    connection: Connection,
    keys: Range<usize>,
    /// The `mod_revision` of each key, for updates.
    revisions: Vec<i64>,
    value_bytes: usize,
    random: Random,
}

pub(crate) async fn run(args: &Args, connections: Vec<Connection>) -> Result<Value> {
    let (load, keys, count) = (args.load, args.keys.get(), connections.len());
    if keys < count {
        return Err("each client needs a key: raise --keys or lower --clients".into());
    }
    let mut clients = Vec::new();
    for (number, connection) in connections.into_iter().enumerate() {
        let mut client = Client {
            connection,
            keys: keys * number / count..keys * (number + 1) / count,
            revisions: Vec::new(),
            value_bytes: args.value_bytes as usize,
            random: Random::new()?,
        };
        if load == Load::Update {
            client.read_revisions().await?;
        }
        clients.push(client);
    }
    let meter = Meter::start((load != Load::Fill).then_some(args.seconds.get()))?;
    let tasks = clients.into_iter().map(|client| {
        let task = tokio::spawn(client.run(load, meter.clone()));
        async { task.await? }
    });
    // The clients use the endpoints in turn.
    let mut served = vec![0; args.endpoints.len().min(count)];
    for (calls, endpoint) in (try_join_all(tasks).await?.iter()).zip((0..served.len()).cycle()) {
        served[endpoint] += calls;
    }
    let (least, all) = (
        served.iter().min().unwrap_or(&0),
        served.iter().sum::<u64>(),
    );
    let mut report = meter.report()?;
    report["least_endpoint_percent"] = (100.0 * *least as f64 / all as f64).into();
    Ok(report)
}

impl Client {
    async fn read_revisions(&mut self) -> Result<()> {
        let request = RangeRequest {
            range_end: key(self.keys.end),
            keys_only: true,
            ..get(self.keys.start)
        };
        let response: RangeResponse = self.connection.call(RANGE, &request).await?;
        self.revisions = response.kvs.iter().map(|kv| kv.mod_revision).collect();
        if self.revisions.len() != self.keys.len() {
            return Err("keys are missing: run `fill` with the same --keys first".into());
        }
        Ok(())
    }

    /// Returns the number of its calls.
    async fn run(mut self, load: Load, meter: Meter) -> Result<u64> {
        let mut calls = 0;
        while !self.keys.is_empty()
            && let Some(began) = meter.begin()
        {
            let index = self.keys.start + self.random.next() as usize % self.keys.len();
            match load {
                Load::Fill => self.fill().await?,
                Load::Update => self.update(index).await?,
                Load::Range => self.range(index).await?,
                Load::Put | Load::HotPut | Load::Watch => {
                    let index = if load == Load::HotPut { 0 } else { index };
                    let put = self.random.put(key(index), self.value_bytes);
                    self.connection.call::<PutResponse>(PUT, &put).await?;
                }
            }
            meter.record(began, Instant::now())?;
            calls += 1;
        }
        Ok(calls)
    }

    /// Writes the next keys, and removes them from the client's range.
    async fn fill(&mut self) -> Result<()> {
        let keys = self.keys.by_ref().take(FILL_PUTS);
        let puts = keys.map(|index| self.random.put(key(index), self.value_bytes));
        let request = TxnRequest {
            success: puts.map(|put| op(Request::RequestPut(put))).collect(),
            ..TxnRequest::default()
        };
        self.connection.call::<TxnResponse>(TXN, &request).await?;
        Ok(())
    }

    async fn update(&mut self, index: usize) -> Result<()> {
        let revision = &mut self.revisions[index - self.keys.start];
        let compare = Compare {
            key: key(index),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(*revision)),
            ..Compare::default()
        };
        let put = self.random.put(key(index), self.value_bytes);
        let request = TxnRequest {
            compare: vec![compare],
            success: vec![op(Request::RequestPut(put))],
            failure: vec![op(Request::RequestRange(get(index)))],
        };
        let response: TxnResponse = self.connection.call(TXN, &request).await?;
        let header = response.header.filter(|_| response.succeeded);
        let conflict = "an update has failed its comparison: stop other writers of /bench/";
        *revision = header.ok_or(conflict)?.revision;
        Ok(())
    }

    async fn range(&mut self, index: usize) -> Result<()> {
        let response: RangeResponse = self.connection.call(RANGE, &get(index)).await?;
        match &response.kvs[..] {
            [kv] if kv.value.len() == self.value_bytes => Ok(()),
            _ => Err("a value is missing: run `fill` with the same flags first".into()),
        }
    }
}

/// Returns a key of 48 bytes, about as long as one of Kubernetes.
fn key(index: usize) -> Bytes {
    format!("/bench/configmaps/default/some-object-{index:010}").into()
}

fn get(index: usize) -> RangeRequest {
    RangeRequest {
        key: key(index),
        ..RangeRequest::default()
    }
}

const fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}
