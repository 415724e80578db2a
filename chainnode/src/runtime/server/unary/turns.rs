//! The service `Turns`: granted here if this node heads the shard of the keys, and otherwise by the
//! node that does.

use catena_proto::access::Action;
use catena_proto::call::Header;
use catena_proto::config::ChainConfig;
use catena_proto::internal::turn::{Granted, Turn, TurnRequest};
use catena_proto::op::{Command, Outcome};
use catena_proto::wire;
use prost::Message;
use tonic::{Request, Response, Status};

use super::kv::{KvService, invalid};
use super::requester::Requester;
use crate::runtime::server::budget::charged;

#[tonic::async_trait]
impl wire::turns_server::Turns for KvService {
    async fn take(
        &self,
        request: Request<wire::TurnRequest>,
    ) -> Result<Response<wire::TurnResponse>, Status> {
        let by = &Requester::of(&request);
        let parsed = <(Header, TurnRequest)>::try_from(request.into_inner());
        let (header, turn) = parsed.map_err(invalid)?;
        let command = Command::Turn(Box::new(turn.clone()));
        by.caller.authorize(Action::Command(&command))?;
        self.check(header.cluster)?;
        self.ctx.responses.admit_write()?;
        let attempt = |chain| self.take_in(chain, header, &turn, by);
        let response = self.routed(&turn.span.start, by, attempt).await?;
        // Q5: the rows are from the end of the wait, and the user may have lost its rights by then.
        by.caller.authorize(Action::Command(&command))?;
        let charge = self.ctx.responses.charge(response.encoded_len());
        Ok(charged(Response::new(response), charge))
    }
}

impl KvService {
    async fn take_in(
        &self,
        chain: ChainConfig,
        header: Header,
        turn: &TurnRequest,
        by: &Requester,
    ) -> Result<wire::TurnResponse, Status> {
        let shard = match self.route_to_head(&chain, header.forwarded)? {
            Ok(shard) => shard,
            Err(head) => {
                return self
                    .forwarder
                    .take_turn(head, turn.clone().into(), by)
                    .await;
            }
        };
        let mut held = Box::new(turn.clone());
        by.caller.permissions().restrict(&mut held);
        let command = Command::Turn(held);
        let (Outcome::Granted(token), rows) = self.execute(shard, None, command, by).await? else {
            return Err(Status::internal("the head has not granted the turn"));
        };
        let span = turn.span.clone();
        let turn = Turn { span, token };
        Ok(Granted { turn, rows }.into())
    }
}
