//! The blocked clients of this listener, by the keys that they wait for.

mod line;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use catena_client::{KeyChange, WatchEvent};
use catena_composite::Seal;

use self::line::{Line, State};
use super::{Feed, Mailbox, Scope, WatchHandle};
use crate::collection::{Kind, length_of};

/// The thing that a client needs from a key. Clients with equal demands form a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) kind: Kind,
    pub(crate) consumes: bool,
    /// The consumer group, for `XREADGROUP`.
    pub(crate) group: Option<Bytes>,
}

#[derive(Debug, Default)]
pub(super) struct Waiters(BTreeMap<Bytes, AwaitedKey>);

#[derive(Debug)]
struct AwaitedKey {
    watch: WatchHandle,
    lines: Vec<(Demand, Line)>,
    /// True if the key was last seen with a type that some line does not wait for.
    has_other_type: bool,
}

impl Waiters {
    pub(super) fn on_change(&mut self, scope: &Scope, seal: Seal, event: &WatchEvent) {
        // Another watch of the same key may be behind this one.
        let Some(key) = self
            .0
            .get_mut(&event.key)
            .filter(|key| key.watch.scope == *scope)
        else {
            return;
        };
        let found = match &event.now {
            KeyChange::Put(value) => length_of(seal, &event.key, value),
            _ => None,
        };
        key.has_other_type = false;
        for (demand, line) in &mut key.lines {
            let length = found.and_then(|(kind, length)| (kind == demand.kind).then_some(length));
            key.has_other_type |= length.is_none() && matches!(event.now, KeyChange::Put(_));
            // A stream's length includes what a group has read, and its deletion ends a group's wait.
            let is_stream = demand.kind == Kind::Stream;
            line.supply = length.filter(|_| !is_stream).unwrap_or(0);
            let is_unknown = matches!(event.now, KeyChange::Longer { .. });
            if length.is_some() || is_unknown || demand.group.is_some() {
                line.on_change();
            }
        }
    }

    /// Makes the clients of a watch try again, because it may not report their keys' changes.
    pub(super) fn recheck(&mut self, scope: &Scope) {
        for key in self.0.values_mut().filter(|key| key.watch.scope == *scope) {
            key.lines.iter_mut().for_each(|(_, line)| line.on_change());
        }
    }

    fn line(&mut self, row: &Bytes, demand: &Demand) -> Option<&mut Line> {
        let mut lines = self.0.get_mut(row)?.lines.iter_mut();
        lines.find_map(|(own, line)| (own == demand).then_some(line))
    }
}

/// A client's positions in the lines of its keys. Dropping it passes its turn on.
#[derive(Debug)]
pub(crate) struct Waiter {
    feed: Arc<Feed>,
    ticket: u64,
    pub(crate) rows: Vec<Bytes>,
    pub(crate) demand: Demand,
}

impl Feed {
    /// Returns true if a new client must not take an element of `row` before those who wait.
    pub(crate) fn has_waiters(&self, row: &Bytes) -> bool {
        let waiters = self.waiters.lock();
        waiters.0.get(row).is_some_and(|key| !key.has_other_type)
    }

    /// Puts a client at the end of the lines of `rows`.
    pub(crate) fn wait(
        self: &Arc<Self>,
        rows: Vec<Bytes>,
        demand: Demand,
        mailbox: &Arc<Mailbox>,
    ) -> Waiter {
        let (mut waiters, ticket) = (self.waiters.lock(), self.ticket());
        for row in &rows {
            let key = waiters.0.entry(row.clone()).or_insert_with(|| AwaitedKey {
                watch: self.watch(Scope::Row(row.clone()), None),
                lines: Vec::new(),
                has_other_type: false,
            });
            let index = key.lines.iter().position(|(own, _)| *own == demand);
            let index = index.unwrap_or_else(|| {
                key.lines.push((demand.clone(), Line::new(demand.consumes)));
                key.lines.len() - 1
            });
            key.lines[index].1.join(ticket, mailbox);
        }
        Waiter {
            feed: Arc::clone(self),
            ticket,
            rows,
            demand,
        }
    }
}

impl Waiter {
    /// Returns true if the client should try now. Its mailbox is woken when that becomes true.
    pub(crate) fn is_due(&self) -> bool {
        let mut is_due = false;
        self.for_each_line(|line| is_due |= line.is_due(self.ticket));
        is_due
    }

    /// Records the start of an attempt, before it reads anything.
    pub(crate) fn on_attempt(&self) {
        self.set_state(State::Submitting);
    }

    /// Records that the attempt has its position in a lane.
    pub(crate) fn on_submitted(&self) {
        self.set_state(State::Trying);
    }

    /// Records that the attempt has found nothing.
    pub(crate) fn on_blocked(&self) {
        self.set_state(State::Waiting);
    }

    /// Lets the next clients pass, until this one tries again.
    pub(crate) fn on_failed(&self) {
        self.set_state(State::Aside);
    }

    fn set_state(&self, state: State) {
        self.for_each_line(|line| line.set_state(self.ticket, state));
    }

    fn for_each_line(&self, mut visit: impl FnMut(&mut Line)) {
        let mut waiters = self.feed.waiters.lock();
        for row in &self.rows {
            if let Some(line) = waiters.line(row, &self.demand) {
                visit(line);
            }
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.for_each_line(|line| line.leave(self.ticket));
        let mut waiters = self.feed.waiters.lock();
        for row in &self.rows {
            if let Some(key) = waiters.0.get_mut(row) {
                key.lines.retain(|(_, line)| !line.is_empty());
                if key.lines.is_empty() {
                    waiters.0.remove(row);
                }
            }
        }
    }
}
