//! The subscriptions and the tracked keys of this listener's connections.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::{Chore, Delivery, Feed, Mail, Mailbox, Position};
use crate::commands::messaging::is_local;
use crate::commands::{Topic, glob};
use crate::keyspace::key_of;
use crate::reply::Reply;

/// Maximum weight of a listener's subscriptions and prefixes, and again of its tracked rows.
const LISTENER_BYTES_MAX: usize = 128 << 20;
/// The part of either that one connection may have.
pub(crate) const CONNECTION_BYTES_MAX: usize = LISTENER_BYTES_MAX / 4;
/// The memory that an interest takes beside its name.
const OVERHEAD_BYTES: usize = 384;
/// The weight of a pattern or a prefix, with which every message or change is compared.
const FILTER_BYTES: usize = 8 << 10;
/// The cost of matching patterns after which a task yields. One pattern can take milliseconds.
pub(crate) const MATCH_COST_MAX: usize = 64 << 10;

/// The meaning of an interest's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Messages(Topic),
    /// The row of a tracked key.
    Row,
    /// The start of tracked keys, in any database.
    Prefix,
}

impl Subject {
    /// Returns the amount that an interest counts against the limits.
    pub(crate) const fn weight(self, name: &[u8]) -> usize {
        match self {
            Self::Messages(Topic::Pattern) | Self::Prefix => FILTER_BYTES,
            _ => OVERHEAD_BYTES + name.len(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Interest {
    pub(crate) subject: Subject,
    pub(crate) name: Bytes,
    /// A position that was committed when the interest began. The watch may be behind it.
    start: OnceLock<Position>,
}

impl Interest {
    /// Returns true if the record `at` is known to be older than the interest.
    pub(crate) fn began_after(&self, at: Position) -> bool {
        let start = self.start.get();
        start.is_some_and(|(shard, seq)| at.0 == *shard && at.1 <= *seq)
    }
}

/// The subject and the name of an interest, and its ticket.
type Entry = (Subject, Bytes, u64);
type Receiver = (Arc<Interest>, Arc<Mailbox>);

#[derive(Debug, Default)]
pub(super) struct Interests {
    receivers: BTreeMap<Entry, Receiver>,
    row_bytes: usize,
    other_bytes: usize,
    /// The number of different names of each subject.
    names: BTreeMap<Subject, usize>,
}

impl Interests {
    const fn bytes_of(&mut self, subject: Subject) -> &mut usize {
        match subject {
            Subject::Row => &mut self.row_bytes,
            _ => &mut self.other_bytes,
        }
    }

    fn named(&self, subject: Subject, name: &Bytes) -> impl Iterator<Item = &Receiver> + use<'_> {
        let range = (subject, name.clone(), 0)..(subject, name.clone(), u64::MAX);
        self.receivers.range(range).map(|(_, receiver)| receiver)
    }

    fn all(&self, subject: Subject) -> impl Iterator<Item = &Receiver> {
        let later = self.receivers.range((subject, Bytes::new(), 0)..);
        later.map_while(move |(key, receiver)| (key.0 == subject).then_some(receiver))
    }

    /// Posts a message for the patterns from the entry `from` on. Returns the entry at which to
    /// continue, if it stops at [`MATCH_COST_MAX`].
    fn deliver_to_patterns(&self, message: &Arc<Delivery>, from: Entry) -> Option<Entry> {
        let (subject, mut cost) = (from.0, 0);
        let later = self.receivers.range(from..);
        for (entry, (pattern, mailbox)) in later.take_while(|(entry, _)| entry.0 == subject) {
            if glob::matches_counting(&pattern.name, &message.channel, &mut cost) {
                mailbox.post(Mail::Message(Arc::clone(pattern), Arc::clone(message)));
            }
            if cost >= MATCH_COST_MAX {
                return Some((subject, entry.1.clone(), entry.2 + 1));
            }
        }
        None
    }

    /// Reports rows that the record `at` has changed to the connections that track them.
    pub(super) fn invalidate(&self, rows: &[&Bytes], at: Position) {
        for (interest, mailbox) in rows.iter().flat_map(|row| self.named(Subject::Row, row)) {
            mailbox.post(Mail::Changed(
                Arc::clone(interest),
                vec![interest.name.clone()],
                at,
            ));
        }
        for (prefix, mailbox) in self.all(Subject::Prefix) {
            let matching = rows
                .iter()
                .filter(|row| key_of(row).starts_with(&prefix.name));
            let matching = Vec::from_iter(matching.map(|row| Bytes::copy_from_slice(row)));
            if !matching.is_empty() {
                mailbox.post(Mail::Changed(Arc::clone(prefix), matching, at));
            }
        }
    }
}

/// A connection's entry among the interests. Dropping it removes the entry.
#[derive(Debug)]
pub(crate) struct Enrollment {
    pub(crate) interest: Arc<Interest>,
    feed: Arc<Feed>,
    ticket: u64,
}

impl Drop for Enrollment {
    fn drop(&mut self) {
        let Interest { subject, name, .. } = &*self.interest;
        let mut interests = self.feed.interests.lock();
        interests
            .receivers
            .remove(&(*subject, name.clone(), self.ticket));
        *interests.bytes_of(*subject) -= subject.weight(name);
        if interests.named(*subject, name).next().is_none() {
            *interests.names.entry(*subject).or_default() -= 1;
        }
        drop(interests);
        self.feed.list(&self.interest, -1);
    }
}

impl Feed {
    /// Posts a message to its subscribers.
    pub(super) async fn deliver(&self, topic: Topic, message: Delivery) {
        let (message, subject) = (Arc::new(message), Subject::Messages(topic));
        for (interest, mailbox) in self.interests.lock().named(subject, &message.channel) {
            mailbox.post(Mail::Message(Arc::clone(interest), Arc::clone(&message)));
        }
        if topic == Topic::Channel {
            let step = |from| self.interests.lock().deliver_to_patterns(&message, from);
            let mut from = (Subject::Messages(Topic::Pattern), Bytes::new(), 0);
            while let Some(next) = step(from) {
                from = next;
                yield_now().await;
            }
        }
        consume_budget().await;
    }

    /// Returns the fields of `INFO` that count this listener's interests.
    pub(crate) fn info_fields(&self) -> String {
        let fields = [
            ("pubsub_channels", Subject::Messages(Topic::Channel)),
            ("pubsub_patterns", Subject::Messages(Topic::Pattern)),
            (
                "pubsubshard_channels",
                Subject::Messages(Topic::ShardChannel),
            ),
            ("tracking_total_keys", Subject::Row),
            ("tracking_total_prefixes", Subject::Prefix),
        ];
        let names = &self.interests.lock().names;
        let field = |(field, subject)| format!("{field}:{}", names.get(&subject).unwrap_or(&0));
        fields.map(field).join(" ")
    }

    /// Returns true if interests of this `weight` are within the listener's limit.
    pub(crate) fn has_room(&self, subject: Subject, weight: usize) -> bool {
        *self.interests.lock().bytes_of(subject) + weight <= LISTENER_BYTES_MAX
    }

    /// Makes `mailbox` receive `confirmation`, and then the mail for a name. The caller must just
    /// have checked [`Self::has_room`].
    pub(crate) fn enroll(
        self: &Arc<Self>,
        subject: Subject,
        name: &[u8],
        mailbox: &Arc<Mailbox>,
        confirmation: Option<Vec<Reply>>,
    ) -> Enrollment {
        // A copy, because an argument may share the buffer of a large input.
        let (name, ticket) = (Bytes::copy_from_slice(name), self.ticket());
        let interest = Arc::new(Interest {
            subject,
            name: name.clone(),
            start: OnceLock::new(),
        });
        let mut interests = self.interests.lock();
        *interests.bytes_of(subject) += subject.weight(&name);
        if interests.named(subject, &name).next().is_none() {
            *interests.names.entry(subject).or_default() += 1;
        }
        let receiver = (Arc::clone(&interest), Arc::clone(mailbox));
        interests
            .receivers
            .insert((subject, name, ticket), receiver);
        let since = self.list(&interest, 1);
        if let Some(items) = confirmation {
            mailbox.post(Mail::Confirmation(items, since));
        }
        Enrollment {
            interest,
            feed: Arc::clone(self),
            ticket,
        }
    }

    /// Sets the start of each interest to the current position of a row, so that a watch which is
    /// behind reports no older event.
    pub(crate) async fn mark_starts(&self, interests: Vec<(Arc<Interest>, Bytes)>) {
        let (interests, rows): (Vec<_>, Vec<_>) = interests.into_iter().unzip();
        for (interest, position) in interests.iter().zip(self.positions(&rows).await) {
            if let Some(position) = position {
                interest.start.get_or_init(|| position);
            }
        }
    }

    /// Counts a subscription in the directory. Returns the time from which a write includes that.
    fn list(self: &Arc<Self>, interest: &Interest, amount: i64) -> Option<Instant> {
        let (Subject::Messages(topic), false) = (interest.subject, is_local(&interest.name)) else {
            return None;
        };
        self.directory.lock().change(topic, &interest.name, amount);
        let since = Instant::now();
        self.request(Chore::WriteDirectory, since);
        Some(since)
    }
}
