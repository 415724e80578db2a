//! The page that shows who causes the load. While a browser asks for it, one task collects the
//! nodes' reports for all browsers, and each viewer gets only the keys that it may read.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Extension, Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use catena_client::admin::ProcessStatus;
use catena_client::admin::top::{Order, Reports, Top, explain_old_release};
use catena_daemon::clock;
use catena_proto::access::Identity;
use catena_proto::ids::NodeId;
use catena_proto::range::{KeyRange, covers};
use catena_proto::time::Mono;
use catena_proto::wire::{self, load_client::LoadClient};
use catena_security::{Caller, Peer};
use futures::{StreamExt, TryFutureExt};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;

use crate::ConsoleConfig;
use crate::http::typed;
use crate::poll::{self, IN_FLIGHT_MAX, KEEPALIVE, Poller};

/// The rows of each table.
const ROWS: usize = 10;
/// The entries that each node reports. Those below a node's first rows may add up to one.
const ENTRIES_PER_NODE: u32 = 30;
/// The pause after a collection, and its increase for each node.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_PER_NODE: Duration = Duration::from_millis(50);
/// The time without a request after which the reports are outdated, and are dropped.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// The reports, or the reason why the nodes are not known, and the time of their collection.
type Collected = (Result<Reports, String>, Mono);

#[derive(Default)]
struct Cache {
    latest: Mutex<Option<Arc<Collected>>>,
    demand: Notify,
}

/// Starts the task that collects, and returns the page's routes.
pub(crate) fn start(config: ConsoleConfig) -> Router {
    let cache = Arc::<Cache>::default();
    catena_daemon::essential::spawn("console top", run(config, Arc::clone(&cache)));
    let page = async || typed("text/html", include_str!("../assets/top.html"));
    let script = async || typed("text/javascript", include_str!("../assets/top.js"));
    Router::new()
        .route("/console/top", get(page))
        .route("/console/top.js", get(script))
        .route("/console/top/{order}", get(state))
        .with_state(cache)
}

async fn run(config: ConsoleConfig, cache: Arc<Cache>) {
    loop {
        let demanded = tokio::time::timeout(IDLE_AFTER, cache.demand.notified()).await;
        if demanded.is_err() {
            *cache.latest.lock() = None;
            cache.demand.notified().await;
        }
        let reports = collect(&config).await;
        let nodes = reports.as_ref().map_or(0, Reports::len) as u32;
        *cache.latest.lock() = Some(Arc::new((reports, clock::now())));
        tokio::time::sleep(PAUSE_MIN + PAUSE_PER_NODE * nodes).await;
    }
}

/// Calls the nodes that this process knows, and no master.
async fn collect(config: &ConsoleConfig) -> Result<Reports, String> {
    let cluster_id = Bytes::copy_from_slice(&config.cluster.to_bytes());
    let me = match config.me {
        Identity::Node(node) => Peer::Node(node),
        _ => Peer::AnyMaster,
    };
    let admin = Poller::new(config.clone()).admin(&config.addr, me)?;
    let known = match poll::status(admin, me, cluster_id.clone()).await? {
        ProcessStatus::Node(status) => status.config,
        ProcessStatus::Master(status) => status.config,
    };
    let calls = known.unwrap_or_default().nodes.into_iter().map(|node| {
        let request = wire::TopRequest {
            cluster_id: cluster_id.clone(),
            limit: ENTRIES_PER_NODE,
        };
        async move { (node.node_id, report(config, &node, request).await) }
    });
    let calls = futures::stream::iter(calls).buffer_unordered(IN_FLIGHT_MAX);
    Ok(calls.collect().await)
}

async fn report(
    config: &ConsoleConfig,
    node: &wire::NodeInfo,
    request: wire::TopRequest,
) -> Result<wire::TopResponse, String> {
    let endpoint = catena_transport::endpoint(&node.addr, KEEPALIVE);
    let endpoint = endpoint.map_err(|why| catena_transport::root_cause(&why))?;
    let peer = Peer::Node(NodeId::new(node.node_id));
    let channel = catena_transport::lazy_channel(&endpoint, &config.security, peer);
    let mut client = LoadClient::new(channel);
    let response = poll::call(client.top(request).map_err(explain_old_release)).await?;
    Some(response.into_inner())
        .filter(|report| report.node_id == node.node_id)
        .ok_or_else(|| "its address is in use by another node".into())
}

/// Responds at once, like the route of the main page.
async fn state(
    State(cache): State<Arc<Cache>>,
    Path(order): Path<String>,
    Extension(viewer): Extension<Caller>,
) -> Response {
    let order = match &*order {
        "requests" => Order::Requests,
        "bytes" => Order::Bytes,
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    cache.demand.notify_one();
    let Some(latest) = cache.latest.lock().clone() else {
        return StatusCode::ACCEPTED.into_response();
    };
    let readable = viewer.readable(&KeyRange::all());
    let document = tokio::task::spawn_blocking(move || match latest.0.clone() {
        Ok(mut reports) => {
            for report in reports.values_mut().flatten() {
                hide_keys(report, &readable);
            }
            let age_ms = clock::now().since(latest.1).as_millis() as u64;
            json!({ "top": Top::of(&reports, order, ROWS), "age_ms": age_ms }).to_string()
        }
        Err(why) => json!({ "error": why }).to_string(),
    });
    match document.await {
        Ok(document) => typed("application/json", document),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

/// Removes the keys and prefixes that are not within `readable`.
fn hide_keys(report: &mut wire::TopResponse, readable: &[KeyRange]) {
    let mut may_show = |key: &wire::TopKey| {
        let may_show = covers(readable, &key.row, key.partial);
        report.has_hidden_keys |= !may_show;
        may_show
    };
    for entries in [&mut report.keys, &mut report.prefixes] {
        entries.retain(|entry| entry.key.as_ref().is_some_and(&mut may_show));
    }
    for request in &mut report.slowest {
        request.keys.retain(&mut may_show);
    }
}
