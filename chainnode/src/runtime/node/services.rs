//! The gRPC and HTTP servers of a node: the services on each port and their admission control.

use std::sync::Arc;

use catena_daemon::health::Health;
use catena_proto::errors::Reason;
use catena_proto::stop::Process;
use catena_proto::{limits, wire};
use catena_transport::{Callers, Http2Settings, Routes, admission_with_bytes_max};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::StartError;
use super::components::Components;
use crate::control::readiness::StartPhase;
use crate::runtime::access::sync::AccessSyncService;
use crate::runtime::admin::compaction::MaintenanceService;
use crate::runtime::admin::load::LoadService;
use crate::runtime::admin::metrics_page::{
    MetricsContext, {self},
};
use crate::runtime::admin::readiness::{
    ReadinessContext, {self},
};
use crate::runtime::admin::recovery::RecoveryService;
use crate::runtime::admin::service::{AdminContext, AdminService};
use crate::runtime::base::grpc::WINDOW_BYTES;
use crate::runtime::base::limits::STREAMS_MAX;
use crate::runtime::config::store::ConfigStore;
use crate::runtime::peer::inbound::ChainService;
use crate::runtime::peer::light_clients::SharesService;
use crate::runtime::peer::sentinels::{ProbeHandler, SentinelService};
use crate::runtime::server::forward::Forwarder;
use crate::runtime::server::measured::Measured;
use crate::runtime::server::pipe::PipeService;
use crate::runtime::server::unary::kv::KvService;
use crate::runtime::server::unary::service::ChargedKv;
use crate::runtime::server::{ServerContext, listener};
use crate::space::eviction::runtime::members::RecencyService;
use crate::watch::history::runtime::service::HistoryService;

/// The HTTP/2 frame size. Each HTTP/2 frame is one socket write, so a pipe frame or a typical link
/// frame should fit into one.
const HTTP2_FRAME_BYTES: u32 = limits::PIPE_FRAME_BYTES_MAX as u32;

/// Starts the HTTP server, and returns the health state that the gRPC server shares with it.
#[cfg_attr(
    not(feature = "testing"),
    allow(unused_variables, reason = "only failpoints use `configs`")
)]
pub(super) async fn start_http(
    parts: &Components,
    configs: &Arc<ConfigStore>,
    socket: TcpListener,
    (extra_routes, extra_metrics): (axum::Router, Arc<Registry>),
    (masters, phase): (Vec<String>, StartPhase),
    stop: watch::Receiver<bool>,
) -> Result<(Health, metrics_page::MetricsPage), StartError> {
    let probed = Arc::new(ReadinessContext {
        identity: parts.identity,
        security: parts.security.clone(),
        lifecycle: Arc::clone(&parts.lifecycle),
        topology: Arc::clone(&parts.topology),
        disk: Arc::clone(&parts.disk),
        phase: phase.into(),
    });
    catena_daemon::essential::spawn("readiness", readiness::settle(Arc::clone(&probed)));
    let health = Health::new(move || readiness::check(&probed), stop);
    let (routes, page) = metrics_page::route(MetricsContext {
        identity: parts.identity,
        security: parts.security.clone(),
        topology: Arc::clone(&parts.topology),
        replies: Arc::clone(&parts.replies),
        signals: Arc::clone(&parts.signals),
        metrics: Arc::clone(&parts.metrics),
        storage: Arc::clone(&parts.storage),
        space: Arc::clone(&parts.space),
        throttle: Arc::clone(&parts.throttle),
        corruption: Arc::clone(&parts.corruption),
        backup: parts.backup.clone(),
        watches: Arc::clone(&parts.watches),
        extra_metrics,
    });
    let (me, topology) = (parts.identity, Arc::clone(&parts.topology));
    let routes = routes.merge(catena_daemon::may_stop_routes(
        (me.cluster, Process::Node(me.node)),
        parts.security.clone(),
        move || {
            let config = topology.config();
            let current = config.masters.iter().map(|info| &info.addr);
            current.chain(&masters).cloned().collect()
        },
    ));
    #[cfg(feature = "testing")]
    let routes = routes.merge(crate::runtime::admin::failpoints::routes(
        Arc::clone(configs),
        Arc::clone(&parts.storage),
        Arc::clone(&parts.topology),
    ));
    catena_daemon::http::start(
        socket,
        listener::http_pool(),
        parts.security.clone(),
        routes.merge(extra_routes),
        health.clone(),
    )
    .await
    .map_err(StartError::Thread)?;
    Ok((health, page))
}

/// Returns the gRPC server, which runs until `stop` is set.
pub(super) fn serve_grpc(
    parts: &Components,
    ctx: Arc<ServerContext>,
    configs: Arc<ConfigStore>,
    masters: Vec<String>,
    socket: TcpListener,
    (health, probe_handler): (Health, Option<Arc<dyn ProbeHandler>>),
    stop: watch::Receiver<bool>,
) -> impl Future<Output = ()> + Send + use<> {
    let metrics = Arc::clone(&parts.metrics);
    let name = format!("node {}", parts.identity.node);
    let admission = admission_with_bytes_max(name, parts.admission.calls_bytes(), move || {
        metrics.record_refusal(Reason::Overloaded.as_str());
    });
    let pipe = PipeService(Arc::clone(&ctx));
    let forwarder = Forwarder::new(
        parts.identity,
        parts.traffic.clone(),
        parts.security.clone(),
        Arc::clone(&parts.topology),
    );
    let recovery = wire::recovery_server::RecoveryServer::new(RecoveryService(Arc::clone(&ctx)));
    let kv = KvService { ctx, forwarder };
    let restore = wire::restore_server::RestoreServer::new(kv.clone())
        .max_decoding_message_size(limits::UNARY_BYTES_MAX);
    let turns = wire::turns_server::TurnsServer::new(kv.clone())
        .max_decoding_message_size(limits::UNARY_BYTES_MAX);
    let audit = wire::audit_server::AuditServer::new(kv.clone());
    let snapshots = wire::snapshots_server::SnapshotsServer::new(kv.clone());
    let kv = ChargedKv::new(kv);
    let links = ChainService::new(
        parts.peer_context(),
        configs,
        parts.repair_context(),
        Arc::clone(&parts.log),
    );
    let chain = wire::chain_server::ChainServer::new(links.clone())
        .max_decoding_message_size(limits::LINK_FRAME_BYTES_MAX);
    let access = AccessSyncService::server(Arc::clone(&parts.access), Arc::clone(&parts.lifecycle));
    let history = HistoryService::server(Arc::clone(&parts.history));
    let usage = Arc::clone(&parts.usage).server();
    let recency = RecencyService::server(parts.identity.cluster, Arc::clone(&parts.topology));
    let sentinels = SentinelService::server(parts.identity.cluster, probe_handler);
    let shares = wire::shares_server::SharesServer::new(SharesService {
        cluster: parts.identity.cluster,
        traffic: parts.traffic.clone(),
        topology: Arc::clone(&parts.topology),
    });
    let load = LoadService::server(parts.identity, Arc::clone(&parts.load));
    let maintenance = MaintenanceService::new(
        parts.identity,
        Arc::clone(&parts.lifecycle),
        Arc::clone(&parts.topology),
        Arc::clone(&parts.storage),
        Arc::clone(&parts.corruption),
    );
    let maintenance = wire::maintenance_server::MaintenanceServer::new(maintenance);
    let ctx = Arc::new(AdminContext {
        identity: parts.identity,
        advertised: parts.advertised.clone(),
        security: parts.security.clone(),
        lifecycle: Arc::clone(&parts.lifecycle),
        topology: Arc::clone(&parts.topology),
        settings: Arc::clone(&parts.settings),
        storage: Arc::clone(&parts.storage),
        space: Arc::clone(&parts.space),
        corruption: Arc::clone(&parts.corruption),
        backup: parts.backup.clone(),
        duplicates: Arc::clone(&parts.duplicates),
        metrics: Arc::clone(&parts.metrics),
        load: Arc::clone(&parts.load),
    });
    let admin = wire::admin_server::AdminServer::new(AdminService { ctx, masters });
    let settings = Http2Settings {
        window_bytes: Some(WINDOW_BYTES),
        frame_bytes: Some(HTTP2_FRAME_BYTES),
        streams_max: Some(STREAMS_MAX),
    };
    let requests = || Arc::clone(&parts.metrics.requests);
    let routes = Routes::default()
        .add_service(Measured(admission.guard(kv, Callers::Clients), requests()))
        .add_service(Measured(
            admission.guard(restore, Callers::Clients),
            requests(),
        ))
        .add_service(Measured(
            admission.guard(pipe.clone(), Callers::Pipes),
            requests(),
        ))
        .add_service(Measured(
            admission.guard(turns, Callers::Clients),
            requests(),
        ))
        .add_service(admission.guard(audit, Callers::Clients))
        .add_service(health.grpc_service())
        .add_service(admission.guard(chain, Callers::Peers))
        .add_service(admission.guard(snapshots, Callers::Peers))
        .add_service(admission.guard(access, Callers::Peers))
        .add_service(admission.guard(history, Callers::Peers))
        .add_service(admission.guard(usage, Callers::Peers))
        .add_service(admission.guard(recency, Callers::Peers))
        .add_service(admission.guard(sentinels, Callers::Peers))
        .add_service(admission.guard(shares, Callers::Peers))
        .add_service(admission.guard(maintenance, Callers::Operators))
        .add_service(admission.guard(load, Callers::Operators))
        .add_service(admission.guard(recovery, Callers::Operators))
        .add_service(admission.guard(admin, Callers::Operators));
    let incoming = listener::grpc(socket, &parts.security, move |connection| {
        if connection.is_link() {
            tokio::spawn(links.clone().link_on_tcp(connection))
        } else {
            tokio::spawn(
                pipe.clone()
                    .serve_socket(connection, Arc::clone(&admission)),
            )
        };
    });
    let stop = Box::pin(stopped(stop));
    catena_transport::serve(settings, routes, parts.security.clone(), incoming, stop)
}

/// Resolves when `stop` is set.
async fn stopped(mut stop: watch::Receiver<bool>) {
    // A dropped sender means that the node is gone, which also stops the server.
    let _ = stop.wait_for(|stop| *stop).await;
}
