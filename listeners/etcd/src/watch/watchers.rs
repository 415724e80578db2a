//! The watches of one stream, and the order in which they are served (K8). It is pure.
//!
//! A watch is only a cursor into the index, so a slow one holds no queue. A *round* takes all
//! watches within a span of revisions to its end, which merges those that are behind with the rest.

use std::collections::BTreeMap;
use std::ops::Bound;

use catena_proto::range::KeyRange;

use crate::index::{Event, Index};
use crate::limits::{VISITS_PER_LOCK, WATCH_RESPONSE_BYTES_MAX};

/// A round ends with the revision that takes its events beyond this size.
const ROUND_BYTES: usize = 256 << 10;
/// The memory of an event on its way into a response, beside its keys and values.
const EVENT_BYTES: usize = 512;
/// The part of that which an event takes in a [`Window`].
const WINDOW_EVENT_BYTES: usize = 192;

/// Returns the memory of an event on its way into a response.
pub(super) fn memory_bytes(event: &Event, with_previous: bool) -> usize {
    let previous = event.previous.iter().filter(|_| with_previous);
    let values = event.put.iter().chain(previous);
    let values = values.map(|record| record.value_bytes as usize);
    EVENT_BYTES + 2 * event.key.len() + values.sum::<usize>()
}

/// One watch.
#[derive(Debug)]
pub(super) struct Watcher<T> {
    pub(super) span: KeyRange,
    /// The revision up to which its events have been sent.
    pub(super) cursor: i64,
    pub(super) options: T,
}

/// The watches of one stream.
#[derive(Debug)]
pub(super) struct Watchers<T> {
    by_id: BTreeMap<i64, Watcher<T>>,
    /// No cursor is lower.
    cursor_min: i64,
    /// Rounds alternate between the oldest and the newest watches, so that neither starve.
    serves_oldest: bool,
    next_id: i64,
}

/// The delivery of the revisions after `from` and up to `end`.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) from: i64,
    pub(super) end: i64,
    /// A bound on the memory of its window, and of a response that is not sent in pages.
    pub(super) bytes: usize,
    /// A range with all keys that are watched.
    hull: KeyRange,
    /// The last watch that has been served.
    served: Bound<i64>,
}

/// The events of a round.
pub(super) struct Window {
    events: Vec<Event>,
    /// The indexes of `events`, ordered by key.
    by_key: Vec<usize>,
}

impl<T> Watchers<T> {
    pub(super) const fn new() -> Self {
        Self {
            by_id: BTreeMap::new(),
            cursor_min: i64::MAX,
            serves_oldest: false,
            next_id: 0,
        }
    }

    /// Adds a watch, and returns its ID. With 0, it chooses one. Returns `None` if `id` is taken.
    pub(super) fn add(&mut self, mut id: i64, watcher: Watcher<T>) -> Option<i64> {
        if id == 0 {
            while self.by_id.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            id = self.next_id;
            self.next_id += 1;
        } else if self.by_id.contains_key(&id) {
            return None;
        }
        self.cursor_min = self.cursor_min.min(watcher.cursor);
        self.by_id.insert(id, watcher);
        Some(id)
    }

    pub(super) fn count(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn remove(&mut self, id: i64) -> bool {
        self.by_id.remove(&id).is_some()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (i64, &mut Watcher<T>)> {
        self.by_id.iter_mut().map(|(id, watcher)| (*id, watcher))
    }

    /// Removes the watches whose next events the index no longer has, and returns their IDs.
    pub(super) fn remove_purged(&mut self, index: &Index) -> Vec<i64> {
        if self.cursor_min >= index.purged() {
            return Vec::new();
        }
        self.cursor_min = index.purged();
        let purged = self
            .by_id
            .extract_if(.., |_, watcher| watcher.cursor < index.purged());
        purged.map(|(id, _)| id).collect()
    }

    /// Returns the revision that a progress report for all watches may name (K9). A client resumes
    /// each watch after it, so it must be exactly where each one is.
    pub(super) fn common_revision(&self, index: &Index) -> Option<i64> {
        let mut cursors = self.by_id.values().map(|watcher| watcher.cursor);
        let first = cursors.next().unwrap_or(index.revision());
        (first <= index.revision() && cursors.all(|cursor| cursor == first)).then_some(first)
    }

    /// Plans the next round, unless all watches are current. Call [`Self::remove_purged`] first.
    pub(super) fn begin_round(&mut self, index: &Index) -> Option<Round> {
        let current = index.revision();
        if self.cursor_min >= current {
            return None;
        }
        let cursors = self.by_id.values().map(|watcher| watcher.cursor);
        self.cursor_min = cursors.clone().min().unwrap_or(i64::MAX);
        let newest = cursors.filter(|cursor| *cursor < current).max()?;
        self.serves_oldest = !self.serves_oldest;
        let from = if self.serves_oldest {
            self.cursor_min
        } else {
            newest
        };
        let served = self
            .by_id
            .values()
            .filter(|watcher| (from..current).contains(&watcher.cursor));
        let spans = served.map(|watcher| &watcher.span);
        let widest = spans
            .clone()
            .max_by_key(|span| (span.end.is_none(), &span.end))?;
        let hull = KeyRange {
            start: spans.map(|span| &span.start).min()?.clone(),
            end: widest.end.clone(),
        };
        let mut end = from;
        let mut bytes = 0;
        let mut events = 0;
        let mut is_partial = false;
        for (visited, change) in index.changes_after(from).enumerate() {
            // K8: a round never ends within a revision, because a client that resumed there would
            // lose the rest of its events.
            is_partial =
                change.revision > end && (visited >= VISITS_PER_LOCK || bytes >= ROUND_BYTES);
            if is_partial {
                break;
            }
            end = change.revision;
            if hull.contains(&change.key) {
                bytes += memory_bytes(&index.event(change), true);
                events += 1;
            }
        }
        Some(Round {
            from,
            // A revision may have no changes, and the cursors must still pass it.
            end: if is_partial { end } else { current },
            bytes: bytes.min(events * WINDOW_EVENT_BYTES + WATCH_RESPONSE_BYTES_MAX),
            hull,
            served: Bound::Unbounded,
        })
    }

    /// Advances watches to the end of `round`, until one has events. Returns that one with its ID
    /// and events, or `None` once the round is complete. No watch may be added meanwhile.
    pub(super) fn deliver<'w>(
        &mut self,
        round: &mut Round,
        window: &'w Window,
    ) -> Option<(i64, &mut Watcher<T>, Vec<&'w Event>)> {
        for (id, watcher) in self.by_id.range_mut((round.served, Bound::Unbounded)) {
            if !(round.from..round.end).contains(&watcher.cursor) {
                continue;
            }
            let after = std::mem::replace(&mut watcher.cursor, round.end);
            let events = window.events_of(&watcher.span, after);
            if !events.is_empty() {
                round.served = Bound::Excluded(*id);
                return Some((*id, watcher, events));
            }
        }
        // A round for the newest watches has left the older ones where they were.
        if round.from <= self.cursor_min {
            self.cursor_min = round.end;
        }
        None
    }
}

impl Round {
    /// Returns the round's events. Call [`Watchers::remove_purged`] first, on the same index.
    pub(super) fn window(&self, index: &Index) -> Window {
        let mut events = Vec::new();
        if self.bytes > 0 {
            let changes = index.changes_after(self.from.max(index.purged()));
            let changes = changes.take_while(|change| change.revision <= self.end);
            let watched = changes.filter(|change| self.hull.contains(&change.key));
            events.extend(watched.map(|change| index.event(change)));
        }
        // Each watch then finds its events by a binary search, instead of visiting all of them.
        let mut by_key: Vec<usize> = (0..events.len()).collect();
        by_key.sort_unstable_by_key(|at| &events[*at].key);
        Window { events, by_key }
    }
}

impl Window {
    fn events_of(&self, span: &KeyRange, after: i64) -> Vec<&Event> {
        let first = self
            .by_key
            .partition_point(|at| *self.events[*at].key < *span.start);
        let within = self.by_key[first..].iter().copied();
        let within = within.take_while(|at| span.contains(&self.events[*at].key));
        let mut found: Vec<usize> = within
            .filter(|at| self.events[*at].revision > after)
            .collect();
        // This restores the order of the revisions, in which a client must get its events.
        found.sort_unstable();
        found.into_iter().map(|at| &self.events[at]).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::index::Key;
    use crate::index::tests::{empty, feed, model};

    proptest! {
        #[test]
        fn each_watch_gets_its_events_once_in_order_and_before_any_progress(
            mut model in model(),
            watches in prop::collection::vec((0..6u8, 1..4u8, 0..50i64, 0..30usize), 1..6),
            rounds in prop::collection::vec(0..3usize, 30),
        ) {
            // Large values cut the rounds short.
            for (_, record) in model.commits.iter_mut().flat_map(|(_, rows)| rows) {
                record.value_bytes = 60_000;
            }
            let (mut index, mut watchers) = (empty(), Watchers::new());
            let mut sent = BTreeMap::<i64, (KeyRange, i64, Vec<(i64, Key)>)>::new();
            for (step, commit) in model.commits.iter().enumerate() {
                feed(&mut index, commit);
                for (key, width, cursor, _) in watches.iter().filter(|watch| watch.3 == step) {
                    let span = KeyRange { start: vec![*key].into(), end: Some(vec![key + width].into()) };
                    let watcher = Watcher { span: span.clone(), cursor: *cursor, options: () };
                    sent.insert(watchers.add(0, watcher).expect("an ID"), (span, *cursor, Vec::new()));
                }
                let is_last = step + 1 == model.commits.len();
                for _ in 0..if is_last { 1000 } else { rounds[step] } {
                    let Some(mut round) = watchers.begin_round(&index) else { break };
                    let window = round.window(&index);
                    while let Some((id, _, events)) = watchers.deliver(&mut round, &window) {
                        let events = events.iter().map(|event| (event.revision, event.key.clone()));
                        sent.get_mut(&id).expect("known").2.extend(events);
                    }
                }
                let common = watchers.common_revision(&index);
                let has_future = sent.values().any(|(_, start, _)| *start > index.revision());
                prop_assert!(!is_last || has_future == common.is_none());
                if let Some(until) = common.or(is_last.then_some(i64::MAX)) {
                    for (span, start, events) in sent.values() {
                        let expected = model.events.iter().map(|event| (event.0, event.1.clone()));
                        let expected = expected.filter(|(revision, key)| {
                            (start + 1..=until).contains(revision) && span.contains(key)
                        });
                        prop_assert_eq!(events, &Vec::from_iter(expected));
                    }
                }
            }
        }
    }
}
