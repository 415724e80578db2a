//! What of the log is kept for learners, who copy the state or follow the log more slowly than it is written (M4).
//!
//! Without it a busy chain could be rid of what a learner needs next before it comes to it, and it would copy the state
//! again and again.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::{NodeId, Seq};
use catena_proto::time::Mono;

/// A learner that is not heard any more holds the log this long.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Everything after `at` is kept.
#[derive(Clone, Copy, Debug)]
struct Pin {
    at: Seq,
    until: Mono,
}

/// One for each learner.
#[derive(Clone, Debug, Default)]
pub(super) struct LogPins(BTreeMap<NodeId, Pin>);

impl LogPins {
    /// The learner goes on from here, wherever it was before.
    pub(super) fn begin(&mut self, now: Mono, learner: NodeId, at: Seq) {
        let until = now.plus(PIN_TIMEOUT);
        self.0.insert(learner, Pin { at, until });
    }

    /// The learner is heard; it goes on from here if nothing is kept for it yet.
    pub(super) fn renew(&mut self, now: Mono, learner: NodeId, at: Seq) {
        let until = now.plus(PIN_TIMEOUT);
        self.0.entry(learner).or_insert(Pin { at, until }).until = until;
    }

    /// It needs nothing that a member would not need too.
    pub(super) fn release(&mut self, learner: NodeId) {
        self.0.remove(&learner);
    }

    /// Forgets learners that were not heard for long.
    pub(super) fn expire(&mut self, now: Mono) {
        self.0.retain(|_, pin| pin.until > now);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Everything after this is kept.
    pub(super) fn oldest(&self) -> Option<Seq> {
        self.0.values().map(|pin| pin.at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{World, execute};

    fn play(world: &mut World, lines: &[&str]) {
        for line in lines {
            execute(world, line).expect("a command");
        }
    }

    #[test]
    fn the_log_is_kept_for_a_learner_that_follows_it_unless_the_disk_is_full() {
        let mut world = World::default();
        let joined = ["nodes 1,2,3", "chain 1,2", "at 1 put a 1", "stabilize"];
        play(&mut world, &joined);
        play(
            &mut world,
            &["learn 3", "offer 3", "run 300", "partition 2-3"],
        );
        play(&mut world, &["at 1 put b 2", "run 300"]);
        let floor = |world: &World| {
            let source = world.nodes[&2].replica.as_ref().expect("it runs");
            assert_eq!(source.commit(), Seq::new(2));
            source.log_floor()
        };
        assert_eq!(floor(&world), Seq::new(1));
        play(&mut world, &["full 2"]);
        assert_eq!(floor(&world), Seq::new(2), "writes come first");
        play(&mut world, &["room 2", "heal 2-3", "run 300"]);
        assert_eq!(floor(&world), Seq::new(2), "it has everything");
    }
}
