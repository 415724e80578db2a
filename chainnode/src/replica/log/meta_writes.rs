//! The versions of a replica's metadata, from a change until it is durable.

use std::collections::VecDeque;

use catena_proto::ids::Epoch;

use super::meta::Descent;
use super::meta::Meta;
use crate::replica::mutant::ActiveMutant;
use crate::replica::{MetaNo, Mutant, Outputs, Persist};

/// The newest metadata, the durable one, and the writes between them.
#[derive(Clone, Debug)]
pub(in crate::replica) struct MetaWrites {
    /// `None` only before the first config.
    newest: Option<Meta>,
    /// The version that a crash would leave, or one that claims less.
    durable: Option<Meta>,
    /// In ascending order of their numbers, the last of which is `last_no`.
    in_flight: VecDeque<(MetaNo, Meta)>,
    last_no: MetaNo,
    mutant: ActiveMutant,
}

impl MetaWrites {
    /// Starts with the metadata that the disk holds.
    pub(in crate::replica) fn new(found: Option<Meta>, mutant: ActiveMutant) -> Self {
        Self {
            durable: found.clone(),
            newest: found,
            in_flight: VecDeque::new(),
            last_no: MetaNo::default(),
            mutant,
        }
    }

    /// Returns the newest metadata, which may not be durable yet.
    pub(in crate::replica) const fn newest(&self) -> Option<&Meta> {
        self.newest.as_ref()
    }

    pub(in crate::replica) const fn durable(&self) -> Option<&Meta> {
        self.durable.as_ref()
    }

    /// Returns the number of the last write.
    pub(in crate::replica) const fn last_no(&self) -> MetaNo {
        self.last_no
    }

    /// Returns true if no write is in flight.
    pub(in crate::replica) fn is_all_durable(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(in crate::replica) fn is_durable(&self, write: MetaNo) -> bool {
        self.in_flight.front().is_none_or(|(no, _)| *no > write)
    }

    /// Makes `meta` the newest version, and persists it.
    pub(in crate::replica) fn persist(&mut self, meta: Meta, out: &mut Outputs) {
        out.persist.push(self.write(meta));
        if self.mutant.is(Mutant::ConfigBeforePersist) {
            self.assume_durable();
        }
    }

    /// Changes the metadata, if there is any, and persists it if it differs.
    pub(in crate::replica) fn change(&mut self, out: &mut Outputs, change: impl FnOnce(&mut Meta)) {
        if let Some(mut meta) = self.newest.clone() {
            change(&mut meta);
            if self.newest() != Some(&meta) {
                self.persist(meta, out);
            }
        }
    }

    /// Persists the metadata again, unchanged. The log is written in order, so the completion of
    /// this write proves that all earlier writes are durable.
    pub(in crate::replica) fn repeat(&mut self, out: &mut Outputs) {
        if let Some(meta) = self.newest.clone() {
            self.persist(meta, out);
        }
    }

    fn write(&mut self, meta: Meta) -> Persist {
        self.last_no = MetaNo(self.last_no.0 + 1);
        self.in_flight.push_back((self.last_no, meta.clone()));
        self.newest = Some(meta.clone());
        Persist::Meta {
            no: self.last_no,
            meta: Box::new(meta),
        }
    }

    /// Records that the writes up to `last` are durable.
    pub(in crate::replica) fn on_persisted(&mut self, last: MetaNo) {
        while let Some((_, meta)) = self.in_flight.pop_front_if(|(no, _)| *no <= last) {
            self.durable = Some(meta);
        }
    }

    /// Makes `meta` the newest version without a write. [`Self::persist`] or
    /// [`Self::assume_durable`] must follow in the same step.
    pub(in crate::replica) fn stage(&mut self, meta: Meta) {
        self.newest = Some(meta);
    }

    /// Counts the newest version as durable without a write. That is safe only for a change that
    /// every start derives again from the disk.
    pub(super) fn assume_durable(&mut self) {
        self.durable.clone_from(&self.newest);
        // The completion of an earlier write must not bring its older version back.
        if let Some(newest) = &self.newest {
            for (_, meta) in &mut self.in_flight {
                meta.clone_from(newest);
            }
        }
    }

    /// S1: stops counting as synced at once, before the write that records this is durable. An
    /// earlier write that completes meanwhile must not bring the mark back.
    pub(in crate::replica) fn revoke_sync(&mut self) {
        let in_flight = self.in_flight.iter_mut().map(|(_, meta)| meta);
        for meta in self.durable.iter_mut().chain(in_flight) {
            meta.synced_for = None;
        }
    }

    /// Returns true if the replica is fenced (C2, L2): from the detection of the conflict until the
    /// recovery that clears the fence is durable (M3).
    pub(in crate::replica) fn is_fenced(&self) -> bool {
        // Both versions count: stopping must not wait for the disk, and resuming must.
        let metas = [self.newest(), self.durable()];
        metas
            .into_iter()
            .flatten()
            .any(|meta| meta.fenced.is_some())
    }

    /// Returns true from the commit of a merge record until the engine has flushed it. Both
    /// replicas must keep their logs meanwhile.
    pub(in crate::replica) fn has_unflushed_merge(&self) -> bool {
        self.newest().and_then(Meta::unflushed_merge).is_some()
    }

    /// Returns the history of log and state. Before the first config, that is the chain's first.
    pub(in crate::replica) fn descent(&self) -> Descent {
        let meta = self.newest();
        meta.map_or(Descent::Recovery(Epoch::ZERO), Meta::descent)
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::DiskId;

    use super::*;
    use crate::sim::{World, execute};

    #[test]
    fn a_write_in_flight_does_not_undo_a_change_that_counts_at_once() {
        let mut world = World::default();
        for line in ["nodes 1", "chain 1"] {
            execute(&mut world, line).expect("a valid command");
        }
        let unsynced = Meta::new(world.chain().expect("a chain").clone());
        for count_at_once in [MetaWrites::revoke_sync, MetaWrites::assume_durable] {
            let mut writes = MetaWrites::new(Some(unsynced.clone()), ActiveMutant::default());
            writes.write(Meta {
                synced_for: Some((DiskId::new(1), Epoch::ZERO)),
                ..unsynced.clone()
            });
            let synced = writes.last_no();
            writes.write(unsynced.clone());
            count_at_once(&mut writes);
            writes.on_persisted(synced);
            assert_eq!(writes.durable(), Some(&unsynced));
        }
    }
}
