//! Log retention for learners that are in a state transfer or lag behind the writes (M4).
//!
//! Without it, a busy chain could trim the records that a learner needs next, and the learner would
//! repeat its state transfer forever.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::{NodeId, Seq};
use catena_proto::time::Mono;

/// Time for which a silent learner keeps the log pinned.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A learner's hold on the log: records after `at` are retained until the time `until`.
#[derive(Clone, Copy, Debug)]
struct Pin {
    at: Seq,
    until: Mono,
}

/// The pin of each learner.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct LogPins(BTreeMap<NodeId, Pin>);

impl LogPins {
    /// Sets the learner's pin to `at`, replacing any earlier one.
    pub(in crate::replica) fn begin(&mut self, now: Mono, learner: NodeId, at: Seq) {
        let until = now.plus(PIN_TIMEOUT);
        self.0.insert(learner, Pin { at, until });
    }

    /// Extends the learner's pin, or creates one at `at` if it has none.
    pub(in crate::replica) fn renew(&mut self, now: Mono, learner: NodeId, at: Seq) {
        let until = now.plus(PIN_TIMEOUT);
        self.0.entry(learner).or_insert(Pin { at, until }).until = until;
    }

    /// Removes the pin of a learner that has become a member.
    pub(in crate::replica) fn release(&mut self, learner: NodeId) {
        self.0.remove(&learner);
    }

    /// Removes pins that have timed out.
    pub(in crate::replica) fn expire(&mut self, now: Mono) {
        // A learner that has died must not keep the log from being trimmed.
        self.0.retain(|_, pin| pin.until > now);
    }

    pub(in crate::replica) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the position after which all records must be retained.
    pub(in crate::replica) fn oldest(&self) -> Option<Seq> {
        self.0.values().map(|pin| pin.at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{World, execute};

    fn play(world: &mut World, lines: &[&str]) {
        for line in lines {
            execute(world, line).expect("a valid command");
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
            let source = world.nodes[&2].replica.as_ref().expect("the node runs");
            assert_eq!(source.commit(), Seq::new(2));
            source.log_floor()
        };
        assert_eq!(floor(&world), Seq::new(1));
        play(&mut world, &["full 2"]);
        assert_eq!(floor(&world), Seq::new(2), "a full disk ignores pins");
        play(&mut world, &["room 2", "heal 2-3", "run 300"]);
        assert_eq!(floor(&world), Seq::new(2), "the learner has caught up");
    }
}
