//! Unary batches: executed here if this node heads the shard of their first key, and otherwise
//! forwarded to the node that does.

use catena_proto::call::{BatchCall, Header};
use catena_proto::config::ChainConfig;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::internal::transaction::{TransactionCall, batch_of};
use catena_proto::level::Level;
use catena_proto::op::{Command, RequestId};
use catena_proto::wire;
use tonic::Status;

use super::kv::KvService;
use super::requester::Requester;

impl KvService {
    /// Runs a batch that must stay within one shard.
    pub(crate) async fn write_batch(
        &self,
        call: BatchCall,
        by: &Requester,
    ) -> Result<wire::WriteResponse, Status> {
        self.check(call.header.cluster)?;
        let first = call.batch.first_key().cloned().unwrap_or_default();
        let attempt = |chain| {
            let (command, unary) = (Command::Batch(call.batch.clone()), || call.clone().into());
            self.batch_in(chain, (call.header, call.request), command, unary, by)
        };
        self.routed(&first, by, attempt).await
    }

    /// Runs a batch that may span shards.
    pub(super) async fn write_transaction(
        &self,
        call: &TransactionCall,
        by: &Requester,
    ) -> Result<wire::WriteResponse, Status> {
        self.check(call.header.cluster)?;
        let attempt = |chain| {
            let command = Command::Transaction(call.transaction.clone());
            self.batch_in(
                chain,
                (call.header, call.request),
                command,
                || call.clone().into(),
                by,
            )
        };
        self.routed(&call.transaction.home_key(), by, attempt).await
    }

    /// Runs `command` at the head of `chain`. `unary` returns it as a request to another node.
    async fn batch_in(
        &self,
        chain: ChainConfig,
        (header, request): (Header, Option<RequestId>),
        command: Command,
        unary: impl FnOnce() -> wire::BatchRequest,
        by: &Requester,
    ) -> Result<wire::WriteResponse, Status> {
        let head = match self.route_to_head(&chain, header.forwarded)? {
            Ok(shard) => return self.decide(shard, request, command, by).await,
            Err(head) => head,
        };
        let is_plain = batch_of(&command)
            .is_none_or(|batch| batch.otherwise.is_empty() && batch.reads.is_empty());
        if self.ctx.topology.config().level < Level::RELEASE_0_2 && !is_plain {
            // A head of release 0.1 would silently drop the fields that it does not know.
            let why =
                "batches that read, or have an `else`, need catena 0.2 on every node and master";
            return Err(Refusal::new(Reason::NotReady, why).to_status());
        }
        match self
            .forwarder
            .piped_command(head, &chain, command, request, by)
            .await
        {
            Some(response) => response,
            None => Box::pin(self.forwarder.batch(head, unary(), by)).await,
        }
    }
}
