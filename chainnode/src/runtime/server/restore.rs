//! The `Restore` service, which loads rows from a backup (rules V1, V2).
//!
//! Its calls are never forwarded: a node other than the head returns the route.

use catena_proto::access::Action;
use catena_proto::config::ChainConfig;
use catena_proto::op::{Command, RequestId};
use catena_proto::restore::{LoadRowsCall, RaiseVersionsCall};
use catena_proto::wire;
use tonic::{Request, Response, Status};

use super::kv::{KvService, invalid};
use super::requester::Requester;

impl KvService {
    async fn execute_at_head(
        &self,
        chain: &ChainConfig,
        request: Option<RequestId>,
        command: Command,
        by: &Requester,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        if chain.head().map(|head| head.node) != Some(self.ctx.identity.node) {
            return Err(self.ctx.refusals.wrong_chain(chain.shard).to_status());
        }
        let response = self.decide(chain.shard, request, command, by).await;
        response.map(Response::new)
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
        let command = Command::RaiseVersions(call.floor);
        by.caller.authorize(Action::Command(&command))?;
        self.check(call.header.cluster)?;
        let chain = self.chain_of_shard(call.shard)?;
        let response = self.execute_at_head(&chain, None, command, by).await?;
        // Checked afterwards, because a shard that splits off later starts above the floor.
        let end_key = self.local(&chain).and_then(|shard| {
            let replica = shard.replica.read();
            Some(replica.chain()?.range.end.clone().unwrap_or_default())
        });
        if call.end_key.is_some() && call.end_key != end_key {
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
        by.caller.authorize(Action::Command(&command))?;
        self.check(call.header.cluster)?;
        let chain = self.chain_of(&first.unwrap_or_default())?;
        self.execute_at_head(&chain, call.request, command, by)
            .await
    }
}
