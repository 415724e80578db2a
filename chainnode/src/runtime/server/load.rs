//! The requests of native clients in the node's [`Load`]. Admission counts each request; the
//! handlers add the bytes of its response, and its time.
//!
//! A request counts at the node that its client called. One from another node or from a listener
//! has no [`NativeClient`], and is left out here.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::Identity;
use catena_proto::op::Command;
use catena_proto::time::Mono;
use catena_shares::load::{Api, Client, Key, Load, Origin, Remote, Stage, Stages, Text};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use prost::Message;
use tonic::Status;

use super::ServerContext;
use super::admit::Sender;
use crate::runtime::base::clock;
use crate::runtime::base::metrics::Op;

/// The connection and the user of a request that has come straight from its client.
#[derive(Clone, Copy)]
pub(super) struct NativeClient<'a>(pub(super) &'a Remote, pub(super) Option<&'a Identity>);

impl Origin for NativeClient<'_> {
    fn client(&self) -> Client {
        Client {
            api: Api::Native,
            remote: *self.0,
            user: Text::of(self.1),
            name: Text::of(None::<&str>),
        }
    }

    fn key(&self, key: &[u8]) -> Key {
        Key::new(Api::Native, b"", key)
    }
}

/// Returns the keys that a command writes, compares or reads.
pub(super) fn keys_of(command: &Command) -> impl Iterator<Item = &Bytes> + Clone {
    let (key, batch) = match command {
        Command::Write { key, .. } => (Some(key), None),
        Command::Batch(batch) => (None, Some(batch)),
        Command::Transaction(transaction) => (None, Some(&transaction.batch)),
        // A turn only reserves its keys, so no order holds between it and a write.
        Command::OpenSession | Command::CloseSession(_) | Command::Turn(_) => (None, None),
        // The rows of a restore are no client's.
        Command::RaiseVersions(_) | Command::LoadRows(_) | Command::MirrorRows(_) => (None, None),
    };
    key.into_iter()
        .chain(batch.into_iter().flat_map(|batch| batch.keys()))
}

/// Like [`keys_of`], but a key that is compared and then changed appears once.
pub(super) fn named_keys(command: &Command) -> impl Iterator<Item = &[u8]> + Clone {
    let mut last = None;
    let keys = keys_of(command).map(|key| &key[..]);
    keys.filter(move |key| last.replace(*key) != Some(*key))
}

/// The time of a unary call. Dropping it logs a slow call, also one that its client has given up.
pub(super) struct Timer<'a, Keys: Iterator<Item = &'a [u8]>> {
    load: &'a Load,
    sender: &'a Sender,
    op: Op,
    keys: Keys,
    began: Mono,
    stages: Stages,
}

impl<'a, Keys: Iterator<Item = &'a [u8]>> Timer<'a, Keys> {
    pub(super) fn enter(&mut self, stage: Stage) {
        self.stages.enter(stage, clock::now().since(self.began));
    }
}

impl<'a, Keys: Iterator<Item = &'a [u8]>> Drop for Timer<'a, Keys> {
    fn drop(&mut self) {
        let (load, took) = (self.load, clock::now().since(self.began));
        if load.is_slow(Api::Native, took)
            && let Some(client) = self.sender.client()
        {
            load.record_slow(&client, self.op.name(), &mut self.keys, self.stages, took);
        }
    }
}

impl ServerContext {
    /// Starts to time a call, which is in `stage`.
    pub(super) fn time<'a, Keys: Iterator<Item = &'a [u8]>>(
        &'a self,
        sender: &'a Sender,
        (op, keys): (Op, Keys),
        stage: Stage,
    ) -> Timer<'a, Keys> {
        Timer {
            load: &self.load,
            sender,
            op,
            keys,
            began: clock::now(),
            stages: Stages::after(Duration::ZERO, stage),
        }
    }

    /// Counts the bytes of a response.
    pub(super) fn record_response<'k>(
        &self,
        sender: &Sender,
        keys: impl Iterator<Item = &'k [u8]> + Clone,
        bytes: usize,
    ) {
        if let Some(client) = sender.client().filter(|_| bytes > 0) {
            self.load.record(&client, keys, 0, bytes);
        }
    }

    /// Counts the bytes of a scan or a watch, under the first key of its range.
    pub(super) fn record_stream<T: Message + 'static>(
        &self,
        sender: Sender,
        start: Bytes,
        messages: BoxStream<'static, Result<T, Status>>,
    ) -> BoxStream<'static, Result<T, Status>> {
        let load = Arc::clone(&self.load);
        let record = move |message: &T| {
            if let Some(client) = sender.client() {
                let key = std::iter::once(&start[..]);
                load.record(&client, key, 0, message.encoded_len());
            }
        };
        messages.inspect_ok(record).boxed()
    }
}
