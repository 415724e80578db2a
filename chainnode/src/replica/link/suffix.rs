//! A restarted head adopts the records that only other members still have (rule L6).
//!
//! A member forwards records before they are durable, so a crash can leave a later member with a
//! longer log. Those records are normally uncommitted. But if a disk has lost synced data, they may
//! be acknowledged, and a member that has restarted too cannot tell. Keeping them is right in both
//! cases, so that member returns them to the head instead of truncating its log.

use catena_proto::config::Role;
use catena_proto::ids::{LinkId, NodeId, Seq};
use catena_proto::limits;
use catena_proto::message::{Body, Hello};
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::receiver::UpLink;
use crate::replica::{Event, Outputs, Persist, Replica};

impl Replica {
    /// Returns true if this is a head that must not log a record yet, because another member may
    /// have records for the next positions.
    pub(crate) fn awaits_suffix(&self) -> bool {
        self.sync.may_lack_suffix() && self.role() == Some(Role::Head)
    }

    /// Returns true if a `Hello` to the successor must ask for its further records, for this
    /// replica or for the head above it.
    pub(super) fn wants_suffix(&self) -> bool {
        self.awaits_suffix() || self.links.up().is_some_and(UpLink::wants_suffix)
    }

    /// Returns the response to a `Hello` whose log agrees with the local one up to `agreed`, if the
    /// sender lacks records and the head can still take them.
    pub(super) fn suffix_for(&self, hello: &Hello, agreed: Seq) -> Option<Body> {
        // S1: an unsynced replica's records may be from an earlier membership period, which this
        // head never had.
        if !hello.wants_suffix || agreed != hello.last || !self.is_synced() {
            return None;
        }
        // L2 has found that none of these records is known to be committed, so all are in memory.
        // Those that exceed a frame follow after the next `Hello`.
        let (last, link) = (self.log.last(), hello.link);
        let groups = self
            .log
            .read(agreed, last, limits::LINK_FRAME_BYTES_TARGET)?;
        (!groups.is_empty()).then_some(Body::Suffix { link, groups })
    }

    /// Handles records that the successor has returned.
    pub(in crate::replica) fn on_suffix(
        &mut self,
        now: Mono,
        from: NodeId,
        link: LinkId,
        groups: Vec<Group>,
        out: &mut Outputs,
    ) {
        // L3: the records continue the log that the `Hello` of this link has described.
        if !self.links.down.contains(from, link) {
            return;
        }
        if let Some(up) = self.links.up().filter(|up| up.wants_suffix()) {
            // A member takes records only from its predecessor, so these go up to the head first.
            let link = up.link();
            self.send(up.peer(), Body::Suffix { link, groups }, out);
        } else if !self.awaits_suffix() {
            // A new `Hello` withdraws the request, one link at a time.
            self.links.down.close(from, link);
        } else if groups
            .first()
            .is_some_and(|group| group.first == self.log.last().next())
        {
            // Any other start means that a middle member had not caught up, and will ask again.
            self.adopt(now, groups, out);
        }
    }

    /// Appends returned records, and continues as after a start with the longer log.
    fn adopt(&mut self, now: Mono, groups: Vec<Group>, out: &mut Outputs) {
        let from = self.log.last();
        for group in groups {
            if !self.may_adopt(&group) {
                // The next handshake truncates the rest.
                self.sync.set_may_lack_suffix(false);
                break;
            }
            out.persist.push(Persist::Append(group.clone()));
            self.push_group(group);
        }
        let to = self.log.last();
        if to > from {
            out.events.push(Event::LogExtended { from, to });
        }
        // S2: the adopted records may be acknowledged, so they lie below the barrier.
        self.links.down.clear();
        self.sync.leave();
        self.sync.set_barrier(Some(to));
        self.clock.restart(now);
    }

    fn may_adopt(&self, group: &Group) -> bool {
        // The masters act on the reports of a head that lacks a seal or a split record: they cancel
        // the merge (J7), or give the keys to another child (P9). Both need a later epoch.
        let may_be_outdated = || {
            group.origin.epoch != self.epoch()
                && (group.seal().is_some() || group.split().is_some())
        };
        // D1: a full log could not make the records durable, and no member would serve reads.
        self.own_shortage()
            .is_none_or(|shortage| !shortage.log_full)
            && group.check().is_ok()
            && group.first == self.log.last().next()
            && self.can_follow(group)
            && !may_be_outdated()
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::Seq;

    use crate::replica::Input;
    use crate::sim::{World, execute};

    #[test]
    fn a_head_adopts_records_unless_its_log_is_full() {
        for (is_log_full, last) in [(false, 1), (true, 0)] {
            let mut world = World::default();
            let script = "nodes 1,2; chain 1,2; at 1 put k v; deliver 1->2 all; crash 1; restart 1";
            for line in script.split("; ") {
                execute(&mut world, line).expect("a valid command");
            }
            world.step(1, Input::LogFull(is_log_full));
            execute(&mut world, "run 300").expect("a valid command");
            let head = world.nodes[&1].replica.as_ref().expect("the node runs");
            assert_eq!(head.last(), Seq::new(last));
            assert!(head.status(world.now).serving_reads);
        }
    }
}
