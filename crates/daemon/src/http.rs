//! The HTTP port of a daemon: `/livez`, `/readyz`, and the daemon's own routes.
//!
//! Connections are served on a thread of their own, so that a stuck runtime gets a 503 with the
//! reason. That thread takes none of the daemon's locks: handlers run on the daemon's runtime.

use std::io;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use catena_security::{Port, Security};
use catena_transport::{Listener, Pool};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::essential;
use crate::health::Health;

/// Longest wait for one of the daemon's own routes: the usual timeout of a Prometheus scrape.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts serving, until shutdown. `pool` limits the connections.
///
/// # Errors
/// The thread or its runtime cannot be started.
pub async fn start(
    socket: TcpListener,
    pool: Pool,
    security: Security,
    routes: Router,
    health: Health,
) -> io::Result<()> {
    let router = Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .with_state(health.clone())
        .merge(routes.layer(middleware::from_fn_with_state(health.clone(), dispatch)));
    // A socket belongs to the runtime that registered it.
    let socket = socket.into_std()?;
    let (running, ended) = oneshot::channel::<()>();
    let (started, start) = oneshot::channel();
    essential::spawn_thread("catena-http", move || match new_runtime(socket) {
        Err(why) => drop(started.send(Err(why))),
        Ok((runtime, socket)) => runtime.block_on(async {
            let _ = started.send(Ok(()));
            let incoming = Listener::new(socket, Port::Http, pool, &security).incoming();
            tokio::select! {
                // It never returns: the listener handles failures of `accept`.
                _ = catena_transport::serve_http(router, security, incoming) => {}
                _ = ended => {}
            }
        }),
    })?;
    start.await.map_err(io::Error::other)??;
    // A task, so that the thread also ends when the daemon's runtime is dropped.
    essential::spawn("http", async move {
        health.stopped().await;
        drop(running);
    });
    Ok(())
}

fn new_runtime(socket: std::net::TcpListener) -> io::Result<(Runtime, TcpListener)> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let socket = runtime.block_on(async { TcpListener::from_std(socket) })?;
    Ok((runtime, socket))
}

async fn livez(State(health): State<Health>) -> Response {
    health.liveness().await.map_or_else(unavailable, ok)
}

async fn readyz(State(health): State<Health>) -> Response {
    health.readiness().await.map_or_else(unavailable, ok)
}

async fn dispatch(State(health): State<Health>, request: Request, next: Next) -> Response {
    let response = health.on_runtime(HANDLER_TIMEOUT, next.run(request));
    response.await.unwrap_or_else(unavailable)
}

fn ok((): ()) -> Response {
    "ok\n".into_response()
}

fn unavailable(why: String) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, why + "\n").into_response()
}
