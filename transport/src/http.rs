//! The HTTP server. Every request passes the access check of its path before it reaches a handler.

use std::io;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::serve::IncomingStream;
use catena_proto::access::{self, Rule};
use catena_proto::errors::{Reason, Refusal};
use catena_security::{AuthMode, Caller, Security};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use crate::connection::{Connection, ConnectionInfo};

/// Serves `router` on the connections of `incoming`. It never returns.
pub fn serve_http(
    router: Router,
    security: Security,
    incoming: BoxStream<'static, Connection>,
) -> BoxFuture<'static, io::Result<()>> {
    let router = router.layer(middleware::from_fn_with_state(security, gate));
    let service = router.into_make_service_with_connect_info::<ConnectionInfo>();
    Box::pin(axum::serve(Incoming(incoming), service).into_future())
}

async fn gate(
    State(security): State<Security>,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(rule) = access::http_rule(request.uri().path()) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let caller = match connection.admit(&security, rule, request.headers()) {
        Ok(caller) => caller,
        Err(refusal) => return refuse(&refusal),
    };
    request.headers_mut().remove(access::AUTHORIZATION_HEADER);
    let response = next.run(request).await;
    if rule == Rule::Open && response.status().is_server_error() && is_stranger(&security, &caller)
    {
        // The reason for a failed probe names shards and peers.
        return (response.status(), "unavailable\n").into_response();
    }
    response
}

fn is_stranger(security: &Security, caller: &Caller) -> bool {
    security.auth() == AuthMode::Enforce && caller.identity().is_none()
}

fn refuse(refusal: &Refusal) -> Response {
    let text = format!("{refusal}\n");
    match refusal.reason {
        Reason::Unauthenticated => {
            let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
            (StatusCode::UNAUTHORIZED, challenge, text).into_response()
        }
        Reason::NotReady | Reason::Overloaded => {
            (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
        }
        _ => (StatusCode::FORBIDDEN, text).into_response(),
    }
}

struct Incoming(BoxStream<'static, Connection>);

impl axum::serve::Listener for Incoming {
    type Io = Connection;
    type Addr = ();

    async fn accept(&mut self) -> (Connection, ()) {
        match self.0.next().await {
            Some(connection) => (connection, ()),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Connected<IncomingStream<'_, Incoming>> for ConnectionInfo {
    fn connect_info(stream: IncomingStream<'_, Incoming>) -> Self {
        tonic::transport::server::Connected::connect_info(stream.io())
    }
}
