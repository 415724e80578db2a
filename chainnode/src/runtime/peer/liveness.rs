//! Failure detection for peer links: the set of peers, and the time of the last frame from each.
//!
//! A peer is any other member or learner of a chain that this node is in or follows. Lease rounds
//! and commits pass only between neighbors and stop when a member is down. So each node sends every
//! peer an empty frame as a heartbeat while the link is idle, four times per `link_silence_ms`, and
//! each link is judged independently of its chain. The node only reports link state; the masters
//! decide on exclusion. It also names its lost peers to the others, which forward that, because its
//! own reports may not get through.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::config::{ChainConfig, Learner, Settings};
use catena_proto::ids::{DiskId, NodeId};
use catena_proto::reachability::lost_peers;
use catena_proto::report::{ForwardedLinks, LinkReport};
use catena_proto::time::Mono;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::rtt::RttProbe;
use crate::runtime::storage::log_thread::SyncObserver;

/// Heartbeats on an idle link per silence timeout, so that most of them may be late.
const HEARTBEATS_PER_TIMEOUT: u64 = 4;
/// The shortest heartbeat interval; more frequent ones would be wasted work.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The interval of [`Peers::tick`], and the gap between ticks that counts as a pause of this
/// process.
pub(crate) const TICK_EVERY: Duration = Duration::from_millis(100);
const PAUSE_MIN: Duration = Duration::from_millis(200);
/// Time after a pause within which the frames queued in the sockets are read.
const RESUME_GRACE: Duration = Duration::from_millis(100);

/// The time for which a node counts as overloaded after a pause, and over which traffic is measured.
const LOAD_WINDOW: Duration = Duration::from_secs(3);
/// The traffic of all links in that time from which their round-trip time may be queuing: 1 MiB/s.
const BULK_BYTES_MIN: u64 = 3 << 20;
/// The log latency from which a peer's disk may be hung.
const PEER_STALL_MIN: Duration = Duration::from_secs(1);

/// The liveness and latency of one link.
#[derive(Debug, Default)]
pub(crate) struct LinkHealth {
    /// Arrival of the last frame, in nanoseconds of the node's clock; 0 before the first.
    last_frame: AtomicU64,
    /// True if a stream broke in either direction and no frame has arrived since.
    broken: AtomicBool,
    /// The bytes sent and received in the current [`LOAD_WINDOW`].
    bytes: AtomicU64,
    pub(crate) rtt: RttProbe,
    /// The nodes that the peer has lost, as of its last probe.
    lost: Mutex<Vec<NodeId>>,
}

impl LinkHealth {
    /// Records a frame. Returns true if it is the first one or the link was broken.
    pub(crate) fn on_frame(&self, now: Mono) -> bool {
        let before = self.last_frame.swap(now.as_nanos(), Ordering::Relaxed);
        self.broken.swap(false, Ordering::Relaxed) || before == 0
    }

    /// Records the nodes that the peer has lost. Returns true if it had lost none before.
    pub(crate) fn on_lost_peers(&self, lost: Vec<NodeId>) -> bool {
        let mut known = self.lost.lock();
        let is_first_loss = known.is_empty() && !lost.is_empty();
        *known = lost;
        is_first_loss
    }

    /// Records messages that were sent or received.
    pub(crate) fn on_traffic(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn report(&self, peer: NodeId, now: Mono, silence: Duration, pause: Pause) -> LinkReport {
        let last_frame = Mono::from_nanos(self.last_frame.load(Ordering::Relaxed));
        let silent = (last_frame > Mono::ZERO).then(|| now.since(last_frame));
        // During a pause and just after it, a link keeps the state that it had before.
        let just_resumed = now.since(pause.resumed) <= RESUME_GRACE;
        let recent = silent.is_some_and(|silent| {
            silent <= silence || (just_resumed && pause.began.since(last_frame) <= silence)
        });
        LinkReport {
            fellow: peer,
            alive: recent && !self.broken.load(Ordering::Relaxed),
            silent,
            pace: self.rtt.latency(now),
        }
    }
}

impl SyncObserver for LinkHealth {
    fn on_synced(&self, now: Mono) {
        self.rtt.on_log_synced(now);
    }
}

/// The node's peers and their links.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    current: watch::Sender<Arc<BTreeSet<NodeId>>>,
    /// One entry per node that ever opened a stream. Only registered nodes can, which bounds the
    /// map.
    links: Mutex<BTreeMap<NodeId, Arc<LinkHealth>>>,
    pause: Mutex<Pause>,
    /// The start of the current [`LOAD_WINDOW`], and the traffic in the one before.
    traffic: Mutex<(Mono, u64)>,
    /// The peers that this node has lost, as of the last [`Self::note_lost`].
    lost: Mutex<Vec<NodeId>>,
}

/// The most recent pause of the runtime that serves the links.
#[derive(Clone, Copy, Debug, Default)]
struct Pause {
    /// The time of the latest tick.
    last_tick: Mono,
    /// The time of the last tick before the pause.
    began: Mono,
    /// The time of the first tick after the pause.
    resumed: Mono,
}

impl Pause {
    /// Returns the state after a tick at `now`.
    fn at(mut self, now: Mono) -> Self {
        if self.last_tick > Mono::ZERO && now.since(self.last_tick) >= PAUSE_MIN {
            (self.began, self.resumed) = (self.last_tick, now);
        }
        self.last_tick = self.last_tick.max(now);
        self
    }
}

impl Peers {
    /// Replaces the set of peers.
    pub(crate) fn set_peers(&self, peers: BTreeSet<NodeId>) {
        self.current.send_if_modified(|current| {
            let has_changed = **current != peers;
            if has_changed {
                *current = Arc::new(peers);
            }
            has_changed
        });
    }

    /// Returns true if `node` is a peer. Only links to peers carry heartbeats.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.current.borrow().contains(&node)
    }

    /// Returns true if this node shares no chain with another one.
    pub(crate) fn is_empty(&self) -> bool {
        self.current.borrow().is_empty()
    }

    /// Resolves when `node` is a peer; at once if it already is.
    pub(crate) fn wait_for_peer(&self, node: NodeId) -> impl Future<Output = ()> + Send + use<> {
        let mut current = self.current.subscribe();
        async move {
            if current
                .wait_for(|peers| peers.contains(&node))
                .await
                .is_err()
            {
                // This node has stopped, so the set never changes.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns the state of the link with `node`.
    pub(crate) fn link(&self, node: NodeId) -> Arc<LinkHealth> {
        Arc::clone(self.links.lock().entry(node).or_default())
    }

    /// Records that a stream from or to `node` broke. Returns true if that changes a peer's link
    /// state.
    pub(crate) fn on_stream_lost(&self, node: NodeId) -> bool {
        let link = self.links.lock().get(&node).cloned();
        if let Some(link) = &link {
            link.rtt.reset();
        }
        link.is_some_and(|link| !link.broken.swap(true, Ordering::Relaxed)) && self.contains(node)
    }

    /// Records that the runtime of the links is running. After a pause every peer looks silent while
    /// its frames wait in the sockets, so no link is reported dead until they have been read.
    pub(crate) fn tick(&self, now: Mono) {
        {
            let mut pause = self.pause.lock();
            *pause = pause.at(now);
        }
        let mut traffic = self.traffic.lock();
        if now.since(traffic.0) >= LOAD_WINDOW {
            let links = self.links.lock();
            let bytes = links
                .values()
                .map(|link| link.bytes.swap(0, Ordering::Relaxed));
            *traffic = (now, bytes.sum());
        }
    }

    /// Returns the time since the last [`Self::tick`].
    pub(crate) fn since_tick(&self, now: Mono) -> Duration {
        now.since(self.pause.lock().last_tick)
    }

    /// Returns true if the runtime of the links is paused, or has been recently.
    pub(crate) fn is_overloaded(&self, now: Mono) -> bool {
        let resumed = self.pause.lock().at(now).resumed;
        resumed > Mono::ZERO && now.since(resumed) < LOAD_WINDOW
    }

    /// Returns true if the links have recently carried much data.
    pub(crate) fn has_bulk_traffic(&self) -> bool {
        self.traffic.lock().1 >= BULK_BYTES_MIN
    }

    /// Returns true if this node has peers, and none of them is known to have a working disk.
    pub(crate) fn are_all_unresponsive(&self, now: Mono, silence: Duration) -> bool {
        let works = |link: &LinkReport| link.alive && link.pace.log < Some(PEER_STALL_MIN);
        let links = self.report(now, silence);
        !links.is_empty() && !links.iter().any(works)
    }

    /// Updates the list of lost peers that this node's frames carry to the others.
    pub(crate) fn note_lost(&self, now: Mono, silence: Duration) {
        *self.lost.lock() = lost_peers(&self.report(now, silence), silence);
    }

    pub(crate) fn lost(&self) -> Vec<NodeId> {
        self.lost.lock().clone()
    }

    /// Returns the lost links of the peers that are alive in `reported`.
    pub(crate) fn forwarded(&self, reported: &[LinkReport]) -> Vec<ForwardedLinks> {
        let links = self.links.lock();
        let alive = reported.iter().filter(|link| link.alive);
        let forwarded = alive.filter_map(|link| {
            let lost = links.get(&link.fellow)?.lost.lock().clone();
            (!lost.is_empty()).then(|| ForwardedLinks::new(link.fellow, lost))
        });
        forwarded.collect()
    }

    /// Returns the state of the link with each peer, in node order.
    pub(crate) fn report(&self, now: Mono, silence: Duration) -> Vec<LinkReport> {
        let current = Arc::clone(&self.current.borrow());
        let links = self.links.lock();
        let never = LinkHealth::default();
        let pause = self.pause.lock().at(now);
        let of = |node: &NodeId| links.get(node).map_or(&never, |link| &**link);
        current
            .iter()
            .map(|node| of(node).report(*node, now, silence, pause))
            .collect()
    }
}

/// Returns the interval between heartbeats on an idle link.
pub(crate) fn heartbeat_interval(settings: &Settings) -> Duration {
    Duration::from_millis(settings.link_silence_ms / HEARTBEATS_PER_TIMEOUT)
        .max(HEARTBEAT_INTERVAL_MIN)
}

/// Adds the peers that node `me` has in one chain.
pub(crate) fn add_chain_peers(
    into: &mut BTreeSet<NodeId>,
    chain: &ChainConfig,
    learners: &[Learner],
    me: NodeId,
    disk: DiskId,
) {
    let of_shard = || learners.iter().filter(|l| l.shard == chain.shard);
    let member = chain.member(me, disk).is_some();
    let learns = of_shard().any(|l| l.node == me && l.disk == disk);
    if member || learns {
        into.extend(chain.members.iter().map(|m| m.node));
    }
    if member {
        into.extend(of_shard().map(|l| l.node));
    }
    into.remove(&me);
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO: NodeId = NodeId::new(2);
    const SILENCE: Duration = Duration::from_millis(400);

    fn peers() -> Peers {
        let peers = Peers::default();
        peers.set_peers(BTreeSet::from([TWO]));
        peers
    }

    fn alive(peers: &Peers, now: Mono) -> bool {
        peers.report(now, SILENCE)[0].alive
    }

    #[test]
    fn link_is_alive_only_while_frames_arrive() {
        let peers = peers();
        let now = Mono::from_millis(1000);
        assert_eq!(peers.report(now, SILENCE)[0].silent, None);
        assert!(!alive(&peers, now));
        assert!(
            peers.link(TWO).on_frame(now),
            "the first frame changes the state"
        );
        assert!(alive(&peers, now.plus(SILENCE)));
        assert!(!alive(&peers, now.plus(SILENCE * 2)));
        assert!(!peers.link(TWO).on_frame(now.plus(SILENCE * 2)));
        assert!(alive(&peers, now.plus(SILENCE * 2)));
    }

    #[test]
    fn lost_peers_are_named_and_forwarded_only_over_a_live_link() {
        let (peers, three) = (peers(), NodeId::new(3));
        let now = Mono::from_millis(1000);
        peers.link(TWO).on_frame(now);
        assert!(peers.link(TWO).on_lost_peers(vec![three]));
        assert!(!peers.link(TWO).on_lost_peers(vec![three]), "news once");
        let named = |at: Mono| {
            peers.note_lost(at, SILENCE);
            (peers.lost(), peers.forwarded(&peers.report(at, SILENCE)))
        };
        let forwarded = vec![ForwardedLinks::new(TWO, vec![three])];
        assert_eq!(named(now), (vec![], forwarded));
        assert_eq!(named(now.plus(SILENCE * 3 / 2)), (vec![], vec![]));
        assert_eq!(named(now.plus(SILENCE * 2)), (vec![TWO], vec![]));
    }

    #[test]
    fn resumed_process_does_not_report_its_peers_dead() {
        let peers = peers();
        let now = Mono::from_millis(1000);
        peers.tick(now);
        peers.link(TWO).on_frame(now);
        let resumed = now.plus(SILENCE * 10);
        assert!(!peers.is_overloaded(now));
        assert!(alive(&peers, resumed) && peers.is_overloaded(resumed));
        peers.tick(resumed);
        assert!(alive(&peers, resumed));
        // No frame was queued after all, and a second pause does not extend the grace period.
        let later = resumed.plus(RESUME_GRACE * 3 / 2);
        assert!(!alive(&peers, later));
        peers.tick(later);
        peers.tick(later.plus(PAUSE_MIN));
        assert!(!alive(&peers, later.plus(PAUSE_MIN)));
    }

    #[test]
    fn broken_stream_is_dead_at_once_and_next_frame_revives_it() {
        let peers = peers();
        let now = Mono::from_millis(1000);
        peers.link(TWO).on_frame(now);
        assert!(peers.on_stream_lost(TWO));
        assert!(!peers.on_stream_lost(TWO), "reported once");
        assert!(!alive(&peers, now));
        assert!(peers.link(TWO).on_frame(now));
        assert!(alive(&peers, now));
    }
}
