//! etcd, and Catena's listener for etcd clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use catena_bench::Connection;
use catena_etcd::wire::compare::{CompareTarget, TargetUnion};
use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::{
    Compare, KeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
};
use futures::future::try_join_all;

use super::grpc::Channel;
use super::{SCAN_END, Store, expect_rows};
use crate::args::Args;
use crate::{Error, Result};

/// A connection to each member, or to one with `--pinned`. Calls use them in turn.
#[derive(Clone)]
pub(crate) struct Etcd {
    channels: Vec<Channel>,
    turn: Arc<AtomicUsize>,
}

impl Etcd {
    pub(crate) fn channel(&mut self) -> &mut Channel {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % self.channels.len();
        &mut self.channels[turn]
    }

    /// Writes a key, and returns the store's new revision.
    pub(crate) async fn write(&mut self, key: Bytes, value: Bytes) -> Result<Option<i64>> {
        let (path, request) = ("/etcdserverpb.KV/Put", put_request(key, value));
        let response: PutResponse = self.channel().call(path, &request).await?;
        Ok(response.header.map(|header| header.revision))
    }

    /// Reads rows linearizably.
    pub(crate) async fn range(&mut self, request: RangeRequest) -> Result<Vec<KeyValue>> {
        let path = "/etcdserverpb.KV/Range";
        let response: RangeResponse = self.channel().call(path, &request).await?;
        Ok(response.kvs)
    }

    pub(crate) async fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse> {
        self.channel().call("/etcdserverpb.KV/Txn", &request).await
    }
}

impl Store for Etcd {
    async fn connect(args: &Args, position: usize) -> Result<Self> {
        let count = if args.pinned { 1 } else { args.endpoints.len() };
        let endpoints = args.endpoints.iter().cycle().skip(position).take(count);
        let channels = try_join_all(endpoints.map(|addr| Channel::open(*addr))).await?;
        let turn = Arc::default();
        Ok(Self { channels, turn })
    }

    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<()> {
        let puts = rows.into_iter().map(|(key, value)| put_op(key, value));
        let request = TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        };
        self.txn(request).await.map(drop)
    }
}

impl Connection for Etcd {
    type Error = Error;

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        self.write(key, value).await.map(drop)
    }

    async fn get(&mut self, key: Bytes) -> Result<()> {
        expect_rows(self.range(get_request(key)).await?.len())
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<()> {
        let request = RangeRequest {
            range_end: SCAN_END,
            limit: rows.try_into()?,
            ..get_request(from)
        };
        expect_rows(self.range(request).await?.len())
    }
}

pub(crate) fn get_request(key: Bytes) -> RangeRequest {
    RangeRequest {
        key,
        ..RangeRequest::default()
    }
}

fn put_request(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest {
        key,
        value,
        ..PutRequest::default()
    }
}

pub(crate) fn get_op(key: Bytes) -> RequestOp {
    let request = Some(Request::RequestRange(get_request(key)));
    RequestOp { request }
}

pub(crate) fn put_op(key: Bytes, value: Bytes) -> RequestOp {
    let request = Some(Request::RequestPut(put_request(key, value)));
    RequestOp { request }
}

/// Returns the condition that a key was last written at `revision`.
pub(crate) fn unchanged(key: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}
