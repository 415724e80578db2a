//! Sessions of the unary service: opening and closing them, and keeping a write in its session's
//! shard. The replica owns the session table and recognizes retries.

use catena_proto::access::Action;
use catena_proto::call::{CloseSessionCall, OpenSessionCall};
use catena_proto::conversion::kv::session_key;
use catena_proto::conversion::write::WriteOrBatch;
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::op::{Command, Outcome};
use catena_proto::wire;
use tonic::Status;

use super::kv::{KvService, invalid};
use super::requester::Requester;
use crate::runtime::base::clock;

/// The highest first request number of a session. Two clients that hold one session ID after a
/// recovery are unlikely to use the same numbers, and a JavaScript number holds them exactly.
const FIRST_REQUEST_NO_MAX: u64 = 1 << 32;

impl KvService {
    /// Opens a session, and returns it with the request ID for its first write.
    pub(super) async fn open(
        &self,
        request: wire::OpenSessionRequest,
        by: &Requester,
    ) -> Result<wire::OpenSessionResponse, Status> {
        let key = session_key(&request).map_err(invalid)?;
        let mut call = OpenSessionCall::try_from(request).map_err(invalid)?;
        self.check(call.header.cluster)?;
        let command = Command::OpenSession;
        by.caller.authorize(Action::Command(&command))?;
        if let Some(key) = key {
            call.shard = self.chain_of(&key)?.shard;
        }
        let done = self.execute_if_head(call.shard, call.header.forwarded, command, by);
        let session_id = match done.await? {
            Ok(Outcome::SessionOpened { session }) => session.get(),
            Ok(_) => {
                let why = "opening a session returned an unexpected outcome";
                return Err(Status::internal(why));
            }
            Err(head) => {
                self.forwarder
                    .open_session(head, call, by)
                    .await?
                    .session_id
            }
        };
        let shard_id = call.shard.get();
        let first = wire::SessionRef {
            session_id,
            slot: 0,
            request_no: 1 + clock::random() % FIRST_REQUEST_NO_MAX,
            shard_id,
        };
        Ok(wire::OpenSessionResponse {
            shard_id,
            session_id,
            session: Some(first),
        })
    }

    /// Closes a session.
    pub(super) async fn close(
        &self,
        request: wire::CloseSessionRequest,
        by: &Requester,
    ) -> Result<wire::CloseSessionResponse, Status> {
        let call = CloseSessionCall::try_from(request).map_err(invalid)?;
        self.check(call.header.cluster)?;
        let command = Command::CloseSession(call.session);
        by.caller.authorize(Action::Command(&command))?;
        if call.shard == ShardId::ZERO {
            let why = "`shard_id` is invalid: it is 0; send the one that `OpenSession` returned";
            return Err(invalid(why));
        }
        let done = self.execute_if_head(call.shard, call.header.forwarded, command, by);
        match done.await? {
            Ok(_) => Ok(wire::CloseSessionResponse {}),
            Err(head) => self.forwarder.close_session(head, call, by).await,
        }
    }

    /// Refuses a write whose session names another shard than the key's. Session IDs are log
    /// positions, so the write could otherwise run in another client's session.
    pub(super) fn check_session_shard(
        &self,
        session: Option<wire::SessionRef>,
        call: &WriteOrBatch,
    ) -> Result<(), Status> {
        let (header, key) = match call {
            WriteOrBatch::Write(call) => (call.header, Some(&call.key)),
            WriteOrBatch::Batch(call) => (call.header, call.batch.first_key()),
        };
        let named = session.map(|it| it.shard_id).filter(|shard| *shard != 0);
        let (Some(named), Some(key)) = (named, key) else {
            return Ok(());
        };
        self.check(header.cluster)?;
        let shard = self.chain_of(key)?.shard;
        if shard.get() == named {
            return Ok(());
        }
        Err(invalid(format_args!(
            "`session.shard_id` is invalid: the session belongs to shard {named} and the key to \
             shard {shard}; open a session for this key"
        )))
    }

    /// Executes a command if this node is the shard's head. Otherwise returns the head, to which
    /// the caller forwards it.
    async fn execute_if_head(
        &self,
        shard: ShardId,
        forwarded: bool,
        command: Command,
        by: &Requester,
    ) -> Result<Result<Outcome, NodeId>, Status> {
        if let Err(head) = self.route_to_head(&self.chain_of_shard(shard)?, forwarded)? {
            return Ok(Err(head));
        }
        let (outcome, _) = self.execute(shard, None, command, by).await?;
        Ok(Ok(outcome))
    }
}
