//! The links with the fellows of this node's chains: who they are, and when each was last heard.
//!
//! A fellow is every other member, and every learner, of a chain that this node
//! is in or follows. Lease rounds and commits pass only between neighbours, and
//! stop when a member is away; so each node sends every fellow an empty frame
//! while it has nothing else for it, four times within the silence that counts
//! as broken. A link is then judged by itself, whatever the rest of its chain does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::config::{ChainConfig, Learner, Settings};
use catena_proto::ids::{DiskId, NodeId};
use catena_proto::report::LinkReport;
use catena_proto::time::Mono;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::rtt::RttProbe;
use crate::runtime::storage::log_thread::SyncObserver;

/// An idle link carries this many frames within the silence that counts as broken, so that most may be late.
const HEARTBEATS_PER_TIMEOUT: u64 = 4;
/// A frame a link more often than this would be work without use.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// How often this process notes that it runs, and the gap after which it was not running.
pub(crate) const TICK_EVERY: Duration = Duration::from_millis(100);
const STALL_MIN: Duration = Duration::from_millis(200);
/// What waited in the sockets meanwhile is read within this.
const RESUME_GRACE: Duration = Duration::from_millis(100);

/// What is known of one link.
#[derive(Debug, Default)]
pub(crate) struct LinkHealth {
    /// When the last frame came, in nanoseconds of the node's clock; 0 before the first.
    last_frame: AtomicU64,
    /// A stream broke, either way, and nothing was heard since.
    broken: AtomicBool,
    /// How fast the fellow is.
    pub(crate) rtt: RttProbe,
}

impl LinkHealth {
    /// A frame came. True if the link had been broken, or this is the first.
    pub(crate) fn on_frame(&self, now: Mono) -> bool {
        let before = self.last_frame.swap(now.as_nanos(), Ordering::Relaxed);
        self.broken.swap(false, Ordering::Relaxed) || before == 0
    }

    fn report(&self, peer: NodeId, now: Mono, silence: Duration, stall: Stall) -> LinkReport {
        let last_frame = Mono::from_nanos(self.last_frame.load(Ordering::Relaxed));
        let silent = (last_frame > Mono::ZERO).then(|| now.since(last_frame));
        // Just awake, this process takes a link for what it was before.
        let just_resumed = now.since(stall.resumed) <= RESUME_GRACE;
        let recent = silent.is_some_and(|silent| {
            silent <= silence || (just_resumed && stall.began.since(last_frame) <= silence)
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

/// The node's fellows and their links.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    current: watch::Sender<Arc<BTreeSet<NodeId>>>,
    /// Of every node that ever opened a stream; only registered ones may, so there are few.
    links: Mutex<BTreeMap<NodeId, Arc<LinkHealth>>>,
    stall: Mutex<Stall>,
}

/// When this process last found that it had not been running.
#[derive(Clone, Copy, Debug, Default)]
struct Stall {
    /// When it last knew that it runs.
    last_tick: Mono,
    /// When it last knew that, before it stood still.
    began: Mono,
    /// When it found out.
    resumed: Mono,
}

impl Peers {
    /// Learns who the fellows are.
    pub(crate) fn set_peers(&self, peers: BTreeSet<NodeId>) {
        self.current.send_if_modified(|current| {
            let has_changed = **current != peers;
            if has_changed {
                *current = Arc::new(peers);
            }
            has_changed
        });
    }

    /// Whether this node is a fellow: only such a link is kept busy.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.current.borrow().contains(&node)
    }

    /// Returns true if this node shares no chain with another one.
    pub(crate) fn is_empty(&self) -> bool {
        self.current.borrow().is_empty()
    }

    /// Resolves when this node is a fellow, or at once if it is.
    pub(crate) fn wait_for_peer(&self, node: NodeId) -> impl Future<Output = ()> + Send + use<> {
        let mut current = self.current.subscribe();
        async move {
            if current
                .wait_for(|peers| peers.contains(&node))
                .await
                .is_err()
            {
                // The node is gone, and its links with it.
                std::future::pending::<()>().await;
            }
        }
    }

    /// The link with this node.
    pub(crate) fn link(&self, node: NodeId) -> Arc<LinkHealth> {
        Arc::clone(self.links.lock().entry(node).or_default())
    }

    /// A stream from or to this node broke. True if that is news.
    pub(crate) fn on_stream_lost(&self, node: NodeId) -> bool {
        let link = self.links.lock().get(&node).cloned();
        if let Some(link) = &link {
            link.rtt.reset();
        }
        link.is_some_and(|link| !link.broken.swap(true, Ordering::Relaxed)) && self.contains(node)
    }

    /// Says that this process runs. One that was stopped finds every fellow silent when it goes on, while what they
    /// sent meanwhile waits in its sockets: it blames nobody before it has read that.
    pub(crate) fn tick(&self, now: Mono) {
        let mut stall = self.stall.lock();
        if now.since(stall.last_tick) >= STALL_MIN {
            (stall.began, stall.resumed) = (stall.last_tick, now);
        }
        stall.last_tick = stall.last_tick.max(now);
    }

    /// The links with all fellows, by node.
    pub(crate) fn report(&self, now: Mono, silence: Duration) -> Vec<LinkReport> {
        let current = Arc::clone(&self.current.borrow());
        let links = self.links.lock();
        let never = LinkHealth::default();
        let stall = *self.stall.lock();
        let of = |node: &NodeId| links.get(node).map_or(&never, |link| &**link);
        current
            .iter()
            .map(|node| of(node).report(*node, now, silence, stall))
            .collect()
    }
}

/// How often an idle link to a fellow carries an empty frame.
pub(crate) fn heartbeat_interval(settings: &Settings) -> Duration {
    Duration::from_millis(settings.link_silence_ms / HEARTBEATS_PER_TIMEOUT)
        .max(HEARTBEAT_INTERVAL_MIN)
}

/// Adds the fellows that a node has in one chain.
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
        assert!(peers.link(TWO).on_frame(now), "the first frame is news");
        assert!(alive(&peers, now.plus(SILENCE)));
        assert!(!alive(&peers, now.plus(SILENCE * 2)));
        assert!(!peers.link(TWO).on_frame(now.plus(SILENCE * 2)));
        assert!(alive(&peers, now.plus(SILENCE * 2)));
    }

    #[test]
    fn resumed_process_does_not_report_its_peers_dead() {
        let peers = peers();
        let now = Mono::from_millis(1000);
        peers.tick(now);
        peers.link(TWO).on_frame(now);
        let resumed = now.plus(SILENCE * 10);
        assert!(!alive(&peers, resumed));
        peers.tick(resumed);
        assert!(alive(&peers, resumed));
        // Nothing had come, it turns out; and the next stall does not make up for it.
        let later = resumed.plus(RESUME_GRACE * 2);
        assert!(!alive(&peers, later));
        peers.tick(later);
        peers.tick(later.plus(STALL_MIN));
        assert!(!alive(&peers, later.plus(STALL_MIN)));
    }

    #[test]
    fn broken_stream_is_dead_at_once_and_next_frame_revives_it() {
        let peers = peers();
        let now = Mono::from_millis(1000);
        peers.link(TWO).on_frame(now);
        assert!(peers.on_stream_lost(TWO));
        assert!(!peers.on_stream_lost(TWO), "said once");
        assert!(!alive(&peers, now));
        assert!(peers.link(TWO).on_frame(now));
        assert!(alive(&peers, now));
    }
}
