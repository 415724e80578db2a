//! The ranges of IDs in which a group or a consumer has pending entries.
//!
//! Every acknowledgment leaves a tombstone. A lower bound would not keep reads away from those,
//! because one entry that is never acknowledged would hold it back. So the pending entries are
//! counted in a few *runs* of IDs. A run is dropped with its last entry, and reads visit only runs.
//! Maintaining them needs no read.

use bytes::{BufMut, Bytes};

use super::id::{Id, Ids, span, take_id, take_number};
use crate::collection::{Collection, Direction, Element, Section};

/// The number of entries after which a new run begins.
const RUN_ENTRIES_MAX: u64 = 256;
/// Maximum number of runs, since each delivery and acknowledgment stores all of them.
const RUNS_MAX: usize = 16;

/// A run, with its fields in their stored order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    first: Id,
    last: Id,
    pending: u64,
    /// The number of entries that the run has ever had.
    added: u64,
}

/// Disjoint runs, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Runs(Vec<Run>);

impl Runs {
    pub(super) fn decode(mut value: Bytes) -> Self {
        let runs = std::iter::repeat_with(|| Run {
            first: take_id(&mut value),
            last: take_id(&mut value),
            pending: take_number(&mut value),
            added: take_number(&mut value),
        });
        Self(
            runs.take(RUNS_MAX)
                .take_while(|run| run.pending > 0)
                .collect(),
        )
    }

    pub(super) fn encode(&self, value: &mut Vec<u8>) {
        for run in &self.0 {
            value.put_u128(run.first.0);
            value.put_u128(run.last.0);
            value.put_u64(run.pending);
            value.put_u64(run.added);
        }
    }

    /// Returns the number of pending entries.
    pub(super) fn count(&self) -> u64 {
        self.0
            .iter()
            .map(|run| run.pending)
            .fold(0, u64::saturating_add)
    }

    pub(super) fn may_contain(&self, id: Id) -> bool {
        self.position(id).is_some()
    }

    pub(super) fn add(&mut self, id: Id) {
        let after = self.0.partition_point(|run| run.first <= id);
        let new = Run {
            first: id,
            last: id,
            pending: 1,
            added: 1,
        };
        match self.0[..after].last_mut() {
            Some(run) if id <= run.last || run.added < RUN_ENTRIES_MAX => run.join(new),
            _ => self.0.insert(after, new),
        }
        let joined_size = |at: &usize| self.0[at - 1].added.saturating_add(self.0[*at].added);
        if self.0.len() > RUNS_MAX
            && let Some(at) = (1..RUNS_MAX).min_by_key(joined_size)
        {
            let later = self.0.remove(at);
            self.0[at - 1].join(later);
        }
    }

    pub(super) fn remove(&mut self, id: Id) {
        if let Some(at) = self.position(id) {
            self.0[at].pending -= 1;
            self.0.retain(|run| run.pending > 0);
        }
    }

    /// Returns the IDs of the last run.
    pub(super) fn last(&self) -> Option<Ids> {
        self.0.last().map(|run| run.first..=run.last)
    }

    /// Reads up to `limit` of the elements that these runs count, which lie behind `prefix`.
    pub(super) fn read(
        &self,
        collection: &mut Collection<'_, '_>,
        section: Section,
        prefix: &[u8],
        ids: &Ids,
        mut limit: u64,
    ) -> Vec<Element> {
        let mut elements = Vec::new();
        for run in &self.0 {
            let part = run.first.max(*ids.start())..=run.last.min(*ids.end());
            if limit == 0 || part.is_empty() {
                continue;
            }
            let wanted = limit.min(run.pending);
            let page =
                collection.range(section, &span(prefix, &part), Direction::Forward, 0, wanted);
            // Counting on the run, and not on a page that may be a guess, saves reading later runs.
            limit -= if *part.start() == run.first {
                wanted
            } else {
                wanted.min(page.len() as u64)
            };
            elements.extend(page);
        }
        elements
    }

    fn position(&self, id: Id) -> Option<usize> {
        self.0
            .iter()
            .position(|run| (run.first..=run.last).contains(&id))
    }
}

impl Run {
    fn join(&mut self, later: Self) {
        self.last = self.last.max(later.last);
        self.pending = self.pending.saturating_add(later.pending);
        self.added = self.added.saturating_add(later.added);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forgotten_entry_keeps_few_acknowledged_ones_in_reach() {
        let mut runs = Runs::default();
        for number in 0..100_000 {
            runs.add(Id(number));
            if number > 10 {
                runs.remove(Id(number - 10));
            }
        }
        let visited = (0..100_000).filter(|number| runs.may_contain(Id(*number)));
        assert!(visited.count() as u64 <= 3 * RUN_ENTRIES_MAX);
        assert!(runs.may_contain(Id(0)));
        assert_eq!(runs.count(), 11);
    }

    #[test]
    fn a_bounded_number_of_runs_covers_entries_in_any_order() {
        let ids = (0..10_007).map(|number| Id(10_007 - number * 7 % 10_007));
        let mut runs = Runs::default();
        ids.clone().for_each(|id| runs.add(id));
        assert_eq!((runs.0.len(), runs.count()), (RUNS_MAX, 10_007));
        for id in ids {
            assert!(runs.may_contain(id));
            runs.remove(id);
        }
        assert_eq!(runs, Runs::default());
    }
}
