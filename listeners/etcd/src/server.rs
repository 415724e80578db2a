//! The listener of one node: it loads the namespace, serves it, and loads it again when needed.

use std::sync::Arc;
use std::time::Duration;

use catena_client::{Client, Options};
use catena_proto::report::EtcdState;
use catena_shares::{FairBudget, Throttle};
use futures::future::BoxFuture;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};

use crate::access::Credentials;
use crate::budget::Budget;
use crate::config::{Config, Mutant};
use crate::error::{Error, Result};
use crate::feed::{End, Preloaded, load, preload};
use crate::limits::{
    CALLS_MAX, HEAVY_CALLS_MAX, RECENT_BYTES_MAX, REQUEST_BUDGET_BYTES, RESPONSE_BUDGET_BYTES,
    STREAMS_MAX, WAIT_TIMEOUT, WAITERS_MAX, WATCHES_MAX,
};
use crate::metrics::Counters;
use crate::rows::Rows;
use crate::space::DiskProbe;
use crate::store::Store;
use crate::wire::ResponseHeader;
use crate::{http, upkeep};

/// The pause before another attempt to load. After a long attempt it is as long as that.
const RETRY_MIN: Duration = Duration::from_millis(250);
/// Time without success after which failures are logged, and no restart waits for the listener. A
/// cluster that starts needs less.
const FAILURE_GRACE: Duration = Duration::from_secs(10);
/// Interval at which a lasting failure is logged again.
const FAILURE_REPEAT: Duration = Duration::from_secs(60);
/// The interval between the attempts to load the namespace of a standby.
const STANDBY_RETRY: Duration = Duration::from_millis(250);

/// Connects to the cluster with these options, as a caller with all rights on the namespace.
pub type Connect =
    Box<dyn Fn(Options) -> BoxFuture<'static, Result<Client, catena_client::Error>> + Send + Sync>;

/// The listener of one node. Clones share it.
#[derive(Clone, Debug)]
pub struct Server(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    namespace: Arc<Namespace>,
    phase: watch::Sender<Phase>,
    is_loading: watch::Sender<bool>,
    state: watch::Sender<EtcdState>,
    is_closing: watch::Sender<bool>,
}

#[derive(Debug)]
enum Phase {
    Loading,
    Refused(Error),
    Serving(Arc<Store>),
}

impl Server {
    /// Creates a listener, which serves once [`Server::run`] has loaded the namespace.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self(Arc::new(Shared {
            namespace: Arc::new(Namespace::new(config)),
            phase: watch::Sender::new(Phase::Loading),
            is_loading: watch::Sender::new(true),
            state: watch::Sender::new(EtcdState::Starting),
            is_closing: watch::Sender::new(false),
        }))
    }

    /// Returns the task that keeps the namespace loaded. It never ends.
    #[inline(never)]
    pub fn run(&self, connect: Connect) -> BoxFuture<'static, ()> {
        let server = self.clone();
        Box::pin(async move {
            let options = Options {
                timeout: WAIT_TIMEOUT,
                in_flight_max: CALLS_MAX,
                // All requests within the budget, each with a replaced value.
                queue_bytes_max: 256 << 20,
                ..Options::default()
            };
            let client = loop {
                match connect(options.clone()).await {
                    Ok(client) => break client,
                    Err(error) => tracing::debug!(%error, "the etcd listener cannot connect yet"),
                }
                sleep(RETRY_MIN).await;
            };
            server.namespace().disk_probe.lock().await.connect = Some(connect);
            server.keep_loaded(&client).await;
        })
    }

    /// Returns the response to a gRPC or HTTP request.
    #[inline(never)]
    pub fn call(
        &self,
        request: Request<Body>,
        credentials: &dyn Credentials,
    ) -> BoxFuture<'static, Result<Response<Body>, !>> {
        http::call(self, request, credentials)
    }

    /// Returns a flag that is true while calls would wait for the namespace to be loaded.
    #[must_use]
    pub fn is_loading(&self) -> watch::Receiver<bool> {
        self.0.is_loading.subscribe()
    }

    /// Returns the state on which the node's readiness and the verdicts on stops depend.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<EtcdState> {
        self.0.state.subscribe()
    }

    /// While `is_closing`, streams end, so that their clients move to another listener.
    pub fn set_closing(&self, is_closing: bool) {
        self.0.is_closing.send_replace(is_closing);
    }

    /// Closes the sessions of a listener that has stopped.
    pub fn close(&self) -> BoxFuture<'static, ()> {
        let client = self.serving().map(|store| store.client.clone());
        let namespace = Arc::clone(&self.0.namespace);
        Box::pin(async move {
            let probing = namespace.disk_probe.lock().await.client.take();
            futures::future::join_all(client.into_iter().chain(probing).map(Client::close)).await;
        })
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        &self.0.namespace
    }

    pub(crate) fn is_closing(&self) -> watch::Receiver<bool> {
        self.0.is_closing.subscribe()
    }

    pub(crate) fn serving(&self) -> Option<Arc<Store>> {
        match &*self.0.phase.borrow() {
            Phase::Serving(store) => Some(Arc::clone(store)),
            Phase::Loading | Phase::Refused(_) => None,
        }
    }

    /// Returns the store, after a short wait if it is being loaded.
    pub(crate) async fn store(&self) -> Result<Arc<Store>> {
        if let Some(store) = self.serving() {
            return Ok(store);
        }
        let mut phase = self.0.phase.subscribe();
        let loaded = phase.wait_for(|phase| !matches!(phase, Phase::Loading));
        match timeout(WAIT_TIMEOUT, loaded).await {
            Ok(Ok(phase)) => match &*phase {
                Phase::Serving(store) => Ok(Arc::clone(store)),
                Phase::Refused(error) => Err(error.clone()),
                Phase::Loading => Err(Error::NoLeader),
            },
            _ => Err(Error::NoLeader),
        }
    }

    fn enter(&self, phase: Phase) {
        let is_loading = matches!(phase, Phase::Loading);
        self.0.state.send_replace(match phase {
            Phase::Loading => EtcdState::Reloading,
            Phase::Refused(_) => EtcdState::Unavailable,
            Phase::Serving(_) => EtcdState::Serving,
        });
        self.0.phase.send_replace(phase);
        self.0
            .is_loading
            .send_if_modified(|was| std::mem::replace(was, is_loading) != is_loading);
    }

    async fn keep_loaded(&self, client: &Client) {
        let namespace = &self.0.namespace;
        let name = &namespace.config.namespace;
        let (mut changed_at, mut preloaded, mut failing_since) = (0, None, None);
        let mut log_at = Instant::now() + FAILURE_GRACE;
        loop {
            let began = Instant::now();
            let mut pause = RETRY_MIN;
            let end = match Box::pin(load(namespace, client, changed_at, preloaded.take())).await {
                Ok((store, mut feed)) => {
                    (changed_at, failing_since) = (0, None);
                    let store = Arc::new(store);
                    self.begin_serving(&store, began.elapsed());
                    let end = tokio::select! {
                        end = feed.follow(&store) => end,
                        () = upkeep::run(&store) => End::Failed(Error::Stopped),
                        () = store.count_silence() => End::Failed(Error::Stopped),
                    };
                    // New calls must wait for the next store, and not get the one that is being
                    // closed.
                    self.enter(Phase::Loading);
                    let index = store.close();
                    // A large index takes seconds to free.
                    let _ = tokio::task::spawn_blocking(move || drop(index)).await;
                    log_at = Instant::now();
                    end
                }
                Err(end) => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() >= FAILURE_GRACE {
                        self.0.state.send_replace(EtcdState::Unavailable);
                    }
                    // A restore makes one load after another fail, and each scans the whole
                    // namespace.
                    pause = began.elapsed().clamp(RETRY_MIN, FAILURE_GRACE);
                    end
                }
            };
            if let End::Failed(Error::Importing) = end {
                preloaded = Box::pin(self.wait_for_import(client)).await;
                // K25: the import's rows are no foreign writes, since it ends the history itself.
                (changed_at, log_at) = (0, Instant::now() + FAILURE_GRACE);
                continue;
            }
            if matches!(&end, End::Cluster(error) if error.cause().is_not_primary()) {
                // The cluster is a standby. Its promotion ends the history, by the ID in `state`.
                self.enter(Phase::Refused(Error::NoLeader));
                (changed_at, log_at) = (0, Instant::now() + FAILURE_GRACE);
                sleep(STANDBY_RETRY).await;
                continue;
            }
            let was_refused = matches!(*self.0.phase.borrow(), Phase::Refused(_));
            let mut is_due = Instant::now() >= log_at;
            match &end {
                End::Failed(error @ Error::Refused(_)) => {
                    is_due |= !was_refused;
                    self.enter(Phase::Refused(error.clone()));
                }
                // K10: the rows need not show this write, so the next load must be told to reset
                // the history.
                End::Foreign(position) => changed_at = *position,
                End::Cluster(_) | End::Failed(_) => pause = RETRY_MIN,
            }
            if is_due {
                log_at = Instant::now() + FAILURE_REPEAT;
                tracing::warn!(name, why = %end, "cannot serve the etcd namespace; loading it again");
            }
            sleep(pause).await;
        }
    }

    /// Refuses all calls until the import has finished or is canceled.
    async fn wait_for_import(&self, client: &Client) -> Option<Preloaded> {
        let namespace = self.namespace();
        let name = &namespace.config.namespace;
        tracing::info!(
            name,
            "refusing etcd clients until `catena import-etcd` has finished"
        );
        self.enter(Phase::Refused(Error::Importing));
        loop {
            match preload(namespace, client).await {
                Ok(preloaded) => {
                    self.enter(Phase::Loading);
                    return preloaded;
                }
                Err(end) => tracing::debug!(name, why = %end, "cannot load the import's keys yet"),
            }
            sleep(RETRY_MIN).await;
        }
    }

    fn begin_serving(&self, store: &Arc<Store>, took: Duration) {
        let namespace = self.namespace();
        namespace.counters.loads.inc();
        if let Ok(index) = store.index() {
            let (name, revision) = (&namespace.config.namespace, index.revision());
            let (keys, index_bytes) = (index.totals().live_keys, index.memory_bytes());
            tracing::info!(
                name,
                revision,
                keys,
                index_bytes,
                ?took,
                "serving the etcd namespace"
            );
        }
        self.enter(Phase::Serving(Arc::clone(store)));
    }
}

/// The Raft term of every response. Patroni rejects a member whose term falls (K13).
pub(crate) const RAFT_TERM: u64 = 1;

/// A namespace as one listener serves it.
#[derive(Debug)]
pub(crate) struct Namespace {
    pub(crate) config: Config,
    pub(crate) rows: Rows,
    /// Separate budgets, so that calls that hold their requests cannot block each other's
    /// responses, and so that clients that do not read delay only calls of their own kind.
    pub(crate) requests: Arc<Budget>,
    pub(crate) responses: Arc<Budget>,
    pub(crate) writes: Arc<Budget>,
    pub(crate) events: Arc<Budget>,
    /// The memory for the values of the latest revisions.
    pub(crate) recent_bytes_max: usize,
    pub(crate) calls: FairBudget,
    pub(crate) streams: FairBudget,
    pub(crate) watches: FairBudget,
    pub(crate) waiters: FairBudget,
    /// Makes heavy connections wait beside light ones. No step holds two of its slots.
    pub(crate) throttle: Throttle,
    pub(crate) disk_probe: Mutex<DiskProbe>,
    /// Held during a change of users, so that their hashes and their calls to the masters do not
    /// queue ahead of logins and of changes of quotas.
    pub(crate) changing_users: Mutex<()>,
    pub(crate) counters: Counters,
}

impl Namespace {
    pub(crate) fn new(config: Config) -> Self {
        let scale = config.scale_to_memory;
        Self {
            rows: Rows::new(&config.namespace),
            config,
            requests: Budget::scaled(REQUEST_BUDGET_BYTES, scale),
            responses: Budget::scaled(RESPONSE_BUDGET_BYTES, scale),
            writes: Budget::scaled(RESPONSE_BUDGET_BYTES, scale),
            events: Budget::scaled(RESPONSE_BUDGET_BYTES, scale),
            recent_bytes_max: scale(RECENT_BYTES_MAX),
            calls: FairBudget::new(CALLS_MAX),
            streams: FairBudget::new(STREAMS_MAX),
            watches: FairBudget::new(WATCHES_MAX),
            waiters: FairBudget::new(WAITERS_MAX),
            throttle: Throttle::new(HEAVY_CALLS_MAX),
            disk_probe: Mutex::default(),
            changing_users: Mutex::default(),
            counters: Counters::default(),
        }
    }

    pub(crate) fn has_mutant(&self, mutant: Mutant) -> bool {
        self.config.mutant == Some(mutant)
    }

    /// Returns the memory that calls have reserved.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let budgets = [&self.requests, &self.responses, &self.writes, &self.events];
        budgets.iter().map(|budget| budget.used_bytes()).sum()
    }

    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let cluster = self.config.cluster.get();
        let cluster = (cluster >> 64) as u64 ^ cluster as u64;
        Some(ResponseHeader {
            // Each namespace has revisions of its own, so clients must see it as another cluster.
            cluster_id: xxhash_rust::xxh3::xxh3_64_with_seed(&self.rows.prefix, cluster),
            member_id: self.config.node.get(),
            revision,
            raft_term: RAFT_TERM,
        })
    }
}
