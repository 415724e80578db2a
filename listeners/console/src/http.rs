//! The console's routes. `catena_transport` has checked the caller's role before they run.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use catena_daemon::clock;

use crate::collector::Cache;

/// Allows only the console's own files: no inline script or style, no other origin, no framing,
/// and no API that parses a string as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";
/// The age of the state in milliseconds, which spares the page from comparing two clocks.
const AGE: HeaderName = HeaderName::from_static("catena-age-ms");

macro_rules! assets {
    ($($name:literal)*) => {
        &[$(($name, include_str!(concat!("../assets/", $name)))),*]
    };
}

/// The files below `/console/`, by name.
const ASSETS: &[(&str, &str)] = assets!(
    "alarms.js" "chains.js" "control.js" "dom.js" "events.js" "feed.js" "filter.js" "format.js"
    "main.js" "nodes.js" "plots.js" "problems.js" "quotas.js" "summary.js" "widgets.js" "icon.svg"
    "page.css" "panels.css"
);

pub(crate) fn routes(cache: Arc<Cache>, top: Router) -> Router {
    Router::new()
        .route("/", get(page))
        .route("/console/state", get(state))
        .route("/console/{file}", get(asset))
        .with_state(cache)
        .merge(top)
        .layer(map_response(protect))
}

async fn page() -> Response {
    typed("text/html", include_str!("../assets/index.html"))
}

async fn asset(Path(file): Path<String>) -> Response {
    let Some((name, text)) = ASSETS.iter().find(|(name, _)| *name == file) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    match name.rsplit('.').next() {
        Some("js") => typed("text/javascript", *text),
        Some("css") => typed("text/css", *text),
        _ => typed("image/svg+xml", *text),
    }
}

/// Responds at once, because waiting requests would hold permits that the health probes share.
async fn state(State(cache): State<Arc<Cache>>, request: HeaderMap) -> Response {
    let Some(latest) = cache.read() else {
        let text = "the first collection is running: repeat the request\n";
        return (StatusCode::ACCEPTED, text).into_response();
    };
    let age = clock::now().since(latest.at).as_millis().to_string();
    let tag = format!("\"{}\"", latest.at.as_nanos());
    let held = request.get(header::IF_NONE_MATCH);
    let is_held = held.is_some_and(|held| held == tag.as_str());
    let headers = [(header::ETAG, tag), (AGE, age)];
    if is_held {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, typed("application/json", latest.json)).into_response()
}

pub(crate) fn typed(media_type: &str, body: impl IntoResponse) -> Response {
    let content_type = format!("{media_type}; charset=utf-8");
    ([(header::CONTENT_TYPE, content_type)], body).into_response()
}

async fn protect(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // The files change with the binary, and the state is not public.
        (header::CACHE_CONTROL, "no-store"),
    ] {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}
