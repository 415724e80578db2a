//! A fake node's search for the next leader after the loss of a zone.
//!
//! It has the steps and times of `chainnode/src/runtime/control/leader_search.rs`, which needs a
//! real node's links and disk, and must never be faster. It asks no follower for a relay, which
//! helps only while the old leader runs.

use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_proto::ids::NodeId;
use catena_proto::rng::Rng;
use catena_proto::wire::control_client::ControlClient;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::FleetContext;

/// The silence after which a node leaves its master.
const MASTER_TIMEOUT: Duration = Duration::from_secs(3);
/// The silence after which a node asks the other masters, and the same if it has just lost a peer.
const OVERDUE_AFTER: Duration = Duration::from_millis(1_500);
const URGENT_AFTER: Duration = Duration::from_millis(500);
/// The silence of a peer until which the search is urgent.
const URGENT_FOR: Duration = Duration::from_secs(3);
/// The interval at which a node checks its links and its master, and the shortest between calls.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The longest additional pause between calls, per node of the cluster.
const PAUSE_PER_NODE: Duration = Duration::from_millis(2);
/// The most nodes of a cluster in which every ended subscription starts a search.
const SMALL_CLUSTER_MAX: usize = 32;

/// One node's search, from one attempt to subscribe until the next.
pub(super) struct LeaderSearch<'a> {
    shared: &'a FleetContext,
    node: NodeId,
    link_silence: Duration,
    started: Instant,
    /// The time of the master's last frame.
    last_contact: Mutex<Option<Instant>>,
}

impl<'a> LeaderSearch<'a> {
    pub(super) fn new(shared: &'a FleetContext, node: NodeId, link_silence: Duration) -> Self {
        Self {
            shared,
            node,
            link_silence,
            started: Instant::now(),
            last_contact: Mutex::new(None),
        }
    }

    /// Records a frame from the master.
    pub(super) fn on_frame(&self) {
        *self.last_contact.lock() = Some(Instant::now());
    }

    /// Returns true if the master has sent a frame.
    pub(super) fn was_subscribed(&self) -> bool {
        self.last_contact.lock().is_some()
    }

    /// Resolves when the node leaves the silent master at `current`: to the address of another one
    /// that leads, or to `None` on a timeout.
    pub(super) async fn replace_silent(&self, current: &str) -> Option<String> {
        self.shared.lost_zone().await;
        let is_overdue = || {
            let silence = self.silence();
            silence >= OVERDUE_AFTER || (silence >= URGENT_AFTER && self.is_urgent())
        };
        loop {
            wait_until(is_overdue).await;
            tokio::select! {
                biased;
                () = wait_until(|| !is_overdue()) => {}
                () = wait_until(|| self.silence() >= MASTER_TIMEOUT) => return None,
                leader = self.find_leader(Some(current)) => return Some(leader),
            }
        }
    }

    /// Returns the next leader after a subscription has ended, if the node needs one urgently and
    /// it is elected soon.
    pub(super) async fn after_loss(&self) -> Option<String> {
        if self.shared.lost.borrow().is_none() {
            return None;
        }
        if !self.is_urgent() {
            if self.shared.progress.len() > SMALL_CLUSTER_MAX {
                return None;
            }
            sleep(CHECK_EVERY).await;
        }
        timeout(URGENT_FOR, self.find_leader(None)).await.ok()
    }

    fn silence(&self) -> Duration {
        self.last_contact.lock().unwrap_or(self.started).elapsed()
    }

    /// Returns true if the link to a peer has just failed.
    fn is_urgent(&self) -> bool {
        let silent = self
            .shared
            .lost
            .borrow()
            .as_ref()
            .map(|outage| outage.since.elapsed());
        let progress = self.shared.progress_of(self.node);
        silent.is_some_and(|silent| silent > self.link_silence && silent < URGENT_FOR)
            && progress.is_some_and(|progress| !progress.is_repaired.load(Ordering::Relaxed))
    }

    async fn find_leader(&self, except: Option<&str>) -> String {
        let addrs = self.shared.masters.iter().zip(0..);
        let mut searches: FuturesUnordered<_> = addrs
            .filter(|(addr, _)| Some(addr.as_str()) != except)
            .map(|(addr, index)| self.wait_until_leading(addr, index))
            .collect();
        match searches.next().await {
            Some(leader) => leader,
            None => std::future::pending().await,
        }
    }

    async fn wait_until_leading(&self, addr: &str, index: u64) -> String {
        let nodes = u32::try_from(self.shared.progress.len()).unwrap_or(u32::MAX);
        let pause_us_max = u64::try_from((PAUSE_PER_NODE * nodes).as_micros()).unwrap_or(u64::MAX);
        let salt = u64::from(self.started.elapsed().subsec_nanos());
        let mut rng = Rng::new(self.node.get() << 40 | index << 32 | salt);
        let mut client = None;
        loop {
            sleep(Duration::from_micros(rng.below(pause_us_max))).await;
            if client.is_none() {
                client = connect(addr).await;
            }
            // Only the leader reads the stream, and finds it empty.
            if let Some(client) = &mut client
                && let Err(status) = client.subscribe(futures::stream::empty()).await
                && status.code() == Code::InvalidArgument
            {
                return addr.to_owned();
            }
            sleep(CHECK_EVERY).await;
        }
    }
}

/// Opens a connection to the master at `addr`.
pub(super) async fn connect(addr: &str) -> Option<ControlClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).ok()?;
    endpoint.connect().await.ok().map(ControlClient::new)
}

async fn wait_until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(CHECK_EVERY).await;
    }
}
