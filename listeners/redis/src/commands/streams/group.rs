//! The stored form of consumer groups, their consumers and their pending entries.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::id::{Id, Ids, span, take_id, take_number};
use super::runs::Runs;
use super::stream::{CONSUMERS, GROUPS, OWNED, PENDING, Serial, Stream};
use crate::collection::Direction::{Backward, Forward};
use crate::collection::{Element, Span};
use crate::eval::{Buffer, Class};

/// An entry that was delivered, and is not acknowledged.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub(super) id: Id,
    /// The Unix time of the last delivery.
    pub(super) delivered_ms: u64,
    pub(super) deliveries: u64,
    pub(super) consumer: Bytes,
}

impl Pending {
    fn decode(Element { name, mut value }: Element) -> Self {
        Self {
            id: Id::of_name(&name),
            delivered_ms: take_number(&mut value),
            deliveries: take_number(&mut value),
            consumer: value,
        }
    }

    fn encode(&self) -> Bytes {
        let numbers = [self.delivered_ms, self.deliveries].map(u64::to_be_bytes);
        [numbers.as_flattened(), &self.consumer].concat().into()
    }

    /// Returns the time since the delivery, which is zero if that used a clock that is ahead.
    pub(super) const fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.delivered_ms)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Consumer {
    serial: Serial,
    /// The Unix time of the last read or claim.
    pub(super) seen_ms: u64,
    pub(super) pending: Runs,
}

impl Consumer {
    fn decode(mut value: Bytes) -> Self {
        Self {
            serial: take_number(&mut value).to_be_bytes(),
            seen_ms: take_number(&mut value),
            pending: Runs::decode(value),
        }
    }

    fn encode(&self) -> Bytes {
        let mut value = self.serial.to_vec();
        value.put_u64(self.seen_ms);
        self.pending.encode(&mut value);
        value.into()
    }

    fn pending_ids(&self, stream: &mut Stream<'_, '_>, ids: &Ids, limit: u64) -> Vec<Id> {
        let owned = self
            .pending
            .read(&mut stream.collection, OWNED, &self.serial, ids, limit);
        owned
            .iter()
            .map(|element| Id::of_name(&element.name))
            .collect()
    }
}

/// A consumer group. Its changes are complete only after [`Self::save`].
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) name: Bytes,
    serial: Serial,
    pub(super) last_delivered: Id,
    /// The number of entries that were ever added up to `last_delivered`. It is stored as -1 if it
    /// is unknown.
    pub(super) entries_read: Option<i64>,
    pub(super) consumer_count: u64,
    pub(super) pending: Runs,
    /// The consumers that this command has changed, by name.
    changed: BTreeMap<Bytes, Consumer>,
    has_new_consumer: bool,
}

impl Group {
    pub(super) fn create(stream: &mut Stream<'_, '_>, name: &Bytes) -> Self {
        Self {
            name: name.clone(),
            serial: stream.new_serial(),
            ..Self::default()
        }
    }

    pub(super) fn find(stream: &mut Stream<'_, '_>, name: &Bytes) -> Option<Self> {
        let (name, value) = (name.clone(), stream.collection.get(GROUPS, name)?);
        Some(Self::decode(Element { name, value }))
    }

    pub(super) fn all(stream: &mut Stream<'_, '_>) -> Vec<Self> {
        let elements = stream
            .collection
            .range(GROUPS, &Span::all(), Forward, 0, u64::MAX);
        elements.into_iter().map(Self::decode).collect()
    }

    fn decode(Element { name, mut value }: Element) -> Self {
        Self {
            name,
            serial: take_number(&mut value).to_be_bytes(),
            last_delivered: take_id(&mut value),
            entries_read: take_number(&mut value).try_into().ok(),
            consumer_count: take_number(&mut value),
            pending: Runs::decode(value),
            ..Self::default()
        }
    }

    /// Writes the group and its consumers, as far as they have changed, and closes the stream.
    pub(super) fn save(&self, mut stream: Stream<'_, '_>) {
        let mut value = self.serial.to_vec();
        value.put_u128(self.last_delivered.0);
        value.put_i64(self.entries_read.unwrap_or(-1));
        value.put_u64(self.consumer_count);
        self.pending.encode(&mut value);
        let consumers = self
            .changed
            .iter()
            .map(|(name, consumer)| (CONSUMERS, self.consumer_name(name), consumer.encode()));
        for (section, name, value) in consumers.chain([(GROUPS, self.name.clone(), value.into())]) {
            if stream.collection.get(section, &name).as_ref() != Some(&value) {
                stream.collection.put(section, name, value);
            }
        }
    }

    /// Sends the event for a consumer that this command has created, if any.
    pub(super) fn notify(&self, buffer: &mut Buffer<'_>, key: &Bytes) {
        if self.has_new_consumer {
            buffer.notify(Class::Stream, "xgroup-createconsumer", key);
        }
    }

    pub(super) fn destroy(self, mut stream: Stream<'_, '_>) {
        for (name, consumer) in self.consumers(&mut stream) {
            let (owned, count) = (span(&consumer.serial, &Id::ALL), consumer.pending.count());
            stream.collection.remove_range(OWNED, &owned, count);
            stream
                .collection
                .remove_known(CONSUMERS, &self.consumer_name(&name));
        }
        let pending = span(&self.serial, &Id::ALL);
        stream
            .collection
            .remove_range(PENDING, &pending, self.pending.count());
        stream.collection.remove_known(GROUPS, &self.name);
    }

    /// Moves the group past the next entry.
    pub(super) fn advance(&mut self, stream: &Stream<'_, '_>, id: Id) {
        self.entries_read = match self.counted_reads(stream) {
            Some(read) => read.checked_add(1),
            None => stream.added_up_to(id),
        };
        self.last_delivered = id;
    }

    /// Returns `entries_read`, unless a trim or `XDEL` may have removed an entry that the group has
    /// not read. Redis 7.0 overlooks the trim, and later releases do not.
    fn counted_reads(&self, stream: &Stream<'_, '_>) -> Option<i64> {
        let last = self.last_delivered;
        let is_exact = last >= stream.meta.first && !stream.has_gap_from(last);
        self.entries_read.filter(|_| is_exact)
    }

    /// Returns the number of entries that the group has yet to read, if the counters show it.
    pub(super) fn lag(&self, stream: &Stream<'_, '_>) -> Option<i64> {
        if stream.len() == 0 {
            return Some(0);
        }
        let read = self.counted_reads(stream);
        let read = read.or_else(|| stream.added_up_to(self.last_delivered))?;
        (stream.meta.added as i64).checked_sub(read)
    }

    /// Returns the stored consumers, ordered by name.
    pub(super) fn consumers(&self, stream: &mut Stream<'_, '_>) -> Vec<(Bytes, Consumer)> {
        let span = Span::prefix(self.consumer_name(&[]));
        let elements = stream
            .collection
            .range(CONSUMERS, &span, Forward, 0, self.consumer_count);
        let decode =
            |Element { name, value }| Some((self.consumer_in(&name)?, Consumer::decode(value)));
        elements.into_iter().filter_map(decode).collect()
    }

    /// Returns the consumer that an element's name stands for, if it belongs to this group.
    pub(super) fn consumer_in(&self, name: &Bytes) -> Option<Bytes> {
        Some(name.slice_ref(name.strip_prefix(&self.serial)?))
    }

    /// Returns a consumer as it is stored.
    pub(super) fn consumer(&self, stream: &mut Stream<'_, '_>, name: &[u8]) -> Option<Consumer> {
        stream
            .collection
            .get(CONSUMERS, &self.consumer_name(name))
            .map(Consumer::decode)
    }

    /// Returns a consumer for a change, and creates it if it is missing.
    pub(super) fn consumer_mut(
        &mut self,
        stream: &mut Stream<'_, '_>,
        name: &Bytes,
    ) -> &mut Consumer {
        if !self.changed.contains_key(name) {
            let consumer = self.consumer(stream, name).unwrap_or_else(|| {
                self.consumer_count = self.consumer_count.saturating_add(1);
                self.has_new_consumer = true;
                Consumer {
                    serial: stream.new_serial(),
                    ..Consumer::default()
                }
            });
            self.changed.insert(name.clone(), consumer);
        }
        self.changed.entry(name.clone()).or_default()
    }

    /// Records that a consumer is active, and creates it if it is missing.
    pub(super) fn touch(&mut self, stream: &mut Stream<'_, '_>, name: &Bytes) {
        self.consumer_mut(stream, name).seen_ms = stream.now_ms();
    }

    /// Removes a consumer with its pending entries.
    pub(super) fn remove_consumer(
        &mut self,
        stream: &mut Stream<'_, '_>,
        name: &[u8],
        consumer: &Consumer,
    ) {
        for id in consumer.pending_ids(stream, &Id::ALL, u64::MAX) {
            stream
                .collection
                .remove_known(OWNED, &id.name(&consumer.serial));
            stream
                .collection
                .remove_known(PENDING, &id.name(&self.serial));
            self.pending.remove(id);
        }
        stream
            .collection
            .remove_known(CONSUMERS, &self.consumer_name(name));
        self.consumer_count = self.consumer_count.saturating_sub(1);
    }

    /// Looks up a pending entry. That needs no read for one that is delivered for the first time.
    pub(super) fn find_pending(&self, stream: &mut Stream<'_, '_>, id: Id) -> Option<Pending> {
        let name = self
            .pending
            .may_contain(id)
            .then(|| id.name(&self.serial))?;
        let value = stream.collection.get(PENDING, &name)?;
        Some(Pending::decode(Element { name, value }))
    }

    /// Returns the first `limit` pending entries among `ids`, of one consumer or of all.
    pub(super) fn pending_range(
        &self,
        stream: &mut Stream<'_, '_>,
        owner: Option<&Consumer>,
        ids: &Ids,
        limit: u64,
    ) -> Vec<Pending> {
        if let Some(owner) = owner {
            let ids = owner.pending_ids(stream, ids, limit).into_iter();
            return ids.filter_map(|id| self.find_pending(stream, id)).collect();
        }
        let elements = self
            .pending
            .read(&mut stream.collection, PENDING, &self.serial, ids, limit);
        elements.into_iter().map(Pending::decode).collect()
    }

    pub(super) fn last_pending(&self, stream: &mut Stream<'_, '_>) -> Option<Pending> {
        let span = span(&self.serial, &self.pending.last()?);
        stream
            .collection
            .range(PENDING, &span, Backward, 0, 1)
            .pop()
            .map(Pending::decode)
    }

    /// Stores a pending entry, and takes it from the consumer that had it.
    pub(super) fn assign(&mut self, stream: &mut Stream<'_, '_>, new: &Pending) {
        let name = new.id.name(&self.serial);
        if let Some(old) = self.find_pending(stream, new.id) {
            stream.collection.put(PENDING, name, new.encode());
            if old.consumer == new.consumer {
                return;
            }
            self.disown(stream, &old);
        } else {
            stream.collection.insert_new(PENDING, name, new.encode());
            self.pending.add(new.id);
        }
        let owner = self.consumer_mut(stream, &new.consumer);
        owner.pending.add(new.id);
        stream
            .collection
            .insert_new(OWNED, new.id.name(&owner.serial), Bytes::new());
    }

    /// Removes a pending entry. Returns false if there was none.
    pub(super) fn acknowledge(&mut self, stream: &mut Stream<'_, '_>, id: Id) -> bool {
        let Some(pending) = self.find_pending(stream, id) else {
            return false;
        };
        stream
            .collection
            .remove_known(PENDING, &id.name(&self.serial));
        self.pending.remove(id);
        self.disown(stream, &pending);
        true
    }

    fn disown(&mut self, stream: &mut Stream<'_, '_>, pending: &Pending) {
        let owner = self.consumer_mut(stream, &pending.consumer);
        owner.pending.remove(pending.id);
        stream
            .collection
            .remove_known(OWNED, &pending.id.name(&owner.serial));
    }

    fn consumer_name(&self, name: &[u8]) -> Bytes {
        [&self.serial[..], name].concat().into()
    }
}
