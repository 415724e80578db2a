//! The gRPC service `Admin` of a master, which handles operators' requests.

pub(super) mod audit_log;
pub(super) mod copies;
pub(super) mod masters;
pub(super) mod quotas;
mod settings;
pub(super) mod shards;
pub(crate) mod standby;
pub(super) mod stops;

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::redirect;
use catena_proto::time::Mono;
use catena_proto::wire;
use futures::Stream;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::audit::{OPERATOR_CAUSE, Operator};
use super::clock;
use super::context::MasterContext;
use super::inbox::{LEADER_RESPONSE_TIMEOUT, LeaderEvent, request_view};
use super::plan::{ChangeRequest, PendingRequest};
use super::view::{self, LeaderView};
use crate::control::{ParseTargetError, Target};
use crate::state::{CONTROLLERS, Change, Command, Controller, Event};

/// The number of events buffered for one client that follows the event log.
const EVENTS_MAX: usize = 256;

#[derive(Clone)]
pub(crate) struct AdminService {
    pub(crate) context: Arc<MasterContext>,
    pub(crate) inbox: mpsc::Sender<LeaderEvent>,
    /// The start time of this process, for its uptime.
    pub(crate) started: Mono,
}

#[tonic::async_trait]
impl wire::admin_server::Admin for AdminService {
    async fn node_status(
        &self,
        _: Request<wire::NodeStatusRequest>,
    ) -> Result<Response<wire::NodeStatusResponse>, Status> {
        let master = self.context.me;
        Err(Status::unimplemented(format!(
            "this is master {master}: send this request to a node"
        )))
    }

    async fn master_status(
        &self,
        request: Request<wire::MasterStatusRequest>,
    ) -> Result<Response<wire::MasterStatusResponse>, Status> {
        let context = &self.context;
        context.check_cluster_bytes(&request.get_ref().cluster_id)?;
        let (metrics, state) = (context.raft.metrics(), context.state());
        let speaks = Some(context.raft.speaks().into());
        if request.get_ref().levels_only {
            let config = state.config().map(|config| wire::ClusterConfig {
                level: config.level.get(),
                ..wire::ClusterConfig::default()
            });
            return Ok(Response::new(wire::MasterStatusResponse {
                config,
                speaks,
                ..wire::MasterStatusResponse::default()
            }));
        }
        let view = self.view().await;
        let (leader_id, leader_addr) = metrics
            .leader
            .map_or((0, String::new()), |(id, addr)| (id.get(), addr));
        Ok(Response::new(wire::MasterStatusResponse {
            cluster_id: Bytes::copy_from_slice(&context.cluster.to_bytes()),
            master_id: context.me.get(),
            role: metrics.role.to_owned(),
            term: metrics.term,
            applied: metrics.applied,
            leader_id,
            leader_addr,
            masters: context.raft.members(),
            config: state.config().map(|config| (&**config).into()),
            nodes: view.nodes,
            alarms: view::alarms(&state)
                .into_iter()
                .chain(view.rollout_hold)
                .chain(view.quotas.iter().flat_map(view::quotas::QuotaView::alarms))
                .chain(masters::unreachable_alarms(context))
                .chain(masters::security_alarms(context))
                .chain(masters::bootstrap_alarm(context))
                .collect(),
            paused_controllers: CONTROLLERS
                .iter()
                .filter(|name| state.is_paused(name))
                .map(|name| (*name).to_owned())
                .collect(),
            chains: view.chains,
            scaling: view.scaling,
            quota_use: view.quotas.map(|quotas| quotas.used.into()),
            master_stops: view.master_stops,
            speaks,
            uptime_ms: u64::try_from(clock::now().since(self.started).as_millis())
                .unwrap_or(u64::MAX),
        }))
    }

    async fn change_chain(
        &self,
        request: Request<wire::ChangeChainRequest>,
    ) -> Result<Response<wire::ChangeChainResponse>, Status> {
        self.context
            .check_cluster_bytes(&request.get_ref().cluster_id)?;
        self.submit(request, ChangeRequest::Chain).await
    }

    async fn change_node(
        &self,
        request: Request<wire::ChangeNodeRequest>,
    ) -> Result<Response<wire::ChangeNodeResponse>, Status> {
        self.context
            .check_cluster_bytes(&request.get_ref().cluster_id)?;
        self.submit(request, ChangeRequest::Node).await
    }

    async fn why(
        &self,
        request: Request<wire::WhyRequest>,
    ) -> Result<Response<wire::WhyResponse>, Status> {
        let request = request.into_inner();
        self.context.check_cluster_bytes(&request.cluster_id)?;
        self.context.check_leading()?;
        let target: Target = request
            .thing
            .parse()
            .map_err(|why: ParseTargetError| Status::invalid_argument(why.to_string()))?;
        let (reply, replied) = oneshot::channel();
        let gone = || Status::unavailable("the master is shutting down");
        let event = LeaderEvent::Explain(target, reply);
        self.inbox.send(event).await.map_err(|_| gone())?;
        let reply = tokio::time::timeout(LEADER_RESPONSE_TIMEOUT, replied).await;
        let reply = reply.map_err(|_| gone())?;
        let why = reply.map_err(|_| self.context.not_leader())?;
        let state = self.context.state();
        let why = why.ok_or_else(|| match target {
            Target::Chain(shard)
                if state
                    .config()
                    .is_some_and(|config| config.retired.contains_key(&shard)) =>
            {
                redirect::no_such(state.no_shard(shard).to_string())
            }
            _ => redirect::no_such(format!("there is no {target}")),
        })?;
        Ok(Response::new(wire::WhyResponse {
            thing: target.to_string(),
            state: why.state,
            waits_for: why.waits_for,
            blocked_by: why.blocked_by,
            budgets: why.budgets,
            to_do: why.to_do,
        }))
    }

    async fn measure_replicas(
        &self,
        _: Request<wire::MeasureReplicasRequest>,
    ) -> Result<Response<wire::MeasureReplicasResponse>, Status> {
        let master = self.context.me;
        Err(Status::unimplemented(format!(
            "this is master {master}: send this request to a node"
        )))
    }

    type EventsStream = Pin<Box<dyn Stream<Item = Result<wire::ControlEvent, Status>> + Send>>;

    async fn events(
        &self,
        request: Request<wire::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let request = request.into_inner();
        self.context.check_cluster_bytes(&request.cluster_id)?;
        self.context.check_leading()?;
        let (out, events) = mpsc::channel(EVENTS_MAX);
        let mut states = self.context.raft.states();
        let stopped = self.context.stopped();
        tokio::spawn(async move {
            let mut after = request.after_no;
            let mut limit = match request.limit {
                0 => usize::MAX,
                limit => limit as usize,
            };
            tokio::pin!(stopped);
            loop {
                let state = Arc::clone(&states.borrow_and_update());
                let fresh: Vec<Event> = state
                    .events()
                    .rev()
                    .take_while(|event| event.no > after)
                    .take(limit)
                    .cloned()
                    .collect();
                limit = usize::MAX;
                for event in fresh.into_iter().rev() {
                    after = event.no;
                    let actor = state.actor_of(event.no).unwrap_or_default();
                    if out.send(Ok(event_to_wire(event, actor))).await.is_err() {
                        return;
                    }
                }
                if !request.follow {
                    return;
                }
                tokio::select! {
                    changed = states.changed() => if changed.is_err() { return },
                    () = out.closed() => return,
                    () = &mut stopped => return,
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(events))))
    }

    async fn switch_controller(
        &self,
        request: Request<wire::SwitchControllerRequest>,
    ) -> Result<Response<wire::SwitchControllerResponse>, Status> {
        let (operator, request) = (Operator::of(&request), request.into_inner());
        self.context.check_cluster_bytes(&request.cluster_id)?;
        if !CONTROLLERS.contains(&request.name.as_str()) {
            return Err(redirect::no_such(format!(
                "there is no controller `{}`; the controllers are: {}",
                request.name,
                CONTROLLERS.join(", ")
            )));
        }
        let command = Command {
            at: clock::wall(),
            by: Controller::Operator,
            cause: OPERATOR_CAUSE.to_owned(),
            change: Change::SwitchController {
                name: request.name,
                paused: request.paused,
            },
        };
        operator.propose(&self.context, command).await?;
        Ok(Response::new(wire::SwitchControllerResponse {}))
    }

    async fn list_settings(
        &self,
        request: Request<wire::ListSettingsRequest>,
    ) -> Result<Response<wire::ListSettingsResponse>, Status> {
        let context = &self.context;
        context.check_cluster_bytes(&request.get_ref().cluster_id)?;
        context.check_leading()?;
        Ok(Response::new(settings::list(&context.state())))
    }

    async fn change_settings(
        &self,
        request: Request<wire::ChangeSettingsRequest>,
    ) -> Result<Response<wire::ChangeSettingsResponse>, Status> {
        let context = &self.context;
        context.check_cluster_bytes(&request.get_ref().cluster_id)?;
        context.check_leading()?;
        let operator = Operator::of(&request);
        let changed = settings::change(context, &operator, request.into_inner()).await?;
        Ok(Response::new(changed))
    }

    async fn change_masters(
        &self,
        request: Request<wire::ChangeMastersRequest>,
    ) -> Result<Response<wire::ChangeMastersResponse>, Status> {
        let context = &self.context;
        context.check_cluster_bytes(&request.get_ref().cluster_id)?;
        context.check_leading()?;
        let operator = Operator::of(&request);
        let changed = masters::change(context, &operator, request.into_inner()).await?;
        Ok(Response::new(changed))
    }

    async fn thaw_masters(
        &self,
        request: Request<wire::ThawMastersRequest>,
    ) -> Result<Response<wire::ThawMastersResponse>, Status> {
        let context = &self.context;
        context.check_cluster_bytes(&request.get_ref().cluster_id)?;
        context.check_leading()?;
        let chains = self.view().await.chains;
        let waits_for = chains.into_iter().map(|chain| chain.why);
        let waits_for = waits_for.filter(|why| !why.is_empty()).collect();
        masters::thaw(context, &Operator::of(&request), request.get_ref().dry_run).await?;
        Ok(Response::new(wire::ThawMastersResponse { waits_for }))
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<wire::BackupPiece, Status>> + Send>>;

    async fn backup(
        &self,
        request: Request<wire::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let context = &self.context;
        context.check_cluster_bytes(&request.get_ref().cluster_id)?;
        context.check_leading()?;
        let operator = Operator::of(&request);
        operator
            .record(context, "backup", "cluster".to_owned())
            .await?;
        let (out, chunks) = mpsc::channel(1);
        let context = Arc::clone(context);
        tokio::spawn(async move {
            let written = masters::backup(&context).await;
            let chunks = match written {
                Ok(chunks) => chunks.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error)],
            };
            for chunk in chunks {
                if out.send(chunk).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(chunks))))
    }

    async fn rollout_status(
        &self,
        request: Request<wire::RolloutStatusRequest>,
    ) -> Result<Response<wire::RolloutStatusResponse>, Status> {
        let context = &self.context;
        context.check_cluster_bytes(&request.get_ref().cluster_id)?;
        context.check_leading()?;
        let rollout = self.view().await.rollout;
        Ok(Response::new(wire::RolloutStatusResponse { rollout }))
    }

    async fn change_rollout(
        &self,
        request: Request<wire::ChangeRolloutRequest>,
    ) -> Result<Response<wire::ChangeRolloutResponse>, Status> {
        let context = &self.context;
        context.check_cluster_bytes(&request.get_ref().cluster_id)?;
        context.check_leading()?;
        let operator = Operator::of(&request);
        let rollout = settings::change_rollout(context, &operator, request.into_inner()).await?;
        Ok(Response::new(wire::ChangeRolloutResponse { rollout }))
    }
}

impl AdminService {
    /// Sends a change to the leader task, which plans and executes it, and waits for the result.
    async fn submit<Q, R>(
        &self,
        request: Request<Q>,
        wrap: fn(PendingRequest<Q, R>) -> ChangeRequest,
    ) -> Result<Response<R>, Status> {
        self.context.check_leading()?;
        let (reply, replied) = oneshot::channel();
        let (operator, request) = (Operator::of(&request), request.into_inner());
        let event = LeaderEvent::ChangeRequest(wrap(PendingRequest {
            request,
            operator,
            received: clock::now(),
            reply,
        }));
        let gone = || Status::unavailable("the master is shutting down");
        self.inbox.send(event).await.map_err(|_| gone())?;
        match tokio::time::timeout(LEADER_RESPONSE_TIMEOUT, replied).await {
            Ok(Ok(reply)) => reply.map(Response::new),
            // The leader task drops pending requests when it loses leadership.
            Ok(Err(_)) => Err(self.context.not_leader()),
            Err(_) => Err(Status::deadline_exceeded(
                "no majority of the masters responded, so the change may or may not be \
                 applied; see `catena events`",
            )),
        }
    }

    async fn view(&self) -> LeaderView {
        request_view(&self.context, &self.inbox).await
    }
}

fn event_to_wire(event: Event, actor: &str) -> wire::ControlEvent {
    wire::ControlEvent {
        actor: actor.to_owned(),
        no: event.no,
        at_ms: event.at.0,
        controller: event.by.as_str().to_owned(),
        cause: event.cause,
        action: event.action,
        subject: event.subject,
        config_version: event.version.get(),
    }
}
