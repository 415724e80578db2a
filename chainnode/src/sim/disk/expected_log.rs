//! A model of one replica's durable log: the contents that the real log must return after any
//! crash.

use catena_proto::ids::{LogGeneration, Origin, Seq};
use catena_proto::record::{Group, Record};

use crate::replica::{Meta, Persist, Recovered};

/// The contents of a replica's log, in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::sim) struct ExpectedLog {
    pub(in crate::sim) start: Seq,
    groups: Vec<Group>,
    generation: LogGeneration,
    pub(in crate::sim) meta: Option<Meta>,
}

impl ExpectedLog {
    /// Builds the model from a log that was recovered from its start.
    pub(in crate::sim) fn of(found: Recovered) -> Self {
        Self {
            start: found.log_start,
            groups: found.groups,
            generation: found.generation,
            meta: found.meta,
        }
    }

    pub(in crate::sim) fn groups(&self) -> &[Group] {
        &self.groups
    }

    pub(in crate::sim) fn end(&self) -> Seq {
        self.groups.last().map_or(self.start, |g| g.last)
    }

    pub(in crate::sim) fn write(&mut self, persist: &Persist) {
        match persist {
            Persist::Append(group) => self.groups.push(group.clone()),
            Persist::Cut { after, generation } => {
                self.cut(*after);
                self.generation = *generation;
            }
            Persist::Reset {
                base, generation, ..
            } => {
                self.groups.clear();
                self.start = *base;
                self.generation = *generation;
            }
            Persist::Meta { meta, .. } => self.meta = Some((**meta).clone()),
        }
    }

    fn cut(&mut self, after: Seq) {
        self.groups.retain(|g| g.first <= after);
        if let Some(last) = self.groups.pop() {
            self.groups.extend(last.prefix_to(after).ok().flatten());
        }
        self.start = self.start.min(after);
    }

    pub(in crate::sim) fn trim(&mut self, start: Seq) {
        self.groups.retain(|g| g.first > start);
        self.start = start;
    }

    /// Returns the truncation that makes the log end at `after`, like an older copy of it.
    pub(in crate::sim) const fn end_at(&self, after: Seq) -> Persist {
        Persist::Cut {
            after,
            generation: self.generation,
        }
    }

    /// Returns the origin of the newest record.
    pub(in crate::sim) fn last_origin(&self) -> Option<Origin> {
        self.groups.last().map(|g| g.origin)
    }

    /// Returns the record at `seq`, or the skip that covers it.
    pub(in crate::sim) fn record(&self, seq: Seq) -> Option<Record> {
        let at = self.groups.partition_point(|g| g.last < seq);
        let group = self.groups.get(at).filter(|g| g.first <= seq)?;
        let records = group.decode().ok()?;
        records.into_iter().find(|(s, _)| *s >= seq).map(|(_, r)| r)
    }

    /// Returns a short description for error messages.
    pub(in crate::sim) fn summary(&self) -> String {
        let epoch = self.meta.as_ref().map(|m| m.chain.epoch);
        format!(
            "records {}..{}, generation {}, metadata of epoch {epoch:?}",
            self.start,
            self.end(),
            self.generation
        )
    }
}
