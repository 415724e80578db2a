//! Rule M5, the replica's part: a removed replica deletes its log and state.
//!
//! The deletion is recorded in the metadata first, and log and state go once that is durable. A
//! start that finds the record finishes the deletion. The rest of the metadata stays: the replica
//! keeps taking configs, so its epoch never goes back (C1) and restored masters still learn it.

use catena_proto::ids::{Epoch, Seq};
use catena_proto::record::ORIGIN_NONE;

use super::catch_up::CatchUp;
use super::sessions::Sessions;
use super::{Apply, Event, Mutant, Outputs, Recovered, Replica, StateProgress};

/// The value of `Meta::descends` from a deletion until the next complete state transfer.
///
/// No chain was recovered in this epoch, so rule M3 treats log and state as void: the replica
/// joins again by a state transfer, and `chain recover` cannot make its empty state count. Earlier
/// releases read the record in the same way.
const DELETED: Epoch = Epoch::new(u64::MAX);

/// Progress of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deletion {
    /// None was ordered, or a state transfer has begun since.
    None,
    /// The replica waits for the record in its metadata to become durable.
    Recorded,
    /// Log and engine were told to drop everything.
    Done,
}

impl Replica {
    /// Begins a deletion, unless the replica has changed since the master allowed it for `epoch`.
    pub(super) fn on_delete(&mut self, epoch: Epoch, out: &mut Outputs) {
        let Some(chain) = self.newest_config() else {
            return;
        };
        let is_current = (chain.epoch, self.epoch()) == (epoch, epoch)
            || self.planted(Mutant::DeletionOfAnyEpoch);
        let is_outside = chain.position(self.id.node).is_none() && !self.learn;
        if !is_current || !is_outside || self.is_fenced() || self.deletion != Deletion::None {
            return;
        }
        self.up = None;
        self.scan_needed = true;
        self.deletion = Deletion::Recorded;
        self.change_meta(out, |meta| {
            meta.synced_for = None;
            meta.descends = DELETED;
        });
        out.events.push(Event::Deleting);
    }

    /// Drops log and state once the deletion is durable.
    pub(super) fn settle_deletion(&mut self, out: &mut Outputs) {
        if self.deletion != Deletion::Recorded || !self.meta_in_flight.is_empty() {
            return;
        }
        self.deletion = Deletion::Done;
        self.reset_log(Seq::ZERO, ORIGIN_NONE, out);
        out.apply.push(Apply::Wipe);
        (self.commit, self.applying, self.flushed) = (Seq::ZERO, Seq::ZERO, Seq::ZERO);
        self.state = StateProgress::default();
        self.sessions = Sessions::new(Vec::new());
        self.catch_up = CatchUp::default();
    }

    /// Returns the progress of a deletion at a start. A crash may have left any part of the data.
    pub(super) fn recovered_deletion(recovered: &Recovered) -> Deletion {
        if recovered
            .meta
            .as_ref()
            .is_none_or(|m| m.descends != DELETED)
        {
            return Deletion::None;
        }
        let is_empty = recovered.log_end == Seq::ZERO
            && recovered.state == StateProgress::default()
            && recovered.damage.is_none();
        if is_empty {
            Deletion::Done
        } else {
            Deletion::Recorded
        }
    }

    /// Returns whether the replica was deleted and is not joining its chain again. Reports, status
    /// and metrics leave such a replica out.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.deletion == Deletion::Done && !self.learn && self.role().is_none()
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{ChainConfig, Member};
    use catena_proto::ids::{Epoch, Seq};

    use crate::replica::Replica;
    use crate::stage::{World, execute};

    /// Removes node 2 from a chain with one row and one session, and plays `lines`.
    fn removed_then(lines: &[&str]) -> World {
        let mut world = World::default();
        let before = [
            "nodes 1,2",
            "chain 1,2",
            "at 1 open",
            "at 1 put k v",
            "run 100",
        ];
        for line in before.iter().chain(&["config 1", "run 1000"]).chain(lines) {
            execute(&mut world, line).expect("a command");
        }
        world
    }

    fn replica(world: &World) -> &Replica {
        world.nodes[&2].replica.as_ref().expect("it runs")
    }

    #[test]
    fn a_crash_at_any_step_of_a_deletion_leaves_nothing_after_the_next_start() {
        let steps: [&[&str]; 4] = [&[], &["persist 2"], &["apply 2"], &["stabilize"]];
        for step in steps {
            let after = ["crash 2", "restart 2", "stabilize"];
            let mut world = removed_then(&[&["delete 2 3", "persist 2"], step, &after].concat());
            let disk = &world.nodes[&2].disk;
            assert!(disk.state.rows.is_empty() && disk.state.sessions.is_empty());
            assert_eq!((disk.durable(), disk.epoch()), (Seq::ZERO, Epoch::new(3)));
            assert_eq!(replica(&world).report(world.now), None, "{step:?}");
            assert!(!world.take_transcript().contains("damaged"), "{step:?}");
            assert_eq!(world.oracle.violation(), None);
        }
    }

    #[test]
    fn a_recovery_never_makes_a_deleted_replica_count() {
        let deleted = ["delete 2 3", "stabilize", "crash 2", "restart 2"];
        for (lines, counts) in [
            (&deleted[..0], true),
            (&deleted[..2], false),
            (&deleted, false),
        ] {
            let mut world = removed_then(lines);
            let (id, epoch) = (replica(&world).id, Epoch::new(4));
            let chosen = Member {
                node: id.node,
                disk: id.disk,
                joined_epoch: epoch,
            };
            let chain = ChainConfig {
                epoch,
                recovered: epoch,
                members: vec![chosen],
                ..world.chain().expect("a chain").clone()
            };
            world.offer_config(2, chain);
            world.run(100);
            assert_eq!(replica(&world).is_synced(), counts, "{lines:?}");
        }
    }
}
