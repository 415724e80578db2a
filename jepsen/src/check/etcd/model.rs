//! The state at each revision according to the reference, and the times at which clients learned of
//! revisions.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use super::history::{Event, Kv, Message, Outcome, REFERENCE, Record, json};

/// The keys at one revision.
pub(super) type State<'h> = BTreeMap<&'h str, &'h Kv>;

#[derive(Debug, Default)]
pub(super) struct Model<'h> {
    states: BTreeMap<i64, State<'h>>,
    /// The events of each revision.
    pub(super) changes: BTreeMap<i64, &'h [Event]>,
    /// The first and last revision of each part of the reference. There are several only if it was
    /// canceled, and nothing is known between them.
    known: Vec<(i64, i64)>,
    /// The times at which the highest revision that any client had received rose, and that revision.
    observed: Vec<(u64, i64)>,
}

impl<'h> Model<'h> {
    pub(super) fn replay(records: &'h [Record], findings: &mut Findings) -> Self {
        let mut model = Self {
            observed: observations(records),
            ..Self::default()
        };
        let mut state = State::new();
        for record in records {
            match record {
                Record::Listing { revision, kvs } => {
                    state = kvs.iter().map(|kv| (kv.key.as_str(), kv)).collect();
                    model.states.insert(*revision, state.clone());
                    model.known.push((*revision, *revision));
                }
                Record::Watch {
                    watch: REFERENCE,
                    message,
                    ..
                } => match message {
                    Message::Events(events) => {
                        for events in events.chunk_by(|one, next| one.revision == next.revision) {
                            model.apply(&mut state, events, findings);
                        }
                    }
                    Message::Progress(revision) => _ = model.advance(*revision),
                    Message::Start { .. } | Message::Compacted { .. } => {}
                },
                _ => {}
            }
        }
        let events = model.changes.values().copied().flatten();
        findings.keys = BTreeSet::from_iter(events.map(|event| &event.key)).len() as u64;
        model
    }

    /// Extends the known revisions. Returns false if `revision` is not a new one.
    fn advance(&mut self, revision: i64) -> bool {
        let last = self.known.last_mut().filter(|(_, last)| *last < revision);
        last.map(|(_, last)| *last = revision).is_some()
    }

    fn apply(&mut self, state: &mut State<'h>, events: &'h [Event], findings: &mut Findings) {
        let revision = events[0].revision;
        // The check of the watches reports a revision that is out of order.
        if !self.advance(revision) {
            return;
        }
        for event in events {
            let previous = match &event.put {
                Some(kv) => state.insert(&event.key, kv),
                None => state.remove(event.key.as_str()),
            };
            if previous != event.previous.as_ref() {
                findings.add("an event has a wrong previous value", || {
                    format!("{} follows {}", json(event), json(&previous))
                });
            }
        }
        self.states.insert(revision, state.clone());
        self.changes.insert(revision, events);
    }

    /// Returns true if the state at `from` and all changes up to `to` are known.
    pub(super) fn covers(&self, from: i64, to: i64) -> bool {
        let mut known = self.known.iter();
        known.any(|(first, last)| *first <= from && to <= *last)
    }

    /// Returns the state after `revision`, if it is known.
    pub(super) fn state_at(&self, revision: i64) -> Option<&State<'h>> {
        let (_, state) = self.states.range(..=revision).next_back()?;
        self.covers(revision, revision).then_some(state)
    }

    /// Returns the highest revision that any client had received before `time_ns`.
    pub(super) fn revision_before(&self, time_ns: u64) -> i64 {
        let count = self.observed.partition_point(|(at, _)| *at < time_ns);
        self.observed[..count].last().map_or(0, |last| last.1)
    }

    /// Returns a time by which `revision` had been committed.
    pub(super) fn committed_by(&self, revision: i64) -> u64 {
        let first = self.observed.partition_point(|(_, seen)| *seen < revision);
        self.observed.get(first).map_or(u64::MAX, |first| first.0)
    }
}

fn observations(records: &[Record]) -> Vec<(u64, i64)> {
    let observation = |record: &Record| match record {
        Record::Txn { call, .. } => match &call.outcome {
            Outcome::Ok(response) => Some((call.ended_ns, response.revision)),
            _ => None,
        },
        Record::Watch {
            time_ns, message, ..
        } => match message {
            Message::Events(events) => Some((*time_ns, events.last()?.revision)),
            Message::Progress(revision) => Some((*time_ns, *revision)),
            Message::Start { .. } | Message::Compacted { .. } => None,
        },
        _ => None,
    };
    let mut observed = Vec::from_iter(records.iter().filter_map(observation));
    observed.sort_unstable();
    let mut highest = 0;
    observed.retain(|(_, revision)| {
        let is_higher = *revision > highest;
        highest = highest.max(*revision);
        is_higher
    });
    observed
}
