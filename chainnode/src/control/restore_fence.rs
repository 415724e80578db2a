//! What a node owes to restored masters that it has told what it holds (DESIGN §4.1).
//!
//! They go on from what members told. So no member may learn of a newer config of the *old* masters afterwards: one that
//! still lay in the snapshot store, or that only a node outside the chain had heard of. In it, members could
//! acknowledge writes without one that the restored masters count on, and lose them when it comes back.
//!
//! It is the promise of a Paxos acceptor (Lamport, *The Part-Time Parliament*), with generations for ballots. But a
//! node has to work without any master too: so it is a lease, which ends a while after those masters are silent.

use std::time::Duration;

use catena_proto::config::{ChainConfig, ConfigPosition};
use catena_proto::ids::{Generation, NodeId};
use catena_proto::time::Mono;

/// It binds for so long after the last word of the masters that asked. They count on half of it.
pub const FENCE_DURATION: Duration = catena_proto::limits::RESTORE_FENCE_DURATION;

/// Whether a node has told restored masters what it holds, and waits for what they make of it. It outlives a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreFence {
    engaged: Option<Engaged>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Engaged {
    /// The masters that asked go on in a generation beyond this one.
    beyond: Generation,
    until: Mono,
}

impl RestoreFence {
    /// It tells what it holds. Whoever asked last is the one that counts; masters of the first release ask for no promise.
    pub fn engage(&mut self, now: Mono, beyond: Generation) {
        let until = now.plus(FENCE_DURATION);
        self.engaged = (beyond > Generation::new(0)).then_some(Engaged { beyond, until });
    }

    /// The masters that asked are heard.
    pub fn renew(&mut self, now: Mono) {
        if let Some(engaged) = self.active(now) {
            self.engaged = Some(Engaged {
                until: now.plus(FENCE_DURATION),
                ..engaged
            });
        }
    }

    /// After a start, with what was kept on disk: nobody knows how long ago the masters were heard.
    pub fn resume(&mut self, now: Mono) {
        if let Some(engaged) = self.engaged {
            self.engage(now, engaged.beyond);
        }
    }

    /// A config was taken; true if that ends it: it is one of theirs, or they are silent.
    pub fn on_config_accepted(&mut self, now: Mono, position: ConfigPosition) -> bool {
        self.admits(now, position) && self.engaged.take().is_some()
    }

    /// Whether a cluster's config may be taken, from whatever source.
    #[must_use]
    pub fn admits(&self, now: Mono, offered: ConfigPosition) -> bool {
        let engaged = self.active(now);
        engaged.is_none_or(|engaged| offered.generation > engaged.beyond)
    }

    /// Whether a fellow's word on a chain's config counts (C3); else it is as good as lost. Members of the config that
    /// is `held` always teach each other: the masters wait for what each of them tells.
    #[must_use]
    pub fn admits_peer_config(&self, now: Mono, from: NodeId, held: Option<&ChainConfig>) -> bool {
        let is_member = |chain: &ChainConfig| chain.position(from).is_some();
        self.active(now).is_none() || held.is_some_and(is_member)
    }

    fn active(&self, now: Mono) -> Option<Engaged> {
        self.engaged.filter(|engaged| now < engaged.until)
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{ChainPhase, KeyRange, Member};
    use catena_proto::ids::{ConfigVersion, DiskId, Epoch, ShardId};

    use super::*;

    fn position(generation: u64) -> ConfigPosition {
        ConfigPosition {
            generation: Generation::new(generation),
            version: ConfigVersion::new(7),
        }
    }

    fn chain_of(node: u64) -> ChainConfig {
        ChainConfig {
            shard: ShardId::new(1),
            epoch: Epoch::new(4),
            range: KeyRange::all(),
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            members: vec![Member {
                node: NodeId::new(node),
                disk: DiskId::new(1),
                joined_epoch: Epoch::new(1),
            }],
        }
    }

    #[test]
    fn whoever_told_takes_nothing_of_the_masters_before() {
        let (now, mut fence) = (Mono::from_millis(1), RestoreFence::default());
        assert!(fence.admits(now, position(1)));
        fence.engage(now, Generation::new(50));
        assert!(!fence.admits(now, position(50)), "of an earlier restore");
        assert!(fence.admits(now, position(51)));
        let (one, two) = (NodeId::new(1), NodeId::new(2));
        assert!(fence.admits_peer_config(now, one, Some(&chain_of(1))));
        assert!(!fence.admits_peer_config(now, two, Some(&chain_of(1))));
        assert!(!fence.admits_peer_config(now, two, None));
        fence.on_config_accepted(now, position(50));
        assert!(!fence.admits_peer_config(now, two, None));
        fence.on_config_accepted(now, position(51));
        assert!(fence.admits_peer_config(now, two, None));
    }

    #[test]
    fn it_ends_when_those_who_asked_are_silent() {
        let mut fence = RestoreFence::default();
        let begin = Mono::from_millis(1);
        fence.engage(begin, Generation::new(50));
        let later = begin.plus(FENCE_DURATION / 2);
        fence.renew(later);
        assert!(!fence.admits(begin.plus(FENCE_DURATION), position(2)));
        let end = later.plus(FENCE_DURATION);
        assert!(fence.admits(end, position(2)));
        fence.renew(end);
        assert!(fence.admits(end, position(2)), "what is over stays over");
    }

    #[test]
    fn masters_of_the_first_release_ask_for_no_promise() {
        let mut fence = RestoreFence::default();
        fence.engage(Mono::ZERO, Generation::new(0));
        assert!(fence.admits(Mono::ZERO, position(0)));
    }
}
