//! Both ends of an `AccessSync.Exchange` stream. [`catena_security::exchange`] decides what is sent.

use std::future::ready;
use std::sync::Arc;

use catena_proto::wire::AccessFrame;
use catena_proto::wire::access_sync_client::AccessSyncClient;
use catena_proto::wire::access_sync_server::{AccessSync, AccessSyncServer};
use catena_security::exchange::{self, FRAME_BYTES_MAX, Side};
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::AccessStore;
use crate::runtime::state::lifecycle::Lifecycle;

/// Maximum unsent frames of a stream. A later frame supersedes an earlier one, so a longer queue
/// would gain nothing.
const FRAMES_MAX: usize = 1;

/// Opens a stream on `channel`, and runs it until it ends.
pub(crate) async fn exchange(
    store: &AccessStore,
    side: Side,
    channel: Channel,
) -> Result<(), Status> {
    let mut client = AccessSyncClient::new(channel).max_decoding_message_size(FRAME_BYTES_MAX);
    let (outbound, frames) = mpsc::channel(FRAMES_MAX);
    let inbound = client.exchange(ReceiverStream::new(frames)).await?;
    exchange::run(store, side, inbound.into_inner().boxed(), outbound).await
}

/// The `AccessSync` service.
pub(crate) struct AccessSyncService {
    store: Arc<AccessStore>,
    lifecycle: Arc<Lifecycle>,
}

impl AccessSyncService {
    pub(crate) fn server(
        store: Arc<AccessStore>,
        lifecycle: Arc<Lifecycle>,
    ) -> AccessSyncServer<Self> {
        AccessSyncServer::new(Self { store, lifecycle }).max_decoding_message_size(FRAME_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl AccessSync for AccessSyncService {
    type ExchangeStream = BoxStream<'static, Result<AccessFrame, Status>>;

    async fn exchange(
        &self,
        request: Request<Streaming<AccessFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (store, closed) = (Arc::clone(&self.store), self.lifecycle.closed());
        let inbound = request.into_inner().boxed();
        let (outbound, frames) = mpsc::channel(FRAMES_MAX);
        // The response drives the exchange, which therefore ends with it.
        let running = stream::once(async move {
            tokio::select! {
                ended = exchange::run(&*store, Side::NodeToNode, inbound, outbound) => ended,
                () = closed => Ok(()),
            }
        });
        let error = running.filter_map(|ended| ready(ended.err().map(Err)));
        let frames = ReceiverStream::new(frames).map(Ok);
        Ok(Response::new(stream::select(frames, error).boxed()))
    }
}
