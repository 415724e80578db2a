//! The `Restore` service, which loads rows from a backup (rules V1, V2, V4).
//!
//! Its calls are never forwarded: a node other than the head returns the route.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::Header;
use catena_proto::config::ChainConfig;
use catena_proto::op::{Command, RequestId};
use catena_proto::restore::{LoadRowsCall, MirrorRowsCall, RaiseVersionsCall};
use catena_proto::wire;
use tonic::{Request, Response, Status};

use super::admit::Admitted;
use super::unary::kv::{KvService, invalid};
use super::unary::requester::Requester;
use crate::runtime::base::clock;

/// The longest wait of a load for the engine to catch up. It is bounded so that an engine that is
/// stuck, as on a full disk, leads to the replica's refusal rather than to a timeout.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(1);

impl KvService {
    async fn execute_at_head(
        &self,
        chain: &ChainConfig,
        request: Option<RequestId>,
        command: Admitted<Command>,
        by: &Requester,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        if chain.head().map(|head| head.node) != Some(self.ctx.identity.node) {
            return Err(self.ctx.refusals.wrong_chain(chain.shard).to_status());
        }
        let response = self.decide(chain.shard, request, command, by).await;
        response.map(Response::new)
    }

    /// Executes a command that writes rows, of which `first` is the first key.
    async fn load(
        &self,
        (header, request): (Header, Option<RequestId>),
        first: Option<Bytes>,
        command: Command,
        by: &Requester,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        let command = self.ctx.admit(&by.sender, command)?;
        self.check(header.cluster)?;
        let span = BACKLOG_WAIT_MAX.min(clock::until(by.deadline) / 2);
        self.ctx.reads.storage.backlog.wait_for_room(span).await;
        let chain = self.chain_of(&first.unwrap_or_default())?;
        self.execute_at_head(&chain, request, command, by).await
    }
}

#[tonic::async_trait]
impl wire::restore_server::Restore for KvService {
    async fn raise_versions(
        &self,
        request: Request<wire::RaiseVersionsRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        let by = &Requester::of(&request);
        let call = RaiseVersionsCall::try_from(request.into_inner()).map_err(invalid)?;
        let command = Command::RaiseVersions(call.raise);
        let command = self.ctx.admit(&by.sender, command)?;
        self.check(call.header.cluster)?;
        let chain = self.chain_of_shard(call.shard)?;
        let response = self.execute_at_head(&chain, None, command, by).await?;
        // Checked afterwards, because a shard that splits off later starts above the floor.
        let range = self.local(&chain).and_then(|shard| {
            let replica = shard.replica.read();
            Some(replica.chain()?.range.clone())
        });
        // A merge only adds keys, whose versions are then above the floor too.
        let reaches = |wanted: &[u8]| {
            let is_within = |end: &[u8]| !wanted.is_empty() && wanted <= end;
            range.is_some_and(|range| range.end.as_deref().is_none_or(is_within))
        };
        if !call.end_key.as_deref().is_none_or(reaches) {
            return Err(self.ctx.refusals.wrong_chain(chain.shard).to_status());
        }
        Ok(response)
    }

    async fn load_rows(
        &self,
        request: Request<wire::LoadRowsRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        let by = &Requester::of(&request);
        let call = LoadRowsCall::try_from(request.into_inner()).map_err(invalid)?;
        let first = call.rows.first().map(|row| row.key.clone());
        let command = Command::LoadRows(call.rows);
        self.load((call.header, call.request), first, command, by)
            .await
    }

    async fn mirror_rows(
        &self,
        request: Request<wire::MirrorRowsRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        let by = &Requester::of(&request);
        let call = MirrorRowsCall::try_from(request.into_inner()).map_err(invalid)?;
        let first = call.mirror.rows.first().map(|row| row.key.clone());
        let command = Command::MirrorRows(call.mirror);
        self.load((call.header, call.request), first, command, by)
            .await
    }
}
