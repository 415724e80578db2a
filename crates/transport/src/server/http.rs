//! The HTTP server. Every request passes the access check of its path before it reaches a handler.

use std::io;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::serve::IncomingStream;
use base64::prelude::{BASE64_STANDARD, Engine};
use catena_proto::access::{self, Rule};
use catena_proto::errors::{Reason, Refusal};
use catena_security::{AuthMode, Caller, Security};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use crate::accept::connection::{Connection, ConnectionInfo};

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
    // A browser adds Basic credentials to requests that other sites trigger too, so only the
    // read-only console accepts them.
    let is_console = access::is_console_path(request.uri().path());
    let is_basic = is_console && basic_to_bearer(request.headers_mut());
    // With this header, a script asks to see a refusal itself. A Basic challenge would make the
    // browser hold the response back and open its login dialog.
    let wants_dialog = is_console && !request.headers().contains_key("x-requested-with");
    let caller = match connection.admit(&security, rule, request.headers()) {
        Ok(caller) => caller,
        Err(refusal) if wants_dialog => return refuse_browser(&refusal, is_basic),
        Err(refusal) => return refuse(&refusal),
    };
    request.headers_mut().remove(access::AUTHORIZATION_HEADER);
    request.extensions_mut().insert(caller.clone());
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

/// Replaces HTTP Basic credentials with their password as a bearer token, and ignores the user
/// name. Returns true if the request had such credentials.
fn basic_to_bearer(headers: &mut HeaderMap) -> bool {
    let value = headers.get(header::AUTHORIZATION);
    let parts = value.and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, encoded)) = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))
    else {
        return false;
    };
    let decoded = BASE64_STANDARD.decode(encoded.trim()).unwrap_or_default();
    let password = decoded.splitn(2, |byte| *byte == b':').nth(1);
    let bearer = [b"Bearer ", password.unwrap_or_default().trim_ascii()].concat();
    // Anything unusable is refused as a malformed token.
    let bearer = HeaderValue::from_bytes(&bearer).unwrap_or(HeaderValue::from_static("Bearer "));
    headers.insert(header::AUTHORIZATION, bearer);
    true
}

/// Refuses a request for the console, and makes a browser ask for a token. A token that lacks the
/// role gets the challenge too: after a 403, the browser would keep sending that token.
fn refuse_browser(refusal: &Refusal, is_basic: bool) -> Response {
    let lacks_role = is_basic && refusal.reason == Reason::PermissionDenied;
    if refusal.reason != Reason::Unauthenticated && !lacks_role {
        return refuse(refusal);
    }
    let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"Catena console\"")];
    let help = "log in with any user name and, as the password, a token with the role `monitor`";
    let text = format!("{refusal}\n{help}\n");
    (StatusCode::UNAUTHORIZED, challenge, text).into_response()
}

pub(super) fn refuse(refusal: &Refusal) -> Response {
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
