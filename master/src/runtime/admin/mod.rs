//! The `Admin` service of a master.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::redirect;
use catena_proto::wire;
use futures::Stream;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::plan::chains::{Asked, Question};
use super::subscriptions::Heard;
use super::view::{self, ANSWER_WITHIN, LeaderView};
use super::{Inner, clock};
use {masters, rollouts, settings};
use crate::control::{NoThing, Thing};
use crate::raft::ProposeError;
use crate::state::{Applied, CONTROLLERS, Change, Command, Controller, Event};

/// Events that wait for one follower.
const EVENTS_MAX: usize = 256;

/// The `Admin` service.
pub(crate) struct AdminService {
    pub(crate) inner: Arc<Inner>,
    pub(crate) heard: mpsc::Sender<Heard>,
}

#[tonic::async_trait]
impl wire::admin_server::Admin for AdminService {
    async fn node_status(
        &self,
        _: Request<wire::NodeStatusRequest>,
    ) -> Result<Response<wire::NodeStatusResponse>, Status> {
        let master = self.inner.me;
        Err(Status::unimplemented(format!(
            "this is master {master}: a node answers that"
        )))
    }

    async fn master_status(
        &self,
        request: Request<wire::MasterStatusRequest>,
    ) -> Result<Response<wire::MasterStatusResponse>, Status> {
        let inner = &self.inner;
        inner.check_cluster_bytes(&request.get_ref().cluster_id)?;
        let (metrics, state) = (inner.raft.metrics(), inner.state());
        let view = self.view().await;
        let (leader_id, leader_addr) = metrics
            .leader
            .map_or((0, String::new()), |(id, addr)| (id.get(), addr));
        Ok(Response::new(wire::MasterStatusResponse {
            cluster_id: Bytes::copy_from_slice(&inner.cluster.to_bytes()),
            master_id: inner.me.get(),
            role: metrics.role.to_owned(),
            term: metrics.term,
            applied: metrics.applied,
            leader_id,
            leader_addr,
            masters: inner.raft.members(),
            config: state.config().map(|config| (&**config).into()),
            nodes: view.nodes,
            alarms: view::alarms(&state)
                .into_iter()
                .chain(view.rollout_hold)
                .chain(masters::unreachable_alarms(inner))
                .collect(),
            paused_controllers: CONTROLLERS
                .iter()
                .filter(|name| state.is_paused(name))
                .map(|name| (*name).to_owned())
                .collect(),
            chains: view.chains,
            uptime_ms: u64::try_from(clock::now().since(inner.started).as_millis())
                .unwrap_or(u64::MAX),
        }))
    }

    async fn change_chain(
        &self,
        request: Request<wire::ChangeChainRequest>,
    ) -> Result<Response<wire::ChangeChainResponse>, Status> {
        self.inner
            .check_cluster_bytes(&request.get_ref().cluster_id)?;
        self.ask(request.into_inner(), Asked::Chain).await
    }

    async fn change_node(
        &self,
        request: Request<wire::ChangeNodeRequest>,
    ) -> Result<Response<wire::ChangeNodeResponse>, Status> {
        self.inner
            .check_cluster_bytes(&request.get_ref().cluster_id)?;
        self.ask(request.into_inner(), Asked::Node).await
    }

    async fn why(
        &self,
        request: Request<wire::WhyRequest>,
    ) -> Result<Response<wire::WhyResponse>, Status> {
        let request = request.into_inner();
        self.inner.check_cluster_bytes(&request.cluster_id)?;
        self.inner.check_leading()?;
        let thing: Thing = request
            .thing
            .parse()
            .map_err(|why: NoThing| Status::invalid_argument(why.to_string()))?;
        let (answer, answered) = oneshot::channel();
        let gone = || Status::unavailable("the master stops");
        let wondered = Heard::Wondered(thing, answer);
        self.heard.send(wondered).await.map_err(|_| gone())?;
        let answer = tokio::time::timeout(ANSWER_WITHIN, answered).await;
        let answer = answer.map_err(|_| gone())?;
        let why = answer.map_err(|_| self.inner.not_leader())?;
        let why = why.ok_or_else(|| redirect::no_such(format!("there is no {thing}")))?;
        Ok(Response::new(wire::WhyResponse {
            thing: thing.to_string(),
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
        let master = self.inner.me;
        Err(Status::unimplemented(format!(
            "this is master {master}: a node answers that"
        )))
    }

    type EventsStream = Pin<Box<dyn Stream<Item = Result<wire::ControlEvent, Status>> + Send>>;

    async fn events(
        &self,
        request: Request<wire::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let request = request.into_inner();
        self.inner.check_cluster_bytes(&request.cluster_id)?;
        self.inner.check_leading()?;
        let (out, events) = mpsc::channel(EVENTS_MAX);
        let mut states = self.inner.raft.states();
        let stopped = self.inner.stopped();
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
                    if out.send(Ok(event_to_wire(event))).await.is_err() {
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
        let request = request.into_inner();
        self.inner.check_cluster_bytes(&request.cluster_id)?;
        if !CONTROLLERS.contains(&request.name.as_str()) {
            return Err(redirect::no_such(format!(
                "there is no controller `{}`; there is: {}",
                request.name,
                CONTROLLERS.join(", ")
            )));
        }
        let command = Command {
            at: clock::wall(),
            by: Controller::Operator,
            cause: "an operator asked for it".to_owned(),
            change: Change::SwitchController {
                name: request.name,
                paused: request.paused,
            },
        };
        match self.inner.raft.propose(command).await {
            Ok(Applied::Refused(why)) => Err(redirect::change_refused(why.to_string())),
            Ok(_) => Ok(Response::new(wire::SwitchControllerResponse {})),
            Err(why) => Err(self.inner.unproposed(&why)),
        }
    }

    async fn list_settings(
        &self,
        request: Request<wire::ListSettingsRequest>,
    ) -> Result<Response<wire::ListSettingsResponse>, Status> {
        let inner = &self.inner;
        inner.check_cluster_bytes(&request.get_ref().cluster_id)?;
        inner.check_leading()?;
        Ok(Response::new(settings::list(&inner.state())))
    }

    async fn change_settings(
        &self,
        request: Request<wire::ChangeSettingsRequest>,
    ) -> Result<Response<wire::ChangeSettingsResponse>, Status> {
        let inner = &self.inner;
        inner.check_cluster_bytes(&request.get_ref().cluster_id)?;
        inner.check_leading()?;
        let changed = settings::change(inner, request.into_inner()).await?;
        Ok(Response::new(changed))
    }

    async fn change_masters(
        &self,
        request: Request<wire::ChangeMastersRequest>,
    ) -> Result<Response<wire::ChangeMastersResponse>, Status> {
        let inner = &self.inner;
        inner.check_cluster_bytes(&request.get_ref().cluster_id)?;
        inner.check_leading()?;
        let changed = masters::change(inner, request.into_inner()).await?;
        Ok(Response::new(changed))
    }

    async fn thaw_masters(
        &self,
        request: Request<wire::ThawMastersRequest>,
    ) -> Result<Response<wire::ThawMastersResponse>, Status> {
        let inner = &self.inner;
        inner.check_cluster_bytes(&request.get_ref().cluster_id)?;
        inner.check_leading()?;
        let chains = self.view().await.chains;
        let waits_for = chains.into_iter().map(|chain| chain.why);
        let waits_for = waits_for.filter(|why| !why.is_empty()).collect();
        masters::thaw(inner, request.get_ref().dry_run).await?;
        Ok(Response::new(wire::ThawMastersResponse { waits_for }))
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<wire::BackupPiece, Status>> + Send>>;

    async fn backup(
        &self,
        request: Request<wire::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let inner = &self.inner;
        inner.check_cluster_bytes(&request.get_ref().cluster_id)?;
        inner.check_leading()?;
        let (out, pieces) = mpsc::channel(1);
        let inner = Arc::clone(inner);
        tokio::spawn(async move {
            let written = masters::backup(&inner).await;
            let pieces = match written {
                Ok(pieces) => pieces.into_iter().map(Ok).collect(),
                Err(why) => vec![Err(why)],
            };
            for piece in pieces {
                if out.send(piece).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(pieces))))
    }

    async fn rollout_status(
        &self,
        request: Request<wire::RolloutStatusRequest>,
    ) -> Result<Response<wire::RolloutStatusResponse>, Status> {
        let inner = &self.inner;
        inner.check_cluster_bytes(&request.get_ref().cluster_id)?;
        inner.check_leading()?;
        let rollout = self.view().await.rollout;
        Ok(Response::new(wire::RolloutStatusResponse { rollout }))
    }

    async fn change_rollout(
        &self,
        request: Request<wire::ChangeRolloutRequest>,
    ) -> Result<Response<wire::ChangeRolloutResponse>, Status> {
        let inner = &self.inner;
        inner.check_cluster_bytes(&request.get_ref().cluster_id)?;
        inner.check_leading()?;
        let rollout = rollouts::change(inner, request.into_inner()).await?;
        Ok(Response::new(wire::ChangeRolloutResponse { rollout }))
    }
}

impl AdminService {
    /// Has the leader's loop plan and carry out what an operator wants.
    async fn ask<Q, R>(
        &self,
        request: Q,
        asked: fn(Question<Q, R>) -> Asked,
    ) -> Result<Response<R>, Status> {
        self.inner.check_leading()?;
        let (answer, answered) = oneshot::channel();
        let asked = Heard::Asked(asked(Question { request, answer }));
        let gone = || Status::unavailable("the master stops");
        self.heard.send(asked).await.map_err(|_| gone())?;
        match tokio::time::timeout(ANSWER_WITHIN, answered).await {
            Ok(Ok(answer)) => answer.map(Response::new),
            // The loop drops what was asked when another master took over.
            Ok(Err(_)) => Err(self.inner.not_leader()),
            Err(_) => Err(Status::deadline_exceeded(
                "no majority of the masters answered: the change may or may not be made; see `catena events`",
            )),
        }
    }

    async fn view(&self) -> LeaderView {
        LeaderView::ask(&self.inner, &self.heard).await
    }
}

impl Inner {
    /// What a client hears when a command was not proposed.
    pub(crate) fn unproposed(&self, why: &ProposeError) -> Status {
        match why {
            ProposeError::NotLeader { .. } => self.not_leader(),
            other => Status::unavailable(other.to_string()),
        }
    }
}

fn event_to_wire(event: Event) -> wire::ControlEvent {
    wire::ControlEvent {
        no: event.no,
        at_ms: event.at.0,
        controller: event.by.as_str().to_owned(),
        cause: event.cause,
        action: event.action,
        subject: event.subject,
        config_version: event.version.get(),
    }
}
