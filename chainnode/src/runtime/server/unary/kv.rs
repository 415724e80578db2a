//! The unary `Kv` service, with which a client in any language needs only one node's address.
//!
//! Requests that this node cannot serve are forwarded by one hop.
//!
//! A call's future is copied several times, and allocated. Rare paths are boxed to keep it small.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::{
    DeleteRangeCall, Freshness, GetCall, GetResponse, Header, RoutesCall, RoutesPage, ScanCall,
    WriteResponse,
};
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::conversion::ParseError;
use catena_proto::conversion::kv::get_calls;
use catena_proto::conversion::write::WriteOrBatch;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{ClusterId, NodeId, ShardId};
use catena_proto::limits::{self, SHARD_STARTS_MAX, batch_overhead_bytes};
use catena_proto::op::{Command, Found, Outcome, RequestId};
use catena_proto::standby::refusal_of_standby;
use catena_proto::transaction::batch_of;
use catena_proto::turn::{GrantRequest, Granted, Turn};
use catena_proto::watch::WatchCall;
use catena_proto::wire;
use catena_shares::REQUEST_COST;
use catena_shares::load::Stage;
use futures::{StreamExt, TryFutureExt};
use prost::Message;
use tonic::{Request, Response, Status};

use super::requester::Requester;
use crate::replica::{Refusal as ReplicaRefusal, Request as ReplicaRequest, Submission};
use crate::runtime::base::clock;
use crate::runtime::base::metrics::Op;
use crate::runtime::read::preread::preread;
use crate::runtime::server::ServerContext;
use crate::runtime::server::admit::Admitted;
use crate::runtime::server::budget::{CALL_PATIENCE, charged};
use crate::runtime::server::forward::Forwarder;
use crate::runtime::server::load::named_keys;
use crate::runtime::server::response_size::{element_bytes, split_watch};
use crate::runtime::state::misrouted::check_cluster;
use crate::runtime::state::topology::Shard;
use crate::watch::runtime::WatchStream;

/// The time after which a standby refuses a watch. The SDKs of every release reopen a refused one
/// without a pause, and a standby may refuse it for months.
const STANDBY_WATCH_PAUSE: Duration = Duration::from_millis(250);

/// Concurrent reads of one `GetMany` call.
const CONCURRENT_GETS_MAX: usize = 64;
const READ_AGAIN_MAX: usize = 16;
/// Maximum chains in one page of routes.
const ROUTES_MAX: usize = 256;
/// Maximum size of a chain and its members' addresses in a page of routes, in bytes. Each 128 is
/// for IDs, epochs, tags and lengths.
const ROUTE_BYTES_MAX: usize = 2 * limits::KEY_BYTES_MAX
    + 128
    + limits::CHAIN_MEMBERS_MAX * (2 * limits::ADDR_BYTES_MAX + limits::ZONE_BYTES_MAX + 128);
const _: () = assert!(
    (ROUTES_MAX + 1) * ROUTE_BYTES_MAX + SHARD_STARTS_MAX * (limits::KEY_BYTES_MAX + 128)
        < limits::STOCK_RESPONSE_BYTES_MAX
);

/// The `Kv` service.
#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) ctx: Arc<ServerContext>,
    pub(crate) forwarder: Forwarder,
}

/// The node that executes the writes of a chain.
pub(super) enum Head {
    /// This node.
    Here,
    /// Another node, to which the request is forwarded.
    At(NodeId),
}

pub(crate) fn invalid(why: impl std::fmt::Display) -> Status {
    Refusal::new(Reason::Invalid, why.to_string()).to_status()
}

fn keys_of(calls: &[Admitted<GetCall>]) -> impl Iterator<Item = &[u8]> + Clone {
    calls.iter().map(|call| &call.key[..])
}

impl KvService {
    pub(in crate::runtime::server) fn check(
        &self,
        cluster: Option<ClusterId>,
    ) -> Result<(), Status> {
        check_cluster(self.ctx.identity.cluster, cluster).map_err(|r| r.to_status())
    }

    pub(in crate::runtime::server) fn chain_of(&self, key: &[u8]) -> Result<ChainConfig, Status> {
        self.ctx.topology.chain_of(key).ok_or_else(|| {
            let why = "no chain holds this key yet";
            Refusal::new(Reason::NotReady, why).to_status()
        })
    }

    pub(in crate::runtime::server) fn chain_of_shard(
        &self,
        shard: ShardId,
    ) -> Result<ChainConfig, Status> {
        self.ctx.topology.chain(shard).ok_or_else(|| {
            let why = format!("there is no shard {shard}: send a `shard_id` that `Routes` lists");
            Refusal::new(Reason::WrongChain, why).to_status()
        })
    }

    /// Submits a write to the driver and waits for its outcome.
    pub(in crate::runtime::server) async fn execute(
        &self,
        shard: ShardId,
        id: Option<RequestId>,
        mut command: Admitted<Command>,
        by: &Requester,
    ) -> Result<(Outcome, Found), Refusal> {
        let (began, deadline) = (clock::now(), by.deadline);
        self.ctx.slowdown.apply().await;
        let (mut attempt, mut aged_at) = (0, began);
        while attempt < READ_AGAIN_MAX {
            if self.ctx.lifecycle.is_stopping() {
                let why = "the node is stopping";
                return Err(self
                    .ctx
                    .refusals
                    .for_client(shard, &ReplicaRefusal::NotReady { shard, why }));
            }
            let prior = preread(
                &self.ctx.reads,
                by.sender.party(),
                shard,
                &command,
                attempt > 0,
                deadline,
            )
            .await?;
            let mut pending = self.ctx.replies.register_unary(by.is_no_wait);
            let request = ReplicaRequest {
                reply_to: pending.to,
                id,
                command: Command::clone(&command),
                prior,
                deadline,
            };
            let write = Submission {
                request,
                caller: by.owner,
            };
            let (party, cost) = (by.sender.party(), write.bytes() + REQUEST_COST);
            let demand = (attempt == 0).then(|| self.ctx.traffic.weigh(by.sender.source(), cost));
            if self
                .ctx
                .submit(party, demand, vec![(shard, write)])
                .is_err()
            {
                return Err(self
                    .ctx
                    .refusals
                    .for_client(shard, &ReplicaRefusal::Overloaded { shard }));
            }
            let left = clock::until(deadline);
            let reply = tokio::time::timeout(left, &mut pending.reply).await;
            match reply.map(|reply| reply.map(|reply| (reply.result, reply.found))) {
                // The wait for a turn is not the latency of a write.
                Ok(Ok((Ok(granted @ Outcome::Granted(_)), rows))) => return Ok((granted, rows)),
                Ok(Ok((Ok(outcome), found))) => {
                    self.ctx.metrics.writes.inc();
                    self.ctx
                        .metrics
                        .stats
                        .record_writes(1, clock::now().since(began));
                    return Ok((outcome, found));
                }
                Ok(Ok((Err(ReplicaRefusal::ReadAgain), _))) => attempt += 1,
                // All unary calls are one connection to the head, so that turn may have been another
                // client's. This call still waits, and asks again until its deadline.
                Ok(Ok((Err(ReplicaRefusal::TurnRanOut { .. }), _))) => {
                    let (mut waiting, now) = (command.wait(), clock::now());
                    if let Command::Turn(GrantRequest::Turn(turn)) = &mut *waiting {
                        turn.age = turn.age.saturating_add(now.since(aged_at));
                    }
                    aged_at = now;
                    command = by.sender.recheck().readmit(waiting)?;
                }
                Ok(Ok((Err(refusal), _))) => {
                    return Err(self.ctx.refusals.for_client(shard, &refusal));
                }
                Ok(Err(_)) => return Err(Refusal::interrupted("the node is stopping")),
                Err(_) => {
                    let why = "the deadline passed while the write was in flight: it may or may not take effect";
                    return Err(Refusal::interrupted(why));
                }
            }
        }
        Err(self
            .ctx
            .refusals
            .for_client(shard, &ReplicaRefusal::Overloaded { shard }))
    }

    /// Finds the head of a chain. Fails if that is another node and the request has had its hop.
    pub(super) fn route_to_head(
        &self,
        chain: &ChainConfig,
        forwarded: bool,
    ) -> Result<Head, Status> {
        match chain.head().map(|m| m.node) {
            Some(head) if head == self.ctx.identity.node => Ok(Head::Here),
            Some(head) if !forwarded => Ok(Head::At(head)),
            _ => Err(self.ctx.refusals.wrong_chain(chain.shard).to_status()),
        }
    }

    pub(in crate::runtime::server) async fn decide(
        &self,
        shard: ShardId,
        request: Option<RequestId>,
        command: Admitted<Command>,
        by: &Requester,
    ) -> Result<wire::WriteResponse, Status> {
        let done = self.execute(shard, request, command, by).await;
        let (outcome, found) = done.map_err(|refusal| {
            self.ctx.metrics.stats.record_refusal(&refusal);
            refusal.to_status()
        })?;
        let response = WriteResponse {
            shard,
            outcome,
            found,
        };
        Ok(response.into())
    }

    /// Returns the local replica if this node is a member of the chain.
    pub(crate) fn local(&self, chain: &ChainConfig) -> Option<Arc<Shard>> {
        let me = self.ctx.identity;
        chain.member(me.node, me.disk)?;
        self.ctx.topology.shard(chain.shard)
    }

    /// Returns the member to which a read is forwarded: the tail, or its predecessor if this node
    /// is the tail.
    pub(crate) fn read_fallback(&self, chain: &ChainConfig) -> Option<catena_proto::ids::NodeId> {
        chain
            .members
            .iter()
            .rev()
            .map(|m| m.node)
            .find(|n| *n != self.ctx.identity.node)
    }

    /// Returns the response of `read` once the node has the memory and the time to send it.
    /// The first of its `calls` predicts its size.
    async fn respond<T: Message, F: Future<Output = Result<T, Status>>>(
        &self,
        by: &Requester,
        (op, calls): (Op, &[Admitted<GetCall>]),
        read: impl Fn() -> F,
    ) -> Result<Response<T>, Status> {
        let (budget, party) = (&self.ctx.responses, by.sender.party());
        let first_key = calls.first().map_or(&[][..], |call| &call.key[..]);
        let known = self.ctx.large_keys.entry(first_key);
        let expected = known.expected_bytes();
        let mut slot = None;
        let mut timer = self.ctx.time(&by.sender, (op, keys_of(calls)), Stage::Read);
        // Nothing has been read yet, so the call can wait for as long as its client does.
        if let Some(bytes) = expected {
            timer.enter(Stage::Queue);
            slot = Some(Box::pin(self.ctx.large_gets.enter(party, bytes)).await);
            if let Some(release) = self.ctx.bulk.enqueue(party, bytes) {
                let _ = release.await;
            }
            timer.enter(Stage::Read);
        }
        let size = |message: &T| {
            let bytes = message.encoded_len();
            known.remember(bytes);
            bytes
        };
        let (message, charge) = budget
            .read_charged(party, CALL_PATIENCE, read, size)
            .await?;
        {
            let recheck = by.sender.recheck_if_enforced(&self.ctx.security);
            calls.iter().try_for_each(|call| recheck.confirm(call))?;
        }
        timer.enter(Stage::Reply);
        let bytes = message.encoded_len();
        self.ctx.record_response(&by.sender, keys_of(calls), bytes);
        let unexpected_bytes = bytes.saturating_sub(expected.unwrap_or(0));
        self.ctx
            .traffic
            .record(by.sender.source(), REQUEST_COST + unexpected_bytes);
        self.ctx.bulk.before_response(party, unexpected_bytes).await;
        Ok(charged(Response::new(message), charge.holding(slot)))
    }

    async fn get_rows(
        &self,
        calls: Vec<Admitted<GetCall>>,
        allow_partial: bool,
        by: &Requester,
    ) -> Result<wire::GetManyResponse, Status> {
        let reads = calls.into_iter().map(|call| self.get_one(call, by));
        let mut reads = futures::stream::iter(reads).buffered(CONCURRENT_GETS_MAX);
        let (mut rows, mut value_bytes, mut encoded_bytes) = (Vec::new(), 0, 0);
        while let Some(row) = reads.next().await {
            let row = wire::GetResponse::from(row?);
            value_bytes += row.value.len();
            encoded_bytes += element_bytes(&row);
            if allow_partial && encoded_bytes > limits::STOCK_RESPONSE_BYTES_MAX && !rows.is_empty()
            {
                break;
            }
            if value_bytes > limits::BATCH_BYTES_MAX {
                let most = limits::BATCH_BYTES_MAX;
                return Err(invalid(format_args!(
                    "the values of `keys` exceed {most} bytes: read fewer keys, or set `allow_partial`"
                )));
            }
            rows.push(row);
        }
        Ok(wire::GetManyResponse { rows })
    }

    async fn get_one(
        &self,
        call: Admitted<GetCall>,
        by: &Requester,
    ) -> Result<GetResponse, Status> {
        self.check(call.header.cluster)?;
        let attempt = |chain| self.get_in(chain, &call, by);
        self.routed(&call.key, by, attempt).await
    }

    async fn get_in(
        &self,
        chain: ChainConfig,
        call: &Admitted<GetCall>,
        by: &Requester,
    ) -> Result<GetResponse, Status> {
        let refused = match self.local(&chain) {
            None => self.ctx.refusals.wrong_chain(chain.shard),
            Some(shard) => {
                let response = match call.stale {
                    Some(bound) => {
                        let read = self.ctx.reads.wait_and_get_stale(
                            by.sender.party(),
                            &shard,
                            &call.key,
                            bound,
                            by.deadline,
                        );
                        let read = Box::pin(read).await;
                        // The read may have waited for a write that followed a revocation.
                        let recheck = by.sender.recheck_if_enforced(&self.ctx.security);
                        recheck.confirm(call)?;
                        read
                    }
                    None => {
                        let row = self
                            .ctx
                            .reads
                            .get(by.sender.party(), &shard, &call.key, by.deadline)
                            .await;
                        row.map(|row| (row, Freshness::default()))
                    }
                };
                match response {
                    Ok((row, freshness)) => {
                        return Ok(GetResponse {
                            shard: chain.shard,
                            row,
                            freshness,
                        });
                    }
                    Err(refusal) => refusal,
                }
            }
        };
        let elsewhere = matches!(
            refused.reason,
            Reason::WrongChain | Reason::NotReady | Reason::TooStale
        );
        match self
            .read_fallback(&chain)
            .filter(|_| elsewhere && !call.header.forwarded)
        {
            Some(node) => Box::pin(self.forwarder.get(node, &chain, call, by)).await,
            None => Err(refused.to_status()),
        }
    }
}

#[tonic::async_trait]
impl wire::kv_server::Kv for KvService {
    type ScanStream = futures::stream::BoxStream<'static, Result<wire::ScanResponse, Status>>;

    async fn get(
        &self,
        request: Request<wire::GetRequest>,
    ) -> Result<Response<wire::GetResponse>, Status> {
        let by = &Requester::of(&request);
        let call = GetCall::try_from(request.into_inner()).map_err(invalid)?;
        let call = self.ctx.admit(&by.sender, call)?;
        let read = || {
            self.get_one(call.clone(), by)
                .map_ok(wire::GetResponse::from)
        };
        let calls = std::slice::from_ref(&call);
        self.respond(by, (Op::Get, calls), read).await
    }

    async fn put(
        &self,
        request: Request<wire::PutRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        self.serve_write(request.get_ref().session, request).await
    }

    async fn delete(
        &self,
        request: Request<wire::DeleteRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        let mut response = self.serve_write(request.get_ref().session, request).await?;
        // A delete that returns the previous value ran as a conditional batch. Map its outcome
        // back.
        if let Some(outcome) = &mut response.get_mut().outcome {
            match outcome.kind() {
                wire::OutcomeKind::Written => outcome.set_kind(wire::OutcomeKind::Deleted),
                wire::OutcomeKind::ConditionFailed => outcome.set_kind(wire::OutcomeKind::NotFound),
                _ => {}
            }
        }
        Ok(response)
    }

    async fn get_many(
        &self,
        request: Request<wire::GetManyRequest>,
    ) -> Result<Response<wire::GetManyResponse>, Status> {
        let by = &Requester::of(&request);
        let allow_partial = request.get_ref().allow_partial;
        let calls = get_calls(request.into_inner()).map_err(invalid)?;
        let calls = self.ctx.admit_gets(&by.sender, calls)?;
        let read = || self.get_rows(calls.clone(), allow_partial, by);
        self.respond(by, (Op::GetMany, &calls), read).await
    }

    async fn delete_range(
        &self,
        request: Request<wire::DeleteRangeRequest>,
    ) -> Result<Response<wire::DeleteRangeResponse>, Status> {
        let by = &Requester::of(&request);
        let call = DeleteRangeCall::try_from(request.into_inner()).map_err(invalid)?;
        let call = self.ctx.admit(&by.sender, call)?;
        self.check(call.header.cluster)?;
        let start = call.range.start.clone();
        let deletion = (Op::DeleteRange, std::iter::once(&start[..]));
        let _timer = self.ctx.time(&by.sender, deletion, Stage::Commit);
        self.delete_first_keys(call, by).await.map(Response::new)
    }

    async fn compare_and_swap(
        &self,
        request: Request<wire::CompareAndSwapRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        let mut response = self.serve_write(request.get_ref().session, request).await?;
        // A compare-and-swap with a TTL ran as a conditional batch. Map its outcome back.
        if let Some(outcome) = &mut response.get_mut().outcome
            && outcome.kind() == wire::OutcomeKind::ConditionFailed
        {
            outcome.set_kind(wire::OutcomeKind::CasFailed);
        }
        Ok(response)
    }

    async fn increment(
        &self,
        request: Request<wire::IncrementRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        self.serve_write(request.get_ref().session, request).await
    }

    async fn append(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        self.serve_write(request.get_ref().session, request).await
    }

    async fn batch(
        &self,
        request: Request<wire::BatchRequest>,
    ) -> Result<Response<wire::WriteResponse>, Status> {
        self.serve_write(request.get_ref().session, request).await
    }

    async fn scan(
        &self,
        request: Request<wire::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let by = &Requester::of(&request);
        let is_consistent = request.get_ref().consistent;
        let call = ScanCall::try_from(request.into_inner()).map_err(invalid)?;
        let call = self.ctx.admit(&by.sender, call)?;
        self.check(call.header.cluster)?;
        let start = call.range.start.clone();
        let pages = if is_consistent {
            self.begin_consistent_scan(call, by).await?
        } else if call.one_moment && call.reverse {
            return Err(invalid("`one_moment` cannot be combined with `reverse`"));
        } else {
            self.begin_scan(call, by).await?
        };
        let pages = self.ctx.record_stream(by.sender.clone(), start, pages);
        Ok(Response::new(pages))
    }

    type WatchStream = WatchStream;

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<WatchStream>, Status> {
        let by = Requester::of(&request);
        let allow_partial = request.get_ref().allow_partial;
        let call = WatchCall::try_from(request.into_inner()).map_err(invalid)?;
        if self.ctx.topology.mode.is_standby() {
            self.ctx.lifecycle.sleep(STANDBY_WATCH_PAUSE).await;
        }
        let call = self.ctx.admit(&by.sender, call)?;
        self.check(call.header.cluster)?;
        let (sender, start) = (by.sender.clone(), call.range.start.clone());
        let messages = self.begin_watch(call, by).await?;
        // A watch that is older than the mode would show the rows of a standby.
        let topology = Arc::clone(&self.ctx.topology);
        let messages = messages.map(move |message| {
            if topology.mode.is_standby() {
                return Err(refusal_of_standby().into());
            }
            message
        });
        let messages = self.ctx.record_stream(sender, start, messages.boxed());
        Ok(crate::watch::runtime::body::respond(split_watch(
            messages,
            allow_partial,
        )))
    }

    async fn open_session(
        &self,
        request: Request<wire::OpenSessionRequest>,
    ) -> Result<Response<wire::OpenSessionResponse>, Status> {
        let by = &Requester::of(&request);
        let opened = self.open(request.into_inner(), by).await;
        opened.map(Response::new)
    }

    async fn close_session(
        &self,
        request: Request<wire::CloseSessionRequest>,
    ) -> Result<Response<wire::CloseSessionResponse>, Status> {
        let by = &Requester::of(&request);
        let closed = self.close(request.into_inner(), by).await;
        closed.map(Response::new)
    }

    async fn routes(
        &self,
        request: Request<wire::RoutesRequest>,
    ) -> Result<Response<wire::RoutesResponse>, Status> {
        let by = &Requester::of(&request);
        self.list_routes(request.into_inner(), by)
            .map(Response::new)
    }
}

/// The pages of routes that clients and peers ask for.
impl KvService {
    /// Returns a page of routes, and the first keys of the shards that the request names.
    pub(super) fn list_routes(
        &self,
        request: wire::RoutesRequest,
        by: &Requester,
    ) -> Result<wire::RoutesResponse, Status> {
        let named = request.shard_ids.clone();
        let call = RoutesCall::try_from(request).map_err(invalid)?;
        let call = self.ctx.admit(&by.sender, call)?;
        self.check(call.header.cluster)?;
        let topology = &self.ctx.topology;
        let most = call.chains_max.unwrap_or(ROUTES_MAX).clamp(1, ROUTES_MAX);
        let (start, end) = (call.start.clone(), None);
        let range = KeyRange { start, end };
        // The first chain may end before the range, and one more starts the next page.
        let mut chains = topology.chains_in(&range, most + 2);
        chains.retain(|chain| chain.range.overlap(&range).is_some());
        let next = chains.get(most).map(|first| first.range.start.clone());
        chains.truncate(most);
        let mut nodes = Vec::from_iter(chains.iter().flat_map(|chain| topology.nodes_of(chain)));
        nodes.sort_by_key(|node| node.node);
        nodes.dedup_by_key(|node| node.node);
        let page = RoutesPage {
            cluster: self.ctx.identity.cluster,
            chains,
            nodes,
            next,
        };
        let start_of = |shard_id| {
            let shard = ShardId::new(shard_id);
            let start_key = topology.first_key(shard);
            (start_key.is_some() || topology.is_forgotten(shard)).then_some(wire::ShardStart {
                shard_id,
                start_key,
            })
        };
        Ok(wire::RoutesResponse {
            shard_starts: named.into_iter().filter_map(start_of).collect(),
            ..(&page).into()
        })
    }
}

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

/// The service `Turns`: granted here if this node heads the shard of the keys, and otherwise by the
/// node that does.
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

/// Unary writes and batches: executed here if this node heads the shard of their first key, and
/// otherwise forwarded to the node that does.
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
            let named = (Op::of_command(&write.command), named_keys(&write.command));
            let _timer = self.ctx.time(&by.sender, named, Stage::Commit);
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
            if !response.found.is_empty() {
                self.ctx
                    .record_response(&by.sender, named_keys(&write.command), row_bytes);
            }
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
