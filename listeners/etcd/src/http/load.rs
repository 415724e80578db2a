//! The calls of etcd clients in the node's `Load`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_shares::load::{Api, Client, Key, Origin, Remote, Stage, Stages, Text};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::time::Instant;

use super::methods::{Method, Route};
use crate::access::Caller;
use crate::call::Reply;
use crate::error::Result;
use crate::server::Server;
use crate::wire::TxnRequest;
use crate::wire::request_op::Request;

/// The sender and the keys of one call.
#[derive(Clone)]
struct Source {
    server: Server,
    remote: Remote,
    caller: Option<Arc<dyn Caller>>,
    keys: Vec<Bytes>,
}

impl Origin for Source {
    fn client(&self) -> Client {
        Client {
            api: Api::Etcd,
            remote: self.remote,
            user: Text::of(self.caller.as_ref().and_then(|caller| caller.user())),
            name: Text::of(None::<&str>),
        }
    }

    fn key(&self, key: &[u8]) -> Key {
        Key::new(Api::Etcd, &self.server.namespace().rows.pending, key)
    }
}

impl Source {
    fn keys(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.keys.iter().map(|key| &key[..])
    }

    fn record(&self, requests: u32, bytes: usize) {
        let load = &self.server.namespace().config.load;
        load.record(self, self.keys(), requests, bytes);
    }
}

/// A call until its response begins. Dropping it counts the call, also if its client has given up.
pub(super) struct Trace {
    source: Source,
    route: &'static Route,
    began: Instant,
    /// The time until the request was received and within its user's limits.
    queued: Duration,
    bytes: usize,
}

impl Trace {
    pub(super) fn new(
        server: &Server,
        route: &'static Route,
        remote: Remote,
        caller: Option<Arc<dyn Caller>>,
    ) -> Self {
        Self {
            source: Source {
                server: server.clone(),
                remote,
                caller,
                keys: Vec::new(),
            },
            route,
            began: Instant::now(),
            queued: Duration::ZERO,
            bytes: 0,
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn on_request(&mut self, bytes: usize) {
        (self.bytes, self.queued) = (bytes, self.elapsed());
    }

    /// Names a key of the call, or the first key of a range.
    pub(super) fn add_key(&mut self, key: &Bytes) {
        if self.source.keys.last() != Some(key) {
            // The key is a part of the request, which a large response must not keep in memory.
            self.source.keys.push(Bytes::copy_from_slice(key));
        }
    }

    pub(super) fn add_keys_of(&mut self, txn: &TxnRequest) {
        txn.compare.iter().for_each(|it| self.add_key(&it.key));
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.add_key(&range.key),
                Some(Request::RequestPut(put)) => self.add_key(&put.key),
                Some(Request::RequestDeleteRange(range)) => self.add_key(&range.key),
                Some(Request::RequestTxn(inner)) => self.add_keys_of(inner),
                None => {}
            }
        }
    }

    /// Counts each request of a stream.
    pub(super) fn requests<M: prost::Message + 'static>(
        &self,
        requests: BoxStream<'static, Result<M>>,
    ) -> BoxStream<'static, Result<M>> {
        let source = self.source.clone();
        let record = move |request: &M| source.record(1, request.encoded_len());
        requests.inspect_ok(record).boxed()
    }

    /// Counts the bytes of a response.
    pub(super) fn reply(&mut self, reply: Reply) -> Reply {
        match reply {
            Reply::One(chunk) => {
                self.bytes += chunk.bytes.len();
                Reply::One(chunk)
            }
            Reply::Stream(chunks) => {
                let source = self.source.clone();
                let counted = chunks.inspect_ok(move |chunk| source.record(0, chunk.bytes.len()));
                Reply::Stream(counted.boxed())
            }
        }
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        use Method::*;

        let (source, took) = (&self.source, self.elapsed());
        source.record(1, self.bytes);
        let stage = match self.route.method {
            // Waiting for a lock does not make a call slow.
            Lock | Campaign => return,
            Put | DeleteRange | Txn | Compact | LeaseGrant | LeaseRevoke | Unlock | Proclaim
            | Resign => Stage::Commit,
            _ => Stage::Read,
        };
        let load = &source.server.namespace().config.load;
        if load.is_slow(Api::Etcd, took) {
            let stages = Stages::after(self.queued, stage);
            load.record_slow(source, self.route.name, source.keys(), stages, took);
        }
    }
}
