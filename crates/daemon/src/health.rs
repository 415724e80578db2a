//! Liveness and readiness of a daemon, and the standard gRPC health service for both.
//!
//! Each probe is evaluated when it is requested, so no cached result can outlive a stall.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::essential;

/// Time after which the runtime counts as stuck if it has not run a task, or a task has not
/// yielded. Peers give up on a silent process after about as long.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum probes and HTTP requests pending on the daemon's runtime, which bounds what piles up
/// while it is stuck.
const PENDING_MAX: usize = 1024;
/// Pause between two evaluations for a `Watch` stream.
const WATCH_EVERY: Duration = Duration::from_millis(200);
/// Maximum open `Watch` streams of the gRPC health service. Each evaluates a probe five times a
/// second.
const WATCHES_MAX: usize = 1024;
/// The gRPC service name for liveness. The empty name stands for readiness.
const LIVENESS_SERVICE: &str = "liveness";
/// Pause between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time within which a running process accepts a connection, with the lookup of its name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The liveness and readiness probes of one daemon. A failed probe returns its reason as the error.
#[derive(Clone)]
pub struct Health(Arc<Probes>);

struct Probes {
    runtime: Handle,
    readiness: Box<dyn Fn() -> Result<(), String> + Send + Sync>,
    /// True while the daemon counts as ready because of [`Health::allow_ordered_start`].
    awaits_later: AtomicBool,
    stopping: watch::Receiver<bool>,
    pending: Arc<Semaphore>,
    watches: Arc<Semaphore>,
}

impl Health {
    /// Creates the probes for the current runtime. `readiness` must not block, and `stopping` must
    /// turn true at shutdown.
    pub fn new(
        readiness: impl Fn() -> Result<(), String> + Send + Sync + 'static,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        Self(Arc::new(Probes {
            runtime: Handle::current(),
            readiness: Box::new(readiness),
            awaits_later: AtomicBool::new(false),
            stopping,
            pending: Arc::new(Semaphore::new(PENDING_MAX)),
            watches: Arc::new(Semaphore::new(WATCHES_MAX)),
        }))
    }

    /// Reports a starting daemon as ready while it waits for peers that their supervisor starts
    /// only once this daemon is ready. `later` returns the addresses of those peers, in the order
    /// in which they start.
    #[doc(hidden)]
    pub fn allow_ordered_start(&self, later: impl Fn() -> Vec<String> + Send + 'static) {
        let health = self.clone();
        self.0.runtime.spawn(async move {
            let is_ready = || (health.0.readiness)().is_ok();
            tokio::select! {
                () = follow_ordered_start(&health.0.awaits_later, is_ready, later) => {}
                () = health.stopped() => {}
            }
        });
    }

    /// Returns the service `grpc.health.v1.Health`.
    #[must_use]
    pub fn grpc_service(&self) -> HealthServer<Self> {
        // Anyone may call it, and tonic reserves the length that a message declares.
        HealthServer::new(self.clone()).max_decoding_message_size(1 << 10)
    }

    /// Checks that the runtime runs tasks and timers, and that no essential task blocks it.
    pub(crate) async fn liveness(&self) -> Result<(), String> {
        let yielded = essential::all_yield(Instant::now() + STALL_TIMEOUT);
        let timer = async { tokio::time::sleep(Duration::from_millis(1)).await };
        let (yielded, ran) = tokio::join!(yielded, self.on_runtime(STALL_TIMEOUT, timer));
        yielded.map_err(|task| format!("the task `{task}` is stuck"))?;
        ran
    }

    /// Checks that the daemon is live and can do its work.
    pub(crate) async fn readiness(&self) -> Result<(), String> {
        self.liveness().await?;
        if *self.0.stopping.borrow() {
            return Err("the process is stopping".to_owned());
        }
        if self.0.awaits_later.load(Ordering::Relaxed) {
            return Ok(());
        }
        let probes = Arc::clone(&self.0);
        let ready = async move { (probes.readiness)() };
        self.on_runtime(STALL_TIMEOUT, ready).await?
    }

    /// Runs `work` on the daemon's runtime, from any runtime.
    pub(crate) async fn on_runtime<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, String> {
        let done = tokio::time::timeout(timeout, async {
            let permit = Arc::clone(&self.0.pending).acquire_owned().await;
            let task = self.0.runtime.spawn(async move {
                let _permit = permit;
                work.await
            });
            task.await.map_err(|why| why.to_string())
        });
        let stuck = |_| format!("the runtime is stuck: no response within {timeout:?}");
        done.await.map_err(stuck)?
    }

    /// Resolves at shutdown.
    pub(crate) async fn stopped(&self) {
        // A dropped sender also means shutdown.
        let _ = self.0.stopping.clone().wait_for(|stop| *stop).await;
    }

    async fn status(&self, service: &str) -> Result<HealthCheckResponse, Status> {
        let probe = match service {
            "" => self.readiness().await,
            LIVENESS_SERVICE => self.liveness().await,
            _ => {
                return Err(Status::not_found(format!(
                    "unknown service: use \"\" for readiness, or \"{LIVENESS_SERVICE}\""
                )));
            }
        };
        let status = match probe {
            Ok(()) => ServingStatus::Serving,
            Err(_) => ServingStatus::NotServing,
        };
        Ok(HealthCheckResponse {
            status: status.into(),
        })
    }

    /// Waits for a status other than `sent`. Returns `None` at shutdown, once the final status has
    /// been sent.
    async fn next_status(
        &self,
        service: &str,
        sent: HealthCheckResponse,
    ) -> Option<HealthCheckResponse> {
        loop {
            let stopped = tokio::time::timeout(WATCH_EVERY, self.stopped()).await;
            let status = self.status(service).await.ok()?;
            if status != sent {
                return Some(status);
            }
            if stopped.is_ok() {
                return None;
            }
        }
    }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        self.status(&service).await.map(Response::new)
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let service = request.into_inner().service;
        let Ok(permit) = Arc::clone(&self.0.watches).try_acquire_owned() else {
            return Err(Status::resource_exhausted(format!(
                "{WATCHES_MAX} health watches are open: use Check"
            )));
        };
        let first = self.status(&service).await?;
        let start = (self.clone(), service, first, permit);
        let changes =
            futures::stream::unfold(start, |(health, service, sent, permit)| async move {
                let next = health.next_status(&service, sent).await?;
                Some((next, (health, service, next, permit)))
            });
        let statuses = futures::stream::iter([first]).chain(changes);
        Ok(Response::new(statuses.map(Ok).boxed()))
    }
}

/// Readiness under an orchestrator that starts each process only once the previous one is ready.
///
/// A master needs a quorum, and a node its chains, so the first process would wait for the others
/// forever. A process that starts while the next one is not running therefore counts as ready,
/// until it really is or the last one runs.
///
/// This must not let a rolling restart pass a broken process. In such a restart the next process
/// is running, and the last one, which restarts first, has no next.
///
/// Keeps `is_waiting` true while this process counts as ready only so that later ones are started.
/// `later` returns their addresses in order, and none as long as they are unknown.
pub(crate) async fn follow_ordered_start(
    is_waiting: &AtomicBool,
    is_ready: impl Fn() -> bool,
    later: impl Fn() -> Vec<String>,
) {
    while !is_ready() {
        let has_waited = is_waiting.load(Ordering::Relaxed);
        let later = later();
        let awaited = if has_waited {
            later.last()
        } else {
            later.first()
        };
        if let Some(addr) = awaited {
            if is_running(addr).await {
                break;
            }
            if !is_waiting.swap(true, Ordering::Relaxed) {
                tracing::info!(
                    next = addr,
                    "reporting ready, so that the next pod is started"
                );
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    is_waiting.store(false, Ordering::Relaxed);
}

/// Sends no request, so that a process that refuses this one's certificate also counts as running.
async fn is_running(addr: &str) -> bool {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await;
    matches!(connected, Ok(Ok(_)))
}
