//! Forwards admitted requests to the upstream.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use reqwest::Url;
use tokio::sync::Semaphore;

use super::error;

/// The header that gives the upstream the caller's tenant.
pub(crate) const TENANT_HEADER: &str = "x-tenant";
/// The largest request body. Requests are buffered, and responses are streamed.
const BODY_BYTES_MAX: usize = 1 << 20;
/// The number of requests that may wait for their body or for the upstream. It bounds the buffers.
const IN_FLIGHT_MAX: usize = 512;
/// The time for a request's body to arrive, and for each read from the upstream. It frees the
/// permits of stalled requests.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The headers that apply to one connection (RFC 9110, section 7.6.1), or that the gateway handles.
const HOP_HEADERS: [&str; 10] = [
    "connection",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

pub(super) struct Proxy {
    client: reqwest::Client,
    upstream: Url,
    permits: Semaphore,
}

/// Parses the value of `--upstream`.
pub(crate) fn parse_upstream(text: &str) -> Result<Url, &'static str> {
    let is_origin = |url: &Url| url.scheme() == "http" && url.path() == "/";
    let url = Url::parse(text).ok().filter(is_origin);
    url.ok_or("expected http://HOST:PORT, without a path")
}

impl Proxy {
    pub(super) fn new(upstream: Url) -> Result<Self, String> {
        // reqwest needs a provider even for plain HTTP. An error means that one is installed.
        #[expect(deprecated, reason = "`aws-lc` takes minutes to compile")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([])
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(STALL_TIMEOUT)
            .read_timeout(STALL_TIMEOUT)
            .build();
        Ok(Self {
            client: client.map_err(|why| format!("cannot create an HTTP client: {why}"))?,
            upstream,
            permits: Semaphore::new(IN_FLIGHT_MAX),
        })
    }

    pub(super) async fn forward(&self, request: Request, tenant: &str) -> Response {
        let Ok(_permit) = self.permits.try_acquire() else {
            let why = "too many requests are waiting for the upstream: retry later";
            return error(StatusCode::SERVICE_UNAVAILABLE, why);
        };
        let (mut head, body) = request.into_parts();
        let body = match tokio::time::timeout(STALL_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await {
            Ok(Ok(body)) => body,
            Ok(Err(_)) => {
                let why = format!("send a complete body of at most {BODY_BYTES_MAX} bytes");
                return error(StatusCode::PAYLOAD_TOO_LARGE, &why);
            }
            Err(_) => return error(StatusCode::REQUEST_TIMEOUT, "the body arrived too slowly"),
        };
        // The caller chooses the path and the query, but never the host or the tenant.
        let mut url = self.upstream.clone();
        url.set_path(head.uri.path());
        url.set_query(head.uri.query());
        remove_hop_headers(&mut head.headers);
        head.headers.remove(TENANT_HEADER);
        let request = self.client.request(head.method, url).headers(head.headers);
        let request = request.header(TENANT_HEADER, tenant).body(body);
        match request.send().await {
            Ok(response) => {
                let (status, mut headers) = (response.status(), response.headers().clone());
                remove_hop_headers(&mut headers);
                let mut response = Body::from_stream(response.bytes_stream()).into_response();
                (*response.status_mut(), *response.headers_mut()) = (status, headers);
                response
            }
            Err(why) if why.is_timeout() => {
                error(StatusCode::GATEWAY_TIMEOUT, "the upstream did not respond")
            }
            Err(_) => error(
                StatusCode::BAD_GATEWAY,
                "the connection to the upstream failed",
            ),
        }
    }
}

fn remove_hop_headers(headers: &mut HeaderMap) {
    let listed = headers.get_all(header::CONNECTION).into_iter();
    let listed = listed.filter_map(|value| value.to_str().ok());
    let listed = listed.collect::<Vec<_>>().join(",");
    for name in listed.split(',').map(str::trim).chain(HOP_HEADERS) {
        headers.remove(name);
    }
}
