//! The stored form of a stream's header and entries.

use bytes::{Buf, BufMut, Bytes};

use super::id::{Id, Ids, span, take_id, take_number};
use crate::collection::Direction::{self, Backward, Forward};
use crate::collection::{Collection, Element, Kind, Removal, Section, Span};
use crate::eval::Buffer;
use crate::reply::Reply;

pub(super) const ENTRIES: Section = Section(0);
pub(super) const GROUPS: Section = Section(1);
pub(super) const CONSUMERS: Section = Section(2);
pub(super) const PENDING: Section = Section(3);
pub(super) const OWNED: Section = Section(4);

/// The number of entries that an approximate trim removes together, as in Redis by default.
pub(super) const CHUNK_ENTRIES: u64 = 100;

/// The stream's part of the header, with its fields in their stored order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    /// The first entry's ID, or zero without entries.
    pub(super) first: Id,
    /// The ID that a new entry must exceed.
    pub(super) last: Id,
    /// The greatest ID that `XDEL` has removed, unless `XSETID` has changed it.
    pub(super) deleted_max: Id,
    /// An ID above which no entry was ever removed. No command lowers it.
    pub(super) removed_max: Id,
    /// The number of entries that the stream has ever had.
    pub(super) added: u64,
    /// The last serial number of a group or consumer.
    serial: u64,
}

/// The serial number of a group or a consumer.
pub(super) type Serial = [u8; 8];

pub(super) struct Entry {
    pub(super) id: Id,
    /// The stored fields and values, or `None` if the entry has been removed.
    pub(super) fields: Option<Bytes>,
}

/// Returns each field and value of an entry.
pub(super) fn words_of(mut fields: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let len = fields.try_get_u32().ok()? as usize;
        (len <= fields.len()).then(|| fields.split_to(len))
    })
}

impl Entry {
    pub(super) fn reply(self) -> Reply {
        let fields = self.fields.map(words_of);
        let fields = fields.map_or(Reply::NullArray, Reply::bulks);
        Reply::Array(vec![self.id.reply(), fields])
    }

    pub(super) fn replies(entries: Vec<Self>) -> Reply {
        Reply::Array(entries.into_iter().map(Self::reply).collect())
    }
}

/// An open stream. A direct change of `meta` must be followed by [`Self::save`].
pub(super) struct Stream<'b, 'a> {
    pub(super) collection: Collection<'b, 'a>,
    pub(super) meta: Meta,
}

impl<'b, 'a> Stream<'b, 'a> {
    pub(super) fn open(buffer: &'b mut Buffer<'a>, key: &Bytes) -> Result<Self, Reply> {
        let collection = buffer.collection(key, Kind::Stream)?;
        let mut value = collection.meta();
        let meta = Meta {
            first: take_id(&mut value),
            last: take_id(&mut value),
            deleted_max: take_id(&mut value),
            removed_max: take_id(&mut value),
            added: take_number(&mut value),
            serial: take_number(&mut value),
        };
        Ok(Self { collection, meta })
    }

    pub(super) fn open_existing(buffer: &'b mut Buffer<'a>, key: &Bytes) -> Result<Self, Reply> {
        let stream = Some(Self::open(buffer, key)?).filter(Self::exists);
        stream.ok_or_else(|| Reply::error("ERR no such key"))
    }

    /// Writes the header, which creates a missing stream.
    pub(super) fn save(&mut self) {
        self.meta.removed_max = self.meta.removed_max.max(self.meta.deleted_max);
        let mut value = Vec::with_capacity(size_of::<Meta>());
        for id in [
            self.meta.first,
            self.meta.last,
            self.meta.deleted_max,
            self.meta.removed_max,
        ] {
            value.put_u128(id.0);
        }
        value.put_u64(self.meta.added);
        value.put_u64(self.meta.serial);
        self.collection.set_meta(value.into());
    }

    pub(super) fn exists(&self) -> bool {
        self.collection.exists()
    }

    pub(super) fn len(&self) -> u64 {
        self.collection.len(ENTRIES)
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.collection.now_ms().try_into().unwrap_or(0)
    }

    pub(super) fn new_serial(&mut self) -> Serial {
        self.meta.serial = self.meta.serial.wrapping_add(1);
        self.save();
        self.meta.serial.to_be_bytes()
    }

    /// Adds an entry, whose ID must exceed the last one.
    pub(super) fn append(&mut self, id: Id, fields: &[Bytes]) {
        let mut value = Vec::with_capacity(fields.iter().map(|text| 4 + text.len()).sum());
        for text in fields {
            value.put_u32(text.len() as u32);
            value.put_slice(text);
        }
        if self.len() == 0 {
            self.meta.first = id;
        }
        (self.meta.last, self.meta.added) = (id, self.meta.added.wrapping_add(1));
        self.save();
        self.collection
            .insert_new(ENTRIES, id.name(&[]), value.into());
    }

    /// Returns up to `limit` entries. A reader that has caught up needs only the header.
    pub(super) fn range(&mut self, ids: &Ids, direction: Direction, limit: u64) -> Vec<Entry> {
        let Some(ids) = self.narrow(ids).filter(|_| limit > 0) else {
            return Vec::new();
        };
        let elements = self
            .collection
            .range(ENTRIES, &span(&[], &ids), direction, 0, limit);
        if ids == (self.meta.first..=self.meta.last) {
            let expected = limit.min(self.len());
            self.collection.expect_found(elements.len(), expected);
        }
        elements
            .into_iter()
            .map(|element| Entry {
                id: Id::of_name(&element.name),
                fields: Some(element.value),
            })
            .collect()
    }

    /// Returns the IDs of the first `limit` entries among `ids`, without reading their fields.
    pub(super) fn ids(&mut self, ids: &Ids, limit: u64) -> Vec<Id> {
        let Some(ids) = self.narrow(ids) else {
            return Vec::new();
        };
        let names = self
            .collection
            .names(ENTRIES, &span(&[], &ids), Forward, limit);
        names.iter().map(|name| Id::of_name(name)).collect()
    }

    pub(super) fn count(&mut self, ids: &Ids) -> u64 {
        self.narrow(ids)
            .map_or(0, |ids| self.collection.count(ENTRIES, &span(&[], &ids)))
    }

    pub(super) fn get(&mut self, id: Id) -> Entry {
        let fields = self
            .narrow(&(id..=id))
            .and_then(|_| self.collection.get(ENTRIES, &id.name(&[])));
        Entry { id, fields }
    }

    /// Removes entries, and returns how many existed.
    pub(super) fn delete(&mut self, ids: &[Id]) -> u64 {
        let mut deleted = 0;
        for id in ids {
            if self.collection.remove(ENTRIES, &id.name(&[])).is_some() {
                self.meta.deleted_max = self.meta.deleted_max.max(*id);
                deleted += 1;
            }
        }
        if ids.contains(&self.meta.first) {
            self.meta.first = self
                .ids(&self.meta.first.later(), 1)
                .pop()
                .unwrap_or_default();
        }
        if deleted > 0 {
            self.save();
        }
        deleted
    }

    /// Removes the first `count` entries, which must exist.
    pub(super) fn remove_first(&mut self, count: u64) {
        let sections = [ENTRIES, GROUPS, CONSUMERS, PENDING, OWNED];
        let lens = sections.map(|section| self.collection.len(section));
        let kept = lens.iter().sum::<u64>().saturating_sub(count);
        let removal = self.collection.begin_removal(ENTRIES, count, kept);
        let all = span(&[], &(self.meta.first..=self.meta.last));
        let mut first = None;
        if let Some(later) = self.len().checked_sub(count + 1) {
            let (from, skip) = if later < count {
                (Backward, later)
            } else {
                (Forward, count)
            };
            let Some(entry) = self.collection.range(ENTRIES, &all, from, skip, 1).pop() else {
                return self.collection.expect_found(0, 1);
            };
            first = Some(Id::of_name(&entry.name));
        }
        let boundary = first.map_or(all.end, |first| Some(first.name(&[])));
        if removal == Removal::Rebuild {
            let read = |section| {
                let start = boundary
                    .clone()
                    .filter(|_| section == ENTRIES)
                    .unwrap_or_default();
                let rest = Span { start, end: None };
                (
                    section,
                    self.collection.range(section, &rest, Forward, 0, kept),
                )
            };
            let contents = sections.map(read);
            self.collection.clear();
            for (section, elements) in contents {
                for Element { name, value } in elements {
                    self.collection.insert_new(section, name, value);
                }
            }
        } else {
            let removed = Span {
                start: all.start,
                end: boundary,
            };
            self.collection.remove_range(ENTRIES, &removed, count);
        }
        self.meta.first = first.unwrap_or_default();
        self.meta.removed_max = self.meta.removed_max.max(first.unwrap_or(self.meta.last));
        self.save();
    }

    /// Returns false if an entry that once existed is certain to exist still.
    pub(super) fn may_have_removed(&self, id: Id) -> bool {
        id <= self.meta.removed_max || self.narrow(&(id..=id)).is_none()
    }

    /// Returns true if `XDEL` may have left a gap at or after `id`.
    pub(super) fn has_gap_from(&self, id: Id) -> bool {
        self.len() > 0 && self.meta.deleted_max >= self.meta.first.max(id)
    }

    /// Returns the number of entries that were ever added up to `id`, if the header shows it.
    pub(super) fn added_up_to(&self, id: Id) -> Option<i64> {
        let Meta {
            first, last, added, ..
        } = self.meta;
        if added == 0 || id == last || (id < last && self.len() == 0) {
            return Some(added as i64);
        }
        let up_to_id = added
            .wrapping_sub(self.len())
            .wrapping_add((id == first).into());
        (id <= first && !self.has_gap_from(first)).then_some(up_to_id as i64)
    }

    /// Returns the part of `ids` that may have entries.
    fn narrow(&self, ids: &Ids) -> Option<Ids> {
        let ids = self.meta.first.max(*ids.start())..=self.meta.last.min(*ids.end());
        (self.len() > 0 && !ids.is_empty()).then_some(ids)
    }
}
