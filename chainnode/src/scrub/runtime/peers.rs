//! The requests that repairs send to the other members of a chain.

use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::{KeyRange, Member};
use catena_proto::ids::{NodeId, Seq};
use catena_proto::repair::{CompareCall, Comparison, FetchRowCall, FetchedRow, ReplicaRef};
use catena_proto::salvage::Salvage;
use catena_proto::{limits, wire};
use tonic::Request;
use tonic::transport::Channel;

use super::RepairContext;
use crate::runtime::state::channels::PeerChannels;

/// Timeout of a request to a peer. A later pass repeats it.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a request for a row, which may be large. Keepalive pings notice a silent peer sooner.
const FETCH_TIMEOUT: Duration = Duration::from_secs(300);

type Client = wire::chain_client::ChainClient<Channel>;

/// The connections of one task to its peers.
pub(super) struct RepairPeers {
    ctx: Arc<RepairContext>,
    channels: PeerChannels,
}

impl RepairPeers {
    pub(super) fn new(ctx: Arc<RepairContext>) -> Self {
        let channels = PeerChannels::new(Arc::clone(&ctx.topology), ctx.security.clone());
        Self { ctx, channels }
    }

    /// Sends a `Compare` request to a peer. Returns `None` on any failure.
    pub(super) async fn request_compare(
        &mut self,
        peer: Member,
        call: CompareCall,
    ) -> Option<Comparison> {
        let mut request = Request::new(call.to_wire(self.ctx.identity.cluster));
        request.set_timeout(RPC_TIMEOUT);
        let response = self.client(peer.node)?.compare(request).await.ok()?;
        response.into_inner().try_into().ok()
    }

    pub(super) async fn fetch(&mut self, peer: Member, call: FetchRowCall) -> Option<FetchedRow> {
        let mut request = Request::new(call.to_wire(self.ctx.identity.cluster));
        request.set_timeout(FETCH_TIMEOUT);
        let response = self.client(peer.node)?.fetch_row(request).await.ok()?;
        response.into_inner().try_into().ok()
    }

    fn client(&self, node: NodeId) -> Option<Client> {
        let client = Client::new(self.channels.get(node)?);
        Some(client.max_decoding_message_size(limits::LINK_FRAME_BYTES_MAX))
    }

    /// Returns all that a peer can read of the first part of `range`, with its position.
    pub(super) async fn fetch_range(
        &mut self,
        peer: Member,
        of: ReplicaRef,
        range: &KeyRange,
        omit_rows: bool,
    ) -> Option<(Seq, Salvage)> {
        let key = bytes::Bytes::new();
        let mut request = Request::new(wire::FetchRowRequest {
            range: Some(range.clone().into()),
            omit_rows,
            ..FetchRowCall { of, key }.to_wire(self.ctx.identity.cluster)
        });
        request.set_timeout(FETCH_TIMEOUT);
        let response = self
            .client(peer.node)?
            .fetch_row(request)
            .await
            .ok()?
            .into_inner();
        let salvage = Salvage::try_from(response.salvage?).ok()?;
        let covered = &salvage.covered;
        let is_first_part =
            covered.start == range.start && range.overlap(covered).as_ref() == Some(covered);
        is_first_part.then_some((Seq::new(response.applied_seq), salvage))
    }
}
