//! The store contract on an in-process S3 server: `s3s` implements the protocol and checks
//! signatures, and `s3s-fs` stores objects in a directory.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use catena_proto::config::ConfigPosition;
use catena_snapshots::StoreError;
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::Mutex;

use super::contract::{self, CLUSTER, Location, config};

const BUCKET: &str = "snapshots";
const KEY_ID: &str = "catena";
const SECRET: &str = "only for this test";

/// An S3 server with one empty bucket. Stopped on drop.
pub(crate) struct S3Server {
    addr: SocketAddr,
    /// A separate runtime, because the test's own may be blocked.
    runtime: Option<Runtime>,
    _dir: TempDir,
    script: Arc<parking_lot::Mutex<Script>>,
}

/// A function that sees each request's method and URI, and may return an error for it.
type Script = Box<dyn FnMut(&Method, &str) -> Option<StatusCode> + Send>;

impl S3Server {
    #[track_caller]
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::fs::create_dir(dir.path().join(BUCKET)).expect("a bucket");
        let files = s3s_fs::FileSystem::new(dir.path()).expect("the server's directory");
        let mut builder = S3ServiceBuilder::new(files);
        builder.set_auth(SimpleAuth::from_single(KEY_ID, SECRET));
        let (service, puts) = (builder.build(), Arc::new(Mutex::new(())));
        let script = Arc::new(parking_lot::Mutex::<Script>::new(Box::new(|_, _| None)));
        let scripted = Arc::clone(&script);
        let app = axum::Router::new().fallback(move |request: Request| {
            let error = scripted.lock()(request.method(), &request.uri().to_string());
            let response = handle(service.clone(), Arc::clone(&puts), request);
            async move {
                match error {
                    Some(error) => error.into_response(),
                    None => response.await,
                }
            }
        });
        let listener = TcpListener::bind("127.0.0.1:0").expect("an address");
        listener.set_nonblocking(true).expect("a socket for tokio");
        let addr = listener.local_addr().expect("bound");
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a socket");
            axum::serve(listener, app).await
        });
        Self {
            addr,
            runtime: Some(runtime),
            _dir: dir,
            script,
        }
    }

    pub(crate) fn set_script(
        &self,
        script: impl FnMut(&Method, &str) -> Option<StatusCode> + Send + 'static,
    ) {
        *self.script.lock() = Box::new(script);
    }

    /// Returns the bucket's address and credentials.
    pub(crate) fn location(&self) -> Location {
        at(self.addr)
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Handles a request. PUTs are serialized, because `If-None-Match: *` is atomic in S3 but not in
/// `s3s-fs`.
async fn handle(service: S3Service, puts: Arc<Mutex<()>>, request: Request) -> Response {
    let _alone = match *request.method() {
        Method::PUT => Some(puts.lock().await),
        _ => None,
    };
    let result = service.call(request.map(s3s::Body::http_body_unsync)).await;
    result.map_or_else(
        |error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:?}")).into_response(),
        |response| response.map(axum::body::Body::new),
    )
}

/// Returns the location of the bucket on the server at `addr`.
fn at(addr: SocketAddr) -> Location {
    let variables = [
        ("AWS_ENDPOINT_URL", format!("http://{addr}")),
        ("AWS_ALLOW_HTTP", "true".to_owned()),
        ("AWS_REGION", "eu-central-1".to_owned()),
        ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value));
    Location {
        address: format!("s3://{BUCKET}/catena"),
        variables: variables.into(),
    }
}

#[tokio::test]
async fn the_first_writer_wins_on_s3() {
    let server = S3Server::start();
    contract::the_first_writer_of_a_position_wins(&server.location()).await;
}

#[tokio::test]
async fn the_newest_valid_snapshot_is_found_on_s3() {
    let server = S3Server::start();
    contract::the_newest_valid_snapshot_of_this_cluster_is_found(&server.location()).await;
}

#[tokio::test]
async fn a_corrupt_snapshot_on_s3_is_rewritten() {
    let server = S3Server::start();
    contract::a_corrupt_snapshot_is_rewritten(&server.location()).await;
}

#[tokio::test]
async fn only_old_snapshots_are_deleted_on_s3() {
    let server = S3Server::start();
    contract::only_old_snapshots_are_deleted(&server.location()).await;
}

#[tokio::test]
async fn s3_errors_include_the_underlying_cause() {
    let server = S3Server::start();
    let mut wrong_secret = server.location();
    let mut variables = wrong_secret.variables.iter_mut();
    let secret = variables.find(|(name, _)| name == "AWS_SECRET_ACCESS_KEY");
    secret.expect("a secret").1 = "a wrong one".to_owned();
    // An address whose listener has just closed.
    let gone = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let gone = at(gone.expect("an address"));
    for (location, fragment) in [
        (&wrong_secret, "SignatureDoesNotMatch"),
        (&gone, "Connection refused"),
    ] {
        assert_unreachable(location.store().write(&config(1)).await, fragment);
        assert_unreachable(read(location).await, fragment);
    }
    let mut elsewhere = server.location();
    elsewhere.address = "s3://no-such-bucket/catena".to_owned();
    assert_unreachable(read(&elsewhere).await, "NoSuchBucket");
}

async fn read(location: &Location) -> Result<(), StoreError> {
    let known = ConfigPosition::default();
    location.store().newest(CLUSTER, known).await.map(drop)
}

#[track_caller]
fn assert_unreachable(result: Result<(), StoreError>, fragment: &str) {
    let error = result.expect_err("the request fails");
    assert!(matches!(error, StoreError::Unreachable(_)), "{error:?}");
    assert!(error.to_string().contains(fragment), "{fragment}: {error}");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_unresponsive_s3_store_times_out() {
    // The kernel accepts connections on this socket, but nothing reads from them.
    let silent = TcpListener::bind("127.0.0.1:0").expect("an address");
    let store = at(silent.local_addr().expect("bound")).store();
    let state = config(1);
    let (read, written) = tokio::join!(
        store.newest(CLUSTER, ConfigPosition::default()),
        store.write(&state)
    );
    assert!(matches!(read, Err(StoreError::Slow(_))), "{read:?}");
    assert!(matches!(written, Err(StoreError::Slow(_))), "{written:?}");
}
