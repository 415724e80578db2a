//! Checks that each response of a watch has exactly the events between the previous response and its
//! own last revision. That rules out reordering, gaps, duplicates and divided revisions.

use std::collections::BTreeMap;

use super::Findings;
use super::history::{Event, Message, Record, Span, json};
use super::model::Model;

struct Watch<'h> {
    span: &'h Span,
    /// The revision after which a client would resume.
    cursor: i64,
    /// The highest progress mark.
    mark: i64,
}

pub(super) fn check(records: &[Record], model: &Model<'_>, findings: &mut Findings) {
    let mut watches = BTreeMap::new();
    for record in records {
        let Record::Watch { watch, message, .. } = record else {
            continue;
        };
        if let Message::Start { span, after } = message {
            let (cursor, mark) = (*after, 0);
            watches.insert(*watch, Watch { span, cursor, mark });
        }
        let Some(watch) = watches.get_mut(watch) else {
            continue;
        };
        let cursor = watch.cursor;
        if let Some(kind) = watch.receive(message, model, &mut findings.operations) {
            findings.add(kind, || {
                format!("after revision {cursor}, {}", json(record))
            });
        }
    }
}

impl Watch<'_> {
    /// Advances the watch, and returns the kind of violation that `message` is, if any.
    fn receive(
        &mut self,
        message: &Message,
        model: &Model<'_>,
        checked: &mut u64,
    ) -> Option<&'static str> {
        let cursor = self.cursor;
        match message {
            Message::Start { .. } => None,
            Message::Events(events) => {
                let (first, last) = (events.first()?.revision, events.last()?.revision);
                self.cursor = cursor.max(last);
                if first <= self.mark {
                    return Some("an event is behind a progress mark");
                }
                if first <= cursor || !events.is_sorted_by_key(|event| event.revision) {
                    return Some("events are repeated or out of order");
                }
                let expected = self.events_since(cursor, model)?;
                *checked += 1;
                (!events.iter().eq(expected)).then_some("events are missing or wrong")
            }
            Message::Progress(revision) => {
                if *revision < cursor {
                    return Some("a progress mark moves a watch back");
                }
                (self.cursor, self.mark) = (*revision, *revision);
                let skipped = self.events_since(cursor, model)?;
                *checked += 1;
                (!skipped.is_empty()).then_some("a progress mark is ahead of its events")
            }
            Message::Compacted {
                revision,
                compacted_max,
            } => {
                let is_behind = cursor + 1 < *revision && revision <= compacted_max;
                (!is_behind).then_some("a watch is canceled although it is not behind a compaction")
            }
        }
    }

    /// Returns the watched events after `from` and up to the cursor, if the model knows them.
    fn events_since<'h>(&self, from: i64, model: &Model<'h>) -> Option<Vec<&'h Event>> {
        let changes = model.changes.range(from + 1..);
        let changes = changes.take_while(|(revision, _)| **revision <= self.cursor);
        let events = changes.flat_map(|(_, events)| *events);
        let watched = events.filter(|event| self.span.contains(&event.key));
        model.covers(from, self.cursor).then(|| watched.collect())
    }
}
