//! The data plane: authenticates, rate-limits and proxies each request.
//!
//! It reads only the latest [`Snapshot`], which is in memory. It must not use Catena or the disk.

mod limiter;
mod proxy;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use reqwest::Url;
use serde_json::{Value, json};
use tokio::sync::watch;

use self::limiter::Limiter;
use self::proxy::Proxy;
pub(crate) use self::proxy::{TENANT_HEADER, parse_upstream};
use crate::config::{Snapshot, sha256};

pub(crate) const STATUS_PATH: &str = "/_gateway/status";
const KEY_HEADER: HeaderName = HeaderName::from_static("x-api-key");

struct DataPlane {
    snapshots: watch::Receiver<Snapshot>,
    limiter: Limiter,
    proxy: Proxy,
}

/// Returns the gateway's routes.
pub(crate) fn router(
    snapshots: watch::Receiver<Snapshot>,
    upstream: Url,
) -> Result<Router, String> {
    let plane = DataPlane {
        snapshots,
        limiter: Limiter::default(),
        proxy: Proxy::new(upstream)?,
    };
    let routes = Router::new().route(STATUS_PATH, get(status));
    Ok(routes.fallback(handle).with_state(Arc::new(plane)))
}

async fn handle(State(plane): State<Arc<DataPlane>>, mut request: Request) -> Response {
    let known = plane.snapshots.borrow().known.clone();
    let config = match known {
        Ok(known) => known.config,
        Err(why) => return error(StatusCode::SERVICE_UNAVAILABLE, &no_config(&why)),
    };
    // Removing the header keeps the key from the upstream.
    let key = request.headers_mut().remove(KEY_HEADER);
    let Some(tenant) = key.and_then(|key| config.keys.get(&sha256(key.as_bytes()))) else {
        let why = "send a valid API key in the header X-Api-Key";
        let challenge = [(header::WWW_AUTHENTICATE, "ApiKey")];
        return (challenge, error(StatusCode::UNAUTHORIZED, why)).into_response();
    };
    let Some(limit) = config.limits.get(tenant) else {
        let why = format!("tenant {tenant} has no rate limit: ask the operator to set one");
        return error(StatusCode::FORBIDDEN, &why);
    };
    if let Err(wait) = plane.limiter.admit(tenant, *limit, &config) {
        // Rounded up, so that a client that waits this long is admitted.
        let seconds = wait.as_secs() + 1;
        let why = format!("tenant {tenant} is over its rate limit: retry in {seconds} s");
        let retry = [(header::RETRY_AFTER, seconds.to_string())];
        return (retry, error(StatusCode::TOO_MANY_REQUESTS, &why)).into_response();
    }
    plane.proxy.forward(request, tenant).await
}

/// Reports the config's age and the control plane's health. An old config is still status 200,
/// because a load balancer must not remove every gateway when Catena is down.
async fn status(State(plane): State<Arc<DataPlane>>) -> Response {
    let Snapshot { known, health } = plane.snapshots.borrow().clone();
    let mut body = json!(health);
    match known {
        Ok(known) => {
            body["stale_seconds"] = json!(known.age().as_secs());
            body["cluster"] = json!(known.config.cluster);
            body["keys"] = json!(known.config.keys.len());
            body["limits"] = json!(known.config.limits.len());
            respond(StatusCode::OK, &body)
        }
        Err(why) => {
            body["error"] = json!(no_config(&why));
            respond(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

fn no_config(why: &str) -> String {
    format!("the gateway refuses all requests until it has read its config from Catena: {why}")
}

fn error(status: StatusCode, message: &str) -> Response {
    respond(status, &json!({ "error": message }))
}

fn respond(status: StatusCode, body: &Value) -> Response {
    let content_type = [(header::CONTENT_TYPE, "application/json")];
    (status, content_type, format!("{body}\n")).into_response()
}
