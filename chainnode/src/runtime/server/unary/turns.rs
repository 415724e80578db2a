//! The service `Turns`: granted here if this node heads the shard of the keys, and otherwise by the
//! node that does.

use catena_proto::call::Header;
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::op::{Command, Outcome};
use catena_proto::turn::{GrantRequest, Granted, Turn};
use catena_proto::wire;
use prost::Message;
use tonic::{Request, Response, Status};

use super::kv::{Head, KvService, invalid};
use super::requester::Requester;
use crate::runtime::server::admit::Admitted;
use crate::runtime::server::budget::charged;

#[tonic::async_trait]
impl wire::turns_server::Turns for KvService {
    async fn take(
        &self,
        request: Request<wire::TurnRequest>,
    ) -> Result<Response<wire::TurnResponse>, Status> {
        let by = &Requester::of(&request);
        let parsed = <(Header, GrantRequest)>::try_from(request.into_inner());
        let (header, turn) = parsed.map_err(invalid)?;
        let span = turn.span();
        let turn = self.ctx.admit(&by.sender, Command::Turn(turn))?;
        self.check(header.cluster)?;
        self.ctx.responses.admit_write(by.sender.party())?;
        let attempt = |chain| self.take_in(chain, header, &turn, &span, by);
        let response = self.routed(&span.start, by, attempt).await?;
        // Q5: the rows are from the end of the wait, and the user may have lost its rights by then.
        by.sender.recheck().confirm(&turn)?;
        let charge = self
            .ctx
            .responses
            .charge(by.sender.party(), response.encoded_len());
        Ok(charged(Response::new(response), charge))
    }
}

impl KvService {
    async fn take_in(
        &self,
        chain: ChainConfig,
        header: Header,
        turn: &Admitted<Command>,
        span: &KeyRange,
        by: &Requester,
    ) -> Result<wire::TurnResponse, Status> {
        if let Head::At(node) = self.route_to_head(&chain, header.forwarded)? {
            return self.forwarder.take_turn(node, turn, by).await;
        }
        let (shard, mut command) = (chain.shard, turn.clone());
        self.ctx.rights_of(&by.sender).restrict(&mut command);
        let (Outcome::Granted(token), rows) = self.execute(shard, None, command, by).await? else {
            return Err(Status::internal("the head has not granted the turn"));
        };
        let span = span.clone();
        let turn = Turn { span, token };
        Ok(Granted { turn, rows }.into())
    }
}
