//! The `Admin` service of a node, and its HTTP pages.

use std::sync::Arc;

use axum::Router;
#[cfg(feature = "testing")]
use axum::http::StatusCode;
use axum::routing::get;
use bytes::Bytes;
use catena_proto::wire;
use tonic::{Request, Response, Status};

use crate::runtime::base::clock;
use crate::runtime::control::alarms;
use crate::runtime::peer::duplicates;
use crate::runtime::state::misrouted::check_cluster_id;
use crate::runtime::state::shared::{Shard, Shared};
use crate::runtime::storage::measure;
use crate::runtime::storage::read_pool::Lane;

/// The `Admin` service.
pub(crate) struct AdminService {
    pub(crate) shared: Arc<Shared>,
    /// As the node was started with them.
    pub(crate) masters: Vec<String>,
}

#[tonic::async_trait]
impl wire::admin_server::Admin for AdminService {
    async fn node_status(
        &self,
        request: Request<wire::NodeStatusRequest>,
    ) -> Result<Response<wire::NodeStatusResponse>, Status> {
        let shared = &self.shared;
        check_cluster_id(shared, &request.get_ref().cluster_id).map_err(|r| r.to_status())?;
        let shards: Vec<_> = shared.shards.read().values().cloned().collect();
        let replicas: Vec<_> = shards.iter().filter_map(|s| replica_status(s)).collect();
        let fenced = shards.iter().filter_map(|shard| {
            let evidence = shard.replica.read().status(clock::now()).fenced?;
            Some(wire::Alarm {
                name: "REPLICA_FENCED".into(),
                since_ms: shard
                    .fenced_since_ms
                    .load(std::sync::atomic::Ordering::Relaxed),
                detail: format!("fenced: {evidence}"),
            })
        });
        let others = alarms::of_node(shared).into_iter();
        let others = others.map(|alarm| wire::Alarm {
            name: alarm.name.to_owned(),
            since_ms: alarm.since_ms,
            detail: alarm.detail,
        });
        let alarms = fenced.chain(others).collect();
        let uptime = clock::now().since(shared.started);
        let mut response = Response::new(wire::NodeStatusResponse {
            cluster_id: Bytes::copy_from_slice(&shared.me.cluster.to_bytes()),
            node_id: shared.me.node.get(),
            disk_id: Bytes::copy_from_slice(&shared.me.disk.to_bytes()),
            incarnation: shared.me.incarnation.get(),
            version: shared.myself.speaks.program.clone(),
            config: Some((&*shared.config()).into()),
            config_source: (*shared.config_source.lock()).to_owned(),
            replicas,
            alarms,
            uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
            masters: self.masters.clone(),
            settings_version: shared.settings.get().version.get(),
        });
        *response.metadata_mut() = duplicates::on_status(shared, request.metadata());
        Ok(response)
    }

    async fn measure_replicas(
        &self,
        request: Request<wire::MeasureReplicasRequest>,
    ) -> Result<Response<wire::MeasureReplicasResponse>, Status> {
        let request = request.into_inner();
        check_cluster_id(&self.shared, &request.cluster_id).map_err(|r| r.to_status())?;
        let shared = Arc::clone(&self.shared);
        let measure = move || measure::replicas(&shared, &request);
        let measured = self.shared.read_pool.run_background(Lane::Admin, measure);
        let replicas = measured
            .await
            .map_err(|why| Status::unavailable(why.to_string()))?
            .map_err(|why| Status::unavailable(why.to_string()))?;
        Ok(Response::new(wire::MeasureReplicasResponse { replicas }))
    }

    async fn change_node(
        &self,
        _: Request<wire::ChangeNodeRequest>,
    ) -> Result<Response<wire::ChangeNodeResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn why(
        &self,
        _: Request<wire::WhyRequest>,
    ) -> Result<Response<wire::WhyResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn master_status(
        &self,
        _: Request<wire::MasterStatusRequest>,
    ) -> Result<Response<wire::MasterStatusResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn change_chain(
        &self,
        _: Request<wire::ChangeChainRequest>,
    ) -> Result<Response<wire::ChangeChainResponse>, Status> {
        Err(self.not_a_master())
    }

    type EventsStream = futures::stream::Empty<Result<wire::ControlEvent, Status>>;

    async fn events(
        &self,
        _: Request<wire::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        Err(self.not_a_master())
    }

    async fn switch_controller(
        &self,
        _: Request<wire::SwitchControllerRequest>,
    ) -> Result<Response<wire::SwitchControllerResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn list_settings(
        &self,
        _: Request<wire::ListSettingsRequest>,
    ) -> Result<Response<wire::ListSettingsResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn change_settings(
        &self,
        _: Request<wire::ChangeSettingsRequest>,
    ) -> Result<Response<wire::ChangeSettingsResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn change_masters(
        &self,
        _: Request<wire::ChangeMastersRequest>,
    ) -> Result<Response<wire::ChangeMastersResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn thaw_masters(
        &self,
        _: Request<wire::ThawMastersRequest>,
    ) -> Result<Response<wire::ThawMastersResponse>, Status> {
        Err(self.not_a_master())
    }

    type BackupStream = futures::stream::Empty<Result<wire::BackupPiece, Status>>;

    async fn backup(
        &self,
        _: Request<wire::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        Err(self.not_a_master())
    }

    async fn rollout_status(
        &self,
        _: Request<wire::RolloutStatusRequest>,
    ) -> Result<Response<wire::RolloutStatusResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn change_rollout(
        &self,
        _: Request<wire::ChangeRolloutRequest>,
    ) -> Result<Response<wire::ChangeRolloutResponse>, Status> {
        Err(self.not_a_master())
    }
}

impl AdminService {
    fn not_a_master(&self) -> Status {
        let node = self.shared.me.node;
        Status::unimplemented(format!("this is node {node}: a master answers that"))
    }
}

fn replica_status(shard: &Shard) -> Option<wire::ReplicaStatus> {
    let replica = shard.replica.read();
    let chain = replica.chain().filter(|_| !replica.is_deleted())?;
    let status = replica.status(clock::now());
    Some(wire::ReplicaStatus {
        chain: Some(chain.into()),
        role: status.standing.as_str().to_owned(),
        in_sync: status.in_sync,
        synced: status.synced,
        serving_reads: status.serving_reads,
        last_seq: status.last.get(),
        durable_seq: status.durable.get(),
        commit_seq: status.commit.get(),
        applied_seq: status.applied.get(),
        why: status.why,
        fenced: status.fenced.is_some(),
        pending_bytes: status.pending_bytes as u64,
        catching_up: status.catching_up.map(|run| wire::CatchingUp {
            bytes: run.bytes,
            all_bytes: run.bytes_all,
            bytes_per_s: run.bytes_per_s,
            left_ms: run
                .left
                .map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
        }),
        copied_log_bytes: status.copied.log_bytes,
        copied_state_bytes: status.copied.state_bytes,
    })
}

/// Returns the node's own HTTP routes: `/metrics`, and the fault switches of a testing build.
pub(crate) fn routes(shared: Arc<Shared>) -> Router {
    #[cfg(feature = "testing")]
    let (switched, harmed) = (Arc::clone(&shared), Arc::clone(&shared));
    let router = Router::new().route(
        "/metrics",
        get(move || {
            let text = crate::runtime::base::metrics::render(&shared);
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            async move { ([(axum::http::header::CONTENT_TYPE, kind)], text) }
        }),
    );
    #[cfg(feature = "testing")]
    let router = router.route(
        "/debug/testing/refuse-configs",
        axum::routing::post(move |uri: axum::http::Uri| {
            let query = uri.query().unwrap_or_default();
            let answer = match crate::runtime::config::fault_switch::set_by_query(&switched, query)
            {
                Ok(said) => (StatusCode::OK, said),
                Err(why) => (StatusCode::BAD_REQUEST, format!("{why}\n")),
            };
            async move { answer }
        }),
    );
    #[cfg(feature = "testing")]
    let router = router.route(
        "/debug/testing/harm-row",
        axum::routing::post(move |uri: axum::http::Uri| {
            let query = uri.query().unwrap_or_default().to_owned();
            let harmed = Arc::clone(&harmed);
            async move {
                let answer = tokio::task::spawn_blocking(move || {
                    crate::runtime::config::failpoints::row_by_query(&harmed, &query)
                });
                match answer.await {
                    Ok(Ok(())) => (StatusCode::OK, "done\n".to_owned()),
                    Ok(Err(why)) => (StatusCode::NOT_FOUND, format!("{why}\n")),
                    Err(why) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n")),
                }
            }
        }),
    );
    #[cfg(feature = "testing")]
    let router = router
        .route(
            "/debug/testing/hold-reads",
            axum::routing::post(|| async { crate::engine::hold_reads(true) }),
        )
        .route(
            "/debug/testing/release-reads",
            axum::routing::post(|| async { crate::engine::hold_reads(false) }),
        );
    #[cfg(feature = "testing")]
    let router = router.merge(catena_daemon::failpoints::routes());
    router
}

/// Resolves when the node is asked to stop.
pub(crate) async fn stopped(mut stop: tokio::sync::watch::Receiver<bool>) {
    // The sender lives as long as the node; if it is gone, so is the node.
    let _ = stop.wait_for(|stop| *stop).await;
}
