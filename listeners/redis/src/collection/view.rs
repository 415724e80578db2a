//! The known elements of one revision of a large collection, and the reads that would add to them.
//!
//! A revision never changes, so a view only gains facts, and transactions can share it. A fact must
//! not enter a view before the header has been seen with that revision on both sides of its read.
//!
//! A listener caches the views that it has used last. All users share them: only one who has read a
//! header knows its revision, and a grant that covers a key covers its elements. An entry is never
//! wrong, because it serves only its own revision.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::draft::{Part, Summary};
use super::known_pages::{KnownPages, row_bytes};
use super::page::{Link, PAGES, PageRow};
use super::plan::Succession;
use super::{Direction, ELEMENT_OVERHEAD_BYTES, Element, Match, Revision, Search, Section, Span};

/// The elements of a view that transactions share. It bounds the time for which one holds the lock.
pub(super) const SHARED_BYTES_MAX: usize = 256 << 10;

/// The part of its elements that a range returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Content {
    Elements,
    Names,
}

impl Content {
    /// Returns the section of a view that has this content of `section`.
    pub(super) const fn of(self, section: Section) -> Section {
        match self {
            Self::Elements => section,
            Self::Names => Section(section.0 | 0x80),
        }
    }
}

/// A read of one section's rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Query {
    Get(Bytes),
    Page(PageRow),
    Range(Span, Direction, Content),
    /// Passes this many elements, and keeps only the last name.
    Skip(Span, Direction, u64),
    Count(Span),
    /// Searches the elements below these pages.
    Search(Vec<Link>, Search),
}

impl Query {
    /// Returns the memory of this query and of its result.
    fn bytes_with(&self, walked: &Walked) -> usize {
        let own = match self {
            Self::Get(name) => name.len(),
            Self::Page(row) => size_of_val(row),
            Self::Range(span, ..) | Self::Skip(span, ..) | Self::Count(span) => span_bytes(span),
            Self::Search(links, search) => size_of_val(&links[..]) + search.value.len(),
        };
        let names = walked
            .matches
            .iter()
            .map(|(_, name)| name)
            .chain(&walked.last);
        own + names
            .map(|name| name.len() + size_of::<Match>())
            .sum::<usize>()
    }
}

/// The elements that the commands of a run want from one query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Demand {
    /// The most that one command wants. It is zero for a page that only a writer reads ahead.
    pub(super) most: u64,
    /// The sum, which they need if each removes its elements.
    pub(super) total: u64,
}

/// The reads that a run needs from one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wants(pub(super) BTreeMap<Section, (Summary, BTreeMap<Query, Demand>)>);

impl Wants {
    pub(super) fn add(&mut self, section: Section, stored: &Summary, query: Query, count: u64) {
        let new = || (stored.clone(), BTreeMap::new());
        let (_, queries) = self.0.entry(section).or_insert_with(new);
        let demand = queries.entry(query).or_default();
        demand.most = demand.most.max(count);
        demand.total = demand.total.saturating_add(count);
    }

    /// Returns the number of queries.
    pub(crate) fn len(&self) -> usize {
        self.0.values().map(|(_, queries)| queries.len()).sum()
    }

    /// Returns the gets of pages.
    pub(crate) fn of_pages(&self) -> Option<Self> {
        let mut pages = self.0.get(&PAGES)?.clone();
        pages.1.retain(|query, _| matches!(query, Query::Page(_)));
        Some(Self([(PAGES, pages)].into()))
    }

    pub(crate) fn merge(&mut self, more: Self) {
        for (section, (stored, queries)) in more.0 {
            for (query, demand) in queries {
                self.add(section, &stored, query, demand.most);
            }
        }
    }
}

/// The result of a skip, a count or a search.
#[derive(Clone, Debug, Default)]
pub(super) struct Walked {
    pub(super) count: u64,
    pub(super) last: Option<Bytes>,
    pub(super) matches: Vec<Match>,
}

/// The result of a query.
#[derive(Debug)]
pub(crate) struct Finding(pub(super) Section, pub(super) Fact);

impl Finding {
    /// Returns the most that the finding adds to the size of a view.
    pub(crate) fn bytes(&self) -> usize {
        match &self.1 {
            Fact::Elements(span, elements) => {
                span_bytes(span) + elements.iter().map(Element::bytes).sum::<usize>()
            }
            Fact::Page(_, value) => row_bytes(value.as_ref()),
            Fact::Walked(query, walked) => query.bytes_with(walked),
        }
    }
}

#[derive(Debug)]
pub(super) enum Fact {
    /// All elements of a span.
    Elements(Span, Vec<Element>),
    /// The value of a page's row, if it exists.
    Page(PageRow, Option<Bytes>),
    Walked(Query, Walked),
}

/// The facts about one section.
#[derive(Clone, Debug, Default)]
pub(super) struct Known {
    pub(super) elements: BTreeMap<Bytes, Bytes>,
    /// The spans that have no other elements, by their starts. No two overlap or touch.
    complete: BTreeMap<Bytes, Span>,
    pub(super) walks: BTreeMap<Query, Walked>,
    /// The memory of `elements` and `complete`, and that of `walks`.
    bytes: usize,
    walk_bytes: usize,
}

fn span_bytes(span: &Span) -> usize {
    2 * ELEMENT_OVERHEAD_BYTES + span.start.len() + span.end.as_ref().map_or(0, Bytes::len)
}

impl Known {
    /// Returns the last complete span that starts at or before `name`, or the last of all.
    fn span_at(&self, name: Option<&[u8]>) -> Option<&Span> {
        let end = name.map_or(Unbounded, Included);
        let (_, span) = self
            .complete
            .range::<[u8], _>((Unbounded, end))
            .next_back()?;
        Some(span)
    }

    pub(super) fn covers(&self, name: &[u8]) -> bool {
        self.span_at(Some(name))
            .is_some_and(|span| span.contains(name))
    }

    /// Returns the rest of `span` from the first name on that a read in `direction` does not know.
    pub(super) fn unknown(&self, span: &Span, direction: Direction) -> Span {
        let nearest = self.span_at(match direction {
            Direction::Forward => Some(&span.start),
            Direction::Backward => span.end.as_deref(),
        });
        match nearest {
            Some(known) if span.before(known, direction).is_empty() => span.after(known, direction),
            _ => span.clone(),
        }
    }

    fn cover(&mut self, span: &Span) {
        if span.is_empty() {
            return;
        }
        // A bound may be a slice of a command or of a frame, which a cached view must not keep.
        let mut span = Span {
            start: Bytes::copy_from_slice(&span.start),
            end: span.end.as_deref().map(Bytes::copy_from_slice),
        };
        while let Some(other) = self.span_at(span.end.as_deref()).cloned()
            && other.end.as_ref().is_none_or(|end| *end >= span.start)
        {
            self.complete.remove(&other.start);
            self.bytes -= span_bytes(&other);
            span.start = span.start.min(other.start);
            span.end = span.end.zip(other.end).map(|(own, other)| own.max(other));
        }
        self.bytes += span_bytes(&span);
        self.complete.insert(span.start.clone(), span);
    }

    fn set(&mut self, name: Bytes, value: Option<Bytes>) {
        let fixed_bytes = name.len() + ELEMENT_OVERHEAD_BYTES;
        // The old name shares its memory with the old value, so it goes too.
        if let Some(old) = self.elements.remove(&name) {
            self.bytes -= fixed_bytes + old.len();
        }
        if let Some(value) = value {
            self.bytes += fixed_bytes + value.len();
            self.elements.insert(name, value);
        }
    }

    fn learn_elements(&mut self, span: &Span, elements: Vec<Element>) {
        self.cover(span);
        for Element { name, value } in elements {
            self.set(name, Some(value));
        }
    }

    fn learn_walk(&mut self, mut query: Query, walked: Walked) {
        if let Query::Skip(span, ..) | Query::Count(span) = &mut query {
            span.start = Bytes::copy_from_slice(&span.start);
            span.end = span.end.as_deref().map(Bytes::copy_from_slice);
        }
        self.walk_bytes += query.bytes_with(&walked);
        self.walks.insert(query, walked);
    }

    /// Applies the committed edits of a section.
    fn apply(&mut self, part: &Part, content: Content) {
        (self.walks, self.walk_bytes) = (BTreeMap::new(), 0);
        // Beyond the old bounds there are only these edits, so pushed elements need no read.
        for outside in Span::all().without(&part.stored.bounds()) {
            self.cover(&outside);
        }
        for (name, edit) in &part.edits {
            if !self.covers(name) {
                self.cover(&Span::only(name));
            }
            let value = edit.value.as_deref().map(|value| match content {
                Content::Elements => Bytes::copy_from_slice(value),
                Content::Names => Bytes::new(),
            });
            self.set(Bytes::copy_from_slice(name), value);
        }
    }
}

/// The content of a view.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    pub(super) sections: BTreeMap<Section, Known>,
    pub(super) pages: KnownPages,
}

impl Facts {
    fn section_bytes(&self) -> usize {
        let sections = self.sections.values();
        sections.map(|known| known.bytes + known.walk_bytes).sum()
    }

    /// Returns true if transactions may share the facts after they have learned `findings`.
    fn is_shareable(&self, findings: &[Finding]) -> bool {
        let (mut section_bytes, mut page_bytes) = (self.section_bytes(), [0; 2]);
        for finding in findings {
            match finding.1 {
                Fact::Page(row, _) => page_bytes[usize::from(row.is_inner)] += finding.bytes(),
                _ => section_bytes += finding.bytes(),
            }
        }
        section_bytes <= SHARED_BYTES_MAX && self.pages.is_shareable(page_bytes)
    }

    fn known(&mut self, section: Section) -> &mut Known {
        self.sections.entry(section).or_default()
    }
}

/// The facts about one revision. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct View {
    pub(crate) revision: Revision,
    facts: Arc<RwLock<Facts>>,
}

impl View {
    pub(crate) fn new(revision: Revision) -> Self {
        Self::with(revision, Facts::default())
    }

    fn with(revision: Revision, facts: Facts) -> Self {
        let facts = Arc::new(RwLock::new(facts));
        Self { revision, facts }
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, Facts> {
        self.facts.read()
    }

    pub(crate) fn bytes(&self) -> usize {
        let facts = self.read();
        facts.section_bytes() + facts.pages.bytes()
    }

    /// Adds validated findings. A view that outgrows sharing becomes a copy.
    pub(crate) fn learn(&mut self, findings: Vec<Finding>) {
        let old = self.read();
        let outgrows = old.is_shareable(&[]) && !old.is_shareable(&findings);
        let copy = outgrows.then(|| old.clone());
        drop(old);
        if let Some(copy) = copy {
            self.facts = Arc::new(RwLock::new(copy));
        }
        let mut facts = self.facts.write();
        for Finding(section, fact) in findings {
            match fact {
                Fact::Elements(span, all) => facts.known(section).learn_elements(&span, all),
                Fact::Page(row, value) => facts.pages.learn(row, value),
                Fact::Walked(query, walked) => facts.known(section).learn_walk(query, walked),
            }
        }
    }

    /// Returns the view, or a copy without the kinds of facts that are too large to share.
    fn into_shareable(self) -> Self {
        let facts = self.read();
        if facts.is_shareable(&[]) {
            drop(facts);
            return self;
        }
        let sections = (facts.section_bytes() <= SHARED_BYTES_MAX).then(|| facts.sections.clone());
        let (sections, pages) = (sections.unwrap_or_default(), facts.pages.shareable());
        Self::with(self.revision.clone(), Facts { sections, pages })
    }

    /// Returns the view of the `revision` that the edits of `parts` have made from this one.
    pub(super) fn advance(self, revision: Revision, parts: &[Part]) -> Self {
        let unshared = Arc::try_unwrap(self.facts).map(RwLock::into_inner);
        let mut facts = unshared.unwrap_or_else(|shared| shared.read().clone());
        for (number, part) in (0..).zip(parts).filter(|(_, part)| !part.edits.is_empty()) {
            let section = Section(number);
            if section == PAGES {
                // This section has only the results of searches.
                facts.sections.remove(&section);
                facts.pages.apply(part);
                continue;
            }
            facts.known(section).apply(part, Content::Elements);
            if let Some(names) = facts.sections.get_mut(&Content::Names.of(section)) {
                names.apply(part, Content::Names);
            }
        }
        Self::with(revision, facts)
    }
}

/// Memory for all views, as they count it.
const BYTES_MAX: usize = 8 << 20;
/// The memory of a view without facts: the first nodes of its maps.
const VIEW_OVERHEAD_BYTES: usize = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<Bytes, Entry>,
    /// The keys by the serial numbers of their entries. The oldest is evicted first.
    order: BTreeMap<u64, Bytes>,
    serial: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    view: View,
    serial: u64,
    bytes: usize,
}

impl State {
    fn remove(&mut self, key: &[u8]) -> Option<View> {
        let entry = self.entries.remove(key)?;
        self.order.remove(&entry.serial);
        self.bytes -= entry.bytes;
        Some(entry.view)
    }
}

impl Cache {
    pub(crate) fn get(&self, revision: &Revision) -> Option<View> {
        let state = self.0.lock();
        let view = &state.entries.get(&revision.key)?.view;
        (view.revision == *revision).then(|| view.clone())
    }

    /// Makes the shareable part of `view` the entry of its key.
    pub(crate) fn insert(&self, view: View) {
        let view = view.into_shareable();
        let (key, view_bytes) = (view.revision.key.clone(), view.bytes());
        // These are freed after the lock is released.
        let mut evicted = Vec::new();
        let mut state = self.0.lock();
        evicted.push(state.remove(&key));
        let (serial, bytes) = (
            state.serial + 1,
            view_bytes + key.len() + VIEW_OVERHEAD_BYTES,
        );
        (state.serial, state.bytes) = (serial, state.bytes + bytes);
        state.order.insert(serial, key.clone());
        state.entries.insert(
            key,
            Entry {
                view,
                serial,
                bytes,
            },
        );
        while state.bytes > BYTES_MAX
            && let Some((_, oldest)) = state.order.pop_first()
        {
            evicted.push(state.remove(&oldest));
        }
    }

    /// Carries a view over a commit of this listener.
    pub(crate) fn advance(
        &self,
        Succession {
            base,
            revision,
            parts,
        }: Succession,
    ) {
        let cached = self.0.lock().remove(&revision.key);
        let old = cached.filter(|view| Some(&view.revision) == base.as_ref());
        let old = old.unwrap_or_else(|| View::new(revision.clone()));
        self.insert(old.advance(revision, &parts));
    }
}

#[cfg(test)]
mod tests {
    use catena_composite::Generation;

    use super::*;

    #[test]
    fn the_cache_is_bounded_and_serves_only_the_same_revision() {
        let revision = |key: usize, tag| Revision {
            key: key.to_string().into(),
            generation: Generation(1),
            tag,
        };
        let (cache, last) = (Cache::default(), BYTES_MAX / VIEW_OVERHEAD_BYTES);
        (0..=last).for_each(|key| cache.insert(View::new(revision(key, 7))));
        let has = |key, tag| cache.get(&revision(key, tag)).is_some();
        assert!(has(last, 7) && !has(last, 8) && !has(0, 7));
    }
}
