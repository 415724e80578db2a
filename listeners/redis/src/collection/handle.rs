//! A command's handle of a collection, and the operations on single elements.
//!
//! Like the buffer, a handle never fails. If it lacks an element, it guesses and records the need.

use bytes::Bytes;
use catena_proto::limits::VALUE_BYTES_MAX;

use super::draft::{Edit, Summary, edge_of};
use super::header::packed_elements;
use super::view::{Known, Query};
use super::{Direction, Draft, ELEMENT_OVERHEAD_BYTES, Element, Kind, Section, Span, View, Wants};
use crate::eval::Buffer;

/// An open collection. Dropping it passes the changes to the buffer.
#[derive(Debug)]
pub(crate) struct Collection<'b, 'a> {
    pub(super) buffer: &'b mut Buffer<'a>,
    key: Bytes,
    pub(super) draft: Draft,
    has_existed: bool,
    pub(super) is_written: bool,
    /// The size of the elements that the command has added, less those that it has removed.
    growth: i64,
    /// The sections whose first element in a direction may have been removed.
    loose_ends: Vec<(Section, Direction)>,
}

impl<'b, 'a> Collection<'b, 'a> {
    /// Opens `existing`, or else an empty collection.
    pub(crate) fn new(
        buffer: &'b mut Buffer<'a>,
        key: Bytes,
        kind: Kind,
        existing: Option<Draft>,
    ) -> Self {
        let has_existed = existing.is_some();
        let mut draft = existing.unwrap_or_else(|| Draft::new(kind));
        if let (Some(base), None) = (&draft.base, &draft.view) {
            draft.view = buffer.view(base);
        }
        Self {
            buffer,
            key,
            draft,
            has_existed,
            is_written: false,
            growth: 0,
            loose_ends: Vec::new(),
        }
    }

    pub(crate) fn exists(&self) -> bool {
        match self.draft.kind {
            Kind::Stream => self.has_existed || self.is_written,
            _ => self.len(Section(0)) > 0,
        }
    }

    pub(crate) fn len(&self, section: Section) -> u64 {
        self.draft.len(self.draft.kind.counted(section))
    }

    /// Returns the approximate size of all names and values.
    pub(crate) fn bytes(&self) -> u64 {
        self.draft.size().1
    }

    /// Returns true if the elements fit the header.
    pub(crate) fn is_small(&self) -> bool {
        self.buffer.layout().is_small(&self.draft)
    }

    /// See [`Buffer::has_guessed`].
    pub(crate) fn has_guessed(&self) -> bool {
        self.buffer.has_guessed()
    }

    /// See [`Buffer::is_too_large`].
    pub(crate) fn is_too_large(&self) -> bool {
        self.buffer.is_too_large()
    }

    pub(crate) fn random(&mut self) -> u64 {
        self.buffer.random()
    }

    pub(crate) fn count_work(&mut self, bytes: usize) {
        self.buffer.count_work(bytes);
    }

    pub(crate) fn now_ms(&self) -> i64 {
        self.buffer.now_ms()
    }

    /// Returns the type's own bytes in the header, which are empty in a new collection.
    pub(crate) fn meta(&self) -> Bytes {
        self.draft.meta.clone()
    }

    pub(crate) fn set_meta(&mut self, meta: Bytes) {
        (self.draft.meta, self.is_written) = (meta, true);
    }

    /// Reads the elements with these names in one round trip.
    pub(crate) fn prefetch(&mut self, section: Section, names: &[Bytes]) {
        if self.draft.base.is_some() && self.buffer.take_steps(names.len()) {
            let missing = names.iter().filter(|name| !self.knows(section, name));
            let queries = missing.cloned().map(Query::Get).collect();
            self.read(section, queries, 1);
        }
    }

    pub(crate) fn get(&mut self, section: Section, name: &[u8]) -> Option<Bytes> {
        if !self.buffer.take_steps(1) {
            return None;
        }
        if self.draft.trees.contains_key(&section) {
            self.unpack(section);
            let [paged, _] = self.sides(section, &Span::all())?;
            if paged.contains(name) && !self.draft.part(section).edits.contains_key(name) {
                return self
                    .on_tree(section, |tree, pages| tree.locate(pages, name))?
                    .value;
            }
        }
        if !self.knows(section, name) {
            self.read(section, vec![Query::Get(Bytes::copy_from_slice(name))], 1);
        }
        self.known_value(section, name)
    }

    /// Sets an element, and returns its old value.
    pub(crate) fn put(&mut self, section: Section, name: Bytes, value: Bytes) -> Option<Bytes> {
        let old = self.get(section, &name);
        self.write(section, name, value, old.as_ref());
        old
    }

    /// Adds an element that is known to be absent, without a read.
    pub(crate) fn insert_new(&mut self, section: Section, name: Bytes, value: Bytes) {
        self.write(section, name, value, None);
    }

    /// Removes an element, and returns its value.
    pub(crate) fn remove(&mut self, section: Section, name: &[u8]) -> Option<Bytes> {
        let old = self.get(section, name)?;
        self.remove_with(section, name, Some(old.len()));
        Some(old)
    }

    /// Removes an element that is known to exist, without a read.
    pub(crate) fn remove_known(&mut self, section: Section, name: &[u8]) {
        self.remove_with(section, name, None);
    }

    /// Removes an element that was just read.
    pub(crate) fn remove_read(&mut self, section: Section, element: &Element) {
        self.remove_with(section, &element.name, Some(element.value.len()));
    }

    fn remove_with(&mut self, section: Section, name: &[u8], value_bytes: Option<usize>) {
        if !self.buffer.take_steps(1) {
            return;
        }
        self.unpack(section);
        let value_bytes = value_bytes.or_else(|| Some(self.known_value(section, name)?.len()));
        let is_large = self.draft.base.is_some();
        let is_tight = is_large && self.draft.kind.has_tight_bounds();
        let part = self.draft.part(section);
        if part
            .edits
            .remove(name)
            .map_or(is_large, |edit| edit.has_row)
        {
            part.edits
                .insert(Bytes::copy_from_slice(name), Edit::REMOVAL);
            self.buffer.hold(name.len() + ELEMENT_OVERHEAD_BYTES);
        }
        let summary = &mut part.current;
        summary.is_estimate |= value_bytes.is_none();
        let bytes =
            value_bytes.map_or(summary.average_bytes(), |value| (name.len() + value) as u64);
        for (edge, direction) in [
            (&summary.first, Direction::Forward),
            (&summary.last, Direction::Backward),
        ] {
            if is_tight && edge == edge_of(name) && !self.loose_ends.contains(&(section, direction))
            {
                self.loose_ends.push((section, direction));
            }
        }
        self.note_removed(section, 1, bytes);
    }

    /// Accounts for the removal of `len` elements of this size.
    pub(super) fn note_removed(&mut self, section: Section, len: u64, bytes: u64) {
        let summary = &mut self.draft.part(section).current;
        self.growth = self
            .growth
            .saturating_sub_unsigned(bytes.saturating_add(len));
        summary.bytes = summary.bytes.saturating_sub(bytes);
        summary.len = summary.len.saturating_sub(len);
        if summary.len == 0 {
            *summary = Summary::default();
        }
        self.is_written = true;
        // A member that only gets a new score leaves its place in the order too.
        if self.draft.kind != Kind::SortedSet || section == Section(0) {
            self.buffer.note_consumed();
        }
    }

    /// Removes all elements in constant time, and keeps the TTL and the type's own bytes.
    pub(crate) fn clear(&mut self) {
        let (len, bytes) = self.draft.size();
        self.growth -= (len + bytes).cast_signed();
        self.draft = Draft {
            meta: self.meta(),
            ..Draft::new(self.draft.kind)
        };
        self.loose_ends.clear();
        if self.has_existed {
            self.is_written = true;
            self.buffer.note_consumed();
        }
    }

    fn write(&mut self, section: Section, name: Bytes, value: Bytes, old: Option<&Bytes>) {
        if !self.buffer.take_steps(1) {
            return;
        }
        self.unpack(section);
        self.buffer
            .hold(name.len() + value.len() + ELEMENT_OVERHEAD_BYTES);
        self.draft.has_large_element |= value.len() > VALUE_BYTES_MAX;
        // The other sections of a stream have the state of its consumers.
        let is_queue = self.draft.kind.is_queue() && section == Section(0);
        let part = self.draft.part(section);
        let summary = &mut part.current;
        summary.widen(&name);
        summary.len += u64::from(old.is_none());
        summary.bytes += (name.len() + value.len()) as u64;
        let old_bytes = old.map_or(0, |old| name.len() + old.len());
        summary.bytes = summary.bytes.saturating_sub(old_bytes as u64);
        // An element takes space even if its name and value are empty.
        let new_bytes = name.len() + value.len() + usize::from(old.is_none());
        self.growth += new_bytes as i64 - old_bytes as i64;
        if is_queue && new_bytes > old_bytes {
            self.buffer.note_produced();
        }
        let unedited = Edit {
            value: None,
            has_row: old.is_some(),
        };
        part.edits.entry(name).or_insert(unedited).value = Some(value);
        self.is_written = true;
    }

    /// Makes edits of the elements in a small header, or in the backlog of a tree.
    pub(super) fn unpack(&mut self, section: Section) {
        self.unpack_backlog(section);
        let part = self.draft.part(section);
        if !part.packed.is_empty() {
            part.unpack();
            self.buffer
                .count_work(part.edits.len() * ELEMENT_OVERHEAD_BYTES);
        }
    }

    /// Calls `look` with the facts about a section's rows.
    pub(super) fn with_known<T>(&self, section: Section, look: impl FnOnce(&Known) -> T) -> T {
        let facts = self.draft.view.as_ref().map(View::read);
        match facts.as_ref().and_then(|all| all.sections.get(&section)) {
            Some(known) => look(known),
            None => look(&Known::default()),
        }
    }

    /// Returns true if no read is needed to get an element.
    fn knows(&self, section: Section, name: &[u8]) -> bool {
        self.draft
            .parts
            .get(usize::from(section.0))
            .is_none_or(|part| {
                !part.stored.may_have(name)
                    || part.edits.contains_key(name)
                    || self.with_known(section, |known| known.covers(name))
            })
    }

    fn known_value(&self, section: Section, name: &[u8]) -> Option<Bytes> {
        let part = self.draft.parts.get(usize::from(section.0))?;
        if let Some(edit) = part.edits.get(name) {
            return edit.value.clone();
        }
        match packed_elements(&part.packed).find(|(other, _)| *other == name) {
            Some((_, value)) => Some(part.packed.slice_ref(value)),
            None => self.with_known(section, |known| known.elements.get(name).cloned()),
        }
    }

    /// Asks for `count` elements of each query. Returns true if the view has them now, because a
    /// script was suspended for them, and false if the run is void.
    pub(super) fn read(&mut self, section: Section, queries: Vec<Query>, count: u64) -> bool {
        let Some(base) = self.draft.base.clone().filter(|_| !queries.is_empty()) else {
            return false;
        };
        let mut wants = Wants::default();
        for query in queries {
            wants.add(section, &self.draft.part(section).stored, query, count);
        }
        let view = self.buffer.need_elements(base, wants);
        view.map(|view| self.draft.view = Some(view)).is_some()
    }

    /// Moves the bounds past the removed elements, so that no later read passes their tombstones.
    fn tighten(&mut self) {
        for (section, direction) in std::mem::take(&mut self.loose_ends) {
            if let Some(next) = self.range(section, &Span::all(), direction, 0, 1).pop() {
                self.draft
                    .part(section)
                    .current
                    .narrow(direction, &next.name);
            }
        }
    }
}

impl Drop for Collection<'_, '_> {
    fn drop(&mut self) {
        self.buffer.note_growth(&self.key, self.growth);
        if self.exists() {
            self.tighten();
            let empty = Draft::new(self.draft.kind);
            let draft = std::mem::replace(&mut self.draft, empty);
            self.buffer.close(&self.key, draft, self.is_written);
        } else if self.has_existed && self.is_written {
            self.buffer.delete(&self.key);
        }
    }
}
