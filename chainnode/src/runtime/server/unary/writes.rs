//! Unary writes and batches: executed here if this node heads the shard of their first key, and
//! otherwise forwarded to the node that does.

use bytes::Bytes;
use catena_proto::call::Header;
use catena_proto::config::ChainConfig;
use catena_proto::conversion::ParseError;
use catena_proto::conversion::write::WriteOrBatch;
use catena_proto::limits::batch_overhead_bytes;
use catena_proto::op::{Command, RequestId};
use catena_proto::transaction::batch_of;
use catena_proto::wire;
use tonic::{Request, Response, Status};

use super::kv::{Head, KvService, invalid};
use super::requester::Requester;
use crate::runtime::server::admit::Admitted;
use crate::runtime::server::budget::charged;

/// A write of one key, a batch or a transaction.
pub(crate) struct AdmittedWrite {
    pub(crate) header: Header,
    pub(crate) request: Option<RequestId>,
    pub(crate) command: Admitted<Command>,
}

impl AdmittedWrite {
    /// Returns the key whose shard executes the write.
    pub(super) fn first_key(&self) -> Option<Bytes> {
        match &*self.command {
            Command::Write { key, .. } => Some(key.clone()),
            Command::Transaction(transaction) => Some(transaction.home_key()),
            other => batch_of(other)?.first_key().cloned(),
        }
    }
}

impl KvService {
    /// Parses, admits and runs a write.
    pub(super) fn serve_write<T>(
        &self,
        session: Option<wire::SessionRef>,
        request: Request<T>,
    ) -> impl Future<Output = Result<Response<wire::WriteResponse>, Status>>
    where
        WriteOrBatch: TryFrom<T, Error = ParseError>,
    {
        // Outside the future, which would otherwise keep room for the request.
        let by = Requester::of(&request);
        let call = WriteOrBatch::try_from(request.into_inner()).map_err(invalid);
        let write = call.and_then(|call| self.admitted_write(call, &by));
        async move {
            let (by, write) = (&by, write.as_ref().map_err(Status::clone)?);
            if session.is_some() {
                Box::pin(self.check_session_shard(session, write, by)).await?;
            }
            if batch_of(&write.command).is_some_and(|batch| !batch.reads.is_empty()) {
                self.ctx.responses.admit_write(by.sender.party())?;
            }
            self.check(write.header.cluster)?;
            let response = self.write(write, by).await?;
            let values = response.found.iter().map(|row| row.value.len());
            let row_bytes = batch_overhead_bytes(response.found.len()) + values.sum::<usize>();
            let charge = self.ctx.responses.charge(by.sender.party(), row_bytes);
            Ok(charged(Response::new(response), charge))
        }
    }

    /// Admits a write. One that returns the previous value has been parsed into a batch that reads
    /// its key.
    fn admitted_write(&self, call: WriteOrBatch, by: &Requester) -> Result<AdmittedWrite, Status> {
        let (header, request, command) = match call {
            WriteOrBatch::Write(call) => {
                let (key, op) = (call.key, call.op);
                (call.header, call.request, Command::Write { key, op })
            }
            WriteOrBatch::Batch(call) => (call.header, call.request, Command::Batch(call.batch)),
            WriteOrBatch::Transaction(call) => {
                let command = Command::Transaction(call.transaction);
                (call.header, call.request, command)
            }
        };
        Ok(AdmittedWrite {
            header,
            request,
            command: self.ctx.admit(&by.sender, command)?,
        })
    }

    /// Runs a write at the head of its first key.
    pub(super) async fn write(
        &self,
        write: &AdmittedWrite,
        by: &Requester,
    ) -> Result<wire::WriteResponse, Status> {
        let attempt = |chain: ChainConfig| async move {
            match self.route_to_head(&chain, write.header.forwarded)? {
                Head::Here => {
                    let command = write.command.clone();
                    self.decide(chain.shard, write.request, command, by).await
                }
                Head::At(node) => Box::pin(self.forwarder.write(node, &chain, write, by)).await,
            }
        };
        let key = write.first_key().unwrap_or_default();
        self.routed(&key, by, attempt).await
    }
}
