//! The pages of a [tree](super::tree): their bytes, and their rows.
//!
//! ```text
//! leaf   for each element: name, value
//! inner  for each child: key, link
//! link   ID, height, the number of elements below it, their size
//! ```
//!
//! The pages are the elements of the section [`PAGES`], so they are committed and copied like any
//! others. As with a header, decoding trusts nothing.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use catena_proto::limits::VALUE_BYTES_MAX;

use super::draft::{Edit, Part};
use super::header::{packed_elements, put_bytes, put_number, take_bytes, take_number};
use super::{Direction, Element, Section, View};

pub(super) const PAGES: Section = Section(5);
/// The height of a page that lists unlinked pages, which may have any height.
pub(super) const UNLINKED_HEIGHT: u8 = u8::MAX;
/// The least that an entry counts toward the size of a page. It bounds the entries that a lookup
/// passes, and the bytes that a change of one small element writes.
const ENTRY_BYTES_MIN: usize = 48;
/// The children of a page beyond which it is corrupt. The sum of their counts cannot overflow.
const CHILDREN_MAX: usize = 1024;
/// About the least size of a child's entry.
const CHILD_BYTES_MIN: usize = 8;
/// The size of an element from which its leaf continues in a second row.
const LONG_LEAF_BYTES: u64 = VALUE_BYTES_MAX as u64 - 16;

/// The reference to a page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Link {
    /// Zero for a root, and for a page that is not stored yet.
    pub(super) id: u64,
    /// Zero for a leaf.
    pub(super) height: u8,
    /// The number of elements in and below the page, and the size of their names and values.
    pub(super) len: u64,
    pub(super) bytes: u64,
}

impl Link {
    pub(super) fn encode(self, output: &mut Vec<u8>) {
        for number in [self.id, self.height.into(), self.len, self.bytes] {
            put_number(output, number);
        }
    }

    pub(super) fn decode(input: &mut &[u8]) -> Option<Self> {
        Some(Self {
            id: take_number(input)?,
            height: take_number(input)?.try_into().ok()?,
            len: take_number(input)?,
            bytes: take_number(input)?,
        })
    }

    pub(super) const fn is_leaf(self) -> bool {
        self.height == 0
    }

    /// Returns the names of the page's rows.
    pub(super) fn names(self) -> impl Iterator<Item = [u8; 8]> {
        let last = u64::from(self.is_leaf() && self.bytes > LONG_LEAF_BYTES);
        (0..=last).map(move |row| (self.id << 1 | row).to_be_bytes())
    }

    /// Takes the pages to visit next from the end of `stack`: an inner one, or adjacent leaves. It
    /// stops at the leaf that reaches `len_max` elements or `bytes_max`.
    pub(super) fn take_next(stack: &mut Vec<Self>, len_max: u64, bytes_max: u64) -> Vec<Self> {
        if let Some(inner) = stack.pop_if(|link| !link.is_leaf()) {
            return vec![inner];
        }
        let (mut leaves, mut len, mut bytes) = (Vec::new(), 0, 0);
        while len < len_max
            && bytes < bytes_max
            && let Some(leaf) = stack.pop_if(|link| link.is_leaf())
        {
            (len, bytes) = (len.saturating_add(leaf.len), bytes + leaf.bytes);
            leaves.push(leaf);
        }
        leaves
    }
}

/// A row to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PageRow {
    /// The name of the row.
    pub(super) number: u64,
    pub(super) is_inner: bool,
}

/// An entry of an inner page.
#[derive(Clone, Debug)]
pub(super) struct Child<'a> {
    /// The boundary between the names of this child and those before it. It is not used in the
    /// first child.
    pub(super) key: Cow<'a, [u8]>,
    pub(super) link: Link,
}

/// A page with its link.
#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    pub(super) link: Link,
    pub(super) page: Bytes,
}

impl Node {
    pub(super) fn leaf(elements: &[(&[u8], &[u8])]) -> Self {
        let sizes = elements
            .iter()
            .map(|(name, value)| name.len() + value.len());
        let bytes: usize = sizes.sum();
        let mut page = Vec::with_capacity(bytes + 4 * elements.len());
        for (name, value) in elements {
            put_bytes(&mut page, name);
            put_bytes(&mut page, value);
        }
        let link = Link {
            len: elements.len() as u64,
            bytes: bytes as u64,
            ..Link::default()
        };
        let page = page.into();
        Self { link, page }
    }

    pub(super) fn inner(height: u8, children: &[Child<'_>]) -> Self {
        let mut page = Vec::with_capacity(children.len() * ENTRY_BYTES_MIN / 2);
        let mut link = Link {
            height,
            ..Link::default()
        };
        for child in children {
            put_bytes(&mut page, &child.key);
            child.link.encode(&mut page);
            link.len = link.len.saturating_add(child.link.len);
            link.bytes = link.bytes.saturating_add(child.link.bytes);
        }
        let page = page.into();
        Self { link, page }
    }

    /// Joins the values of a page's rows. Returns `None` if one is missing.
    pub(super) fn of_rows(
        link: Link,
        mut rows: impl Iterator<Item = Option<Bytes>>,
    ) -> Option<Self> {
        let page = match (rows.next()?, rows.next()) {
            (only, None) => only?,
            (first, Some(second)) => [first?, second?].concat().into(),
        };
        Some(Self { link, page })
    }

    /// Returns the names and values of a leaf.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        packed_elements(&self.page)
    }

    pub(super) fn element(&self, (name, value): (&[u8], &[u8])) -> Element {
        Element {
            name: self.page.slice_ref(name),
            value: self.page.slice_ref(value),
        }
    }

    /// Returns the children of an inner page. Their heights fall, so no walk can loop.
    pub(super) fn children(&self) -> impl Iterator<Item = Child<'_>> {
        let (mut input, height) = (&self.page[..], self.link.height);
        let next = move || {
            let (key, link) = (take_bytes(&mut input)?.into(), Link::decode(&mut input)?);
            let is_lower = link.height < height || height == UNLINKED_HEIGHT;
            (is_lower && link.len > 0).then_some(Child { key, link })
        };
        std::iter::from_fn(next).take(CHILDREN_MAX)
    }

    pub(super) fn all_children(&self) -> Vec<Child<'_>> {
        let mut children = Vec::with_capacity(self.page.len() / CHILD_BYTES_MIN);
        children.extend(self.children());
        children
    }

    /// Returns each child with its part of `ranks`, counted from its own first element.
    pub(super) fn children_with(
        &self,
        ranks: Range<u64>,
    ) -> impl Iterator<Item = (Child<'_>, Range<u64>)> {
        let mut before = 0;
        self.children().map(move |child| {
            let len = child.link.len;
            let [start, end] =
                [ranks.start, ranks.end].map(|at| at.saturating_sub(before).min(len));
            before += len;
            (child, start..end)
        })
    }
}

/// Divides entries of these sizes into pages of up to `page_bytes`. A larger one gets its own.
///
/// At an end of a tree, further entries will probably follow in the direction of `growth`, so the
/// pages behind them are filled. Elsewhere, all pages get the same room.
pub(super) fn divide(
    sizes: impl Iterator<Item = usize>,
    page_bytes: usize,
    growth: Option<Direction>,
) -> Vec<Range<usize>> {
    let sizes = Vec::from_iter(sizes.map(|size| size.max(ENTRY_BYTES_MIN)));
    let total: usize = sizes.iter().sum();
    let target = growth.map_or(total / total.div_ceil(page_bytes).max(1), |_| page_bytes);
    let direction = growth.unwrap_or(Direction::Forward);
    let (mut pages, mut filled) = (Vec::<Range<usize>>::new(), 0);
    for (at, size) in direction.walk(sizes.into_iter().enumerate()) {
        match pages.last_mut() {
            Some(page) if filled < target && filled + size <= page_bytes => {
                (*page, filled) = (page.start.min(at)..page.end.max(at + 1), filled + size);
            }
            _ => {
                pages.push(at..at + 1);
                filled = size;
            }
        }
    }
    pages.sort_by_key(|page| page.start);
    pages
}

/// The missing rows and the cost of an operation on pages.
#[derive(Debug, Default)]
pub(super) struct Effort {
    /// The rows without which it cannot finish. If it fails without any, the tree is corrupt.
    pub(super) missing: Vec<PageRow>,
    /// The rows that later operations will probably need.
    pub(super) ahead: Vec<PageRow>,
    pub(super) visited: usize,
    pub(super) written_bytes: usize,
}

/// The pages of a collection, as far as a run knows them.
#[derive(Debug)]
pub(super) struct Pages<'a> {
    pub(super) part: &'a mut Part,
    pub(super) view: Option<&'a View>,
    pub(super) page_bytes: usize,
    /// While it reads ahead, the size of the further leaves that an operation may ask for.
    pub(super) ahead_bytes: Option<u64>,
    pub(super) effort: Effort,
}

impl Pages<'_> {
    /// Returns a page, or records that it must be read.
    pub(super) fn load(&mut self, link: Link) -> Option<Node> {
        self.effort.visited += 1;
        let facts = self.view.map(View::read);
        let mut is_unread = false;
        let row = |name: [u8; 8]| match self.part.edits.get(&name[..]) {
            Some(edit) => edit.value.clone(),
            None => {
                let number = u64::from_be_bytes(name);
                let known = facts.as_ref().and_then(|facts| facts.pages.get(number));
                is_unread |= known.is_none();
                known?.clone()
            }
        };
        let node = Node::of_rows(link, link.names().map(row));
        if is_unread {
            let rows = link.names().map(|name| PageRow {
                number: u64::from_be_bytes(name),
                is_inner: !link.is_leaf(),
            });
            let bytes = if link.is_leaf() { link.bytes } else { 0 };
            match &mut self.ahead_bytes {
                None => self.effort.missing.extend(rows),
                Some(left) if bytes <= *left => {
                    *left -= bytes;
                    self.effort.ahead.extend(rows);
                }
                Some(_) => {}
            }
        }
        node
    }

    /// Returns true if this run has written the page.
    pub(super) fn is_written(&self, link: Link) -> bool {
        link.names()
            .any(|name| self.part.edits.contains_key(&name[..]))
    }

    /// Adds a page. It gets a new ID, unless it has that of a page which was just freed.
    pub(super) fn store(&mut self, Node { mut link, mut page }: Node) -> Link {
        let summary = &mut self.part.current;
        if link.id == 0 {
            let last = summary.last.first_chunk().copied();
            link.id = (last.map_or(0, u64::from_be_bytes) >> 1) + 1;
        }
        self.effort.written_bytes += page.len();
        for name in link.names() {
            let name = Bytes::copy_from_slice(&name);
            summary.widen(&name);
            summary.len += 1;
            let value = page.split_to(page.len().min(VALUE_BYTES_MAX));
            self.part.edits.entry(name).or_default().value = Some(value);
        }
        link
    }

    pub(super) fn free(&mut self, link: Link) {
        for name in link.names() {
            let Part { edits, current, .. } = &mut *self.part;
            current.len = current.len.saturating_sub(1);
            if edits.remove(&name[..]).is_none_or(|edit| edit.has_row) {
                edits.insert(Bytes::copy_from_slice(&name), Edit::REMOVAL);
            }
        }
    }

    /// Stores `nodes` in the place of `old`, and returns their links. One that equals `old` is not
    /// written again, so a push beside a large element does not copy it.
    pub(super) fn replace(&mut self, old: &Node, mut nodes: Vec<Node>) -> Vec<Link> {
        let unchanged = nodes.iter().position(|node| node.page == old.page);
        if unchanged.is_none() {
            self.free(old.link);
            if let Some(first) = nodes.first_mut() {
                first.link.id = old.link.id;
            }
        }
        let store = |(at, node)| {
            if unchanged == Some(at) {
                old.link
            } else {
                self.store(node)
            }
        };
        nodes.into_iter().enumerate().map(store).collect()
    }
}
