//! A B+ tree whose links count the elements below them, so that a rank costs one page per level.
//!
//! ```text
//! root, in the header      (3 elements | m: 2 elements)
//!                               │            │
//! leaves, in rows          (a  c  f)      (m  x)
//! ```
//!
//! Pages are split when they are full, and freed when they are empty, but never joined. A tree
//! thus has at worst a row for each element.
//!
//! This module knows no buffer and no run. An operation that lacks a page returns `None`, has
//! changed nothing that matters, and is repeated once the page is read.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;

use super::draft::Edit;
use super::page::{Child, Link, Node, Pages, UNLINKED_HEIGHT, divide};
use super::{Direction, Element, Span};

/// The longest key in an inner page. A key of this length may be only the start of the boundary,
/// which is then the first name of its child. Names may thus share a prefix of any length.
const KEY_BYTES_MAX: usize = 128;
/// About the size of a child's link.
const LINK_BYTES: usize = 10;
/// About what a page's row adds to a batch, beside its value.
const ROW_BYTES: usize = 256;
/// The bytes of a large leaf that cost as much to read as one costs to write.
const READ_BYTES_PER_WRITTEN: u64 = 8;
/// The unlinked pages that a removal leaves in the header. More are listed in pages.
const UNLINKED_IN_HEADER_MAX: usize = 32;
/// The size of the leaves at which a step of a sweep ends.
const SWEPT_BYTES_MAX: u64 = 4 << 20;

/// The edits of a section, in ascending order.
pub(super) type Edits = [(Bytes, Edit)];

/// The pages of one section.
#[derive(Clone, Debug, Default)]
pub(super) struct Tree {
    pub(super) root: Node,
    /// The subtrees that were removed, and whose pages are not swept yet. The last goes first.
    pub(super) unlinked: Vec<Link>,
    /// The page with the edits that have been committed, but did not fit their batch.
    pub(super) backlog: Option<Link>,
    /// A span that has all names of the stored tree, if one is known.
    pub(super) bounds: Option<Span>,
    /// The number of edits that the run has taken from the backlog.
    pub(super) unpacked: usize,
    /// The elements that reads of the run have lacked.
    pub(super) missed: u64,
    /// True once the remaining edits of the section are those of its own rows.
    pub(super) is_folded: bool,
}

/// The place of a name in a tree.
#[derive(Debug, Default)]
pub(super) struct Place {
    /// The number of lower names, and the size of their elements.
    pub(super) rank: u64,
    pub(super) bytes: u64,
    /// The value, if the tree has the name.
    pub(super) value: Option<Bytes>,
}

/// New pages of one height, and the boundary before each.
type Pieces = (Vec<Vec<u8>>, Vec<Node>);

impl Tree {
    pub(super) const fn len(&self) -> u64 {
        self.root.link.len
    }

    pub(super) fn locate(&self, pages: &mut Pages<'_>, name: &[u8]) -> Option<Place> {
        let (mut node, mut place) = (self.root.clone(), Place::default());
        let mut pass = |len: u64, bytes: u64| {
            place.rank = place.rank.saturating_add(len);
            place.bytes = place.bytes.saturating_add(bytes);
        };
        while !node.link.is_leaf() {
            let children = node.all_children();
            let at = child_for(pages, &children, name)?;
            for Child { link, .. } in &children[..at] {
                pass(link.len, link.bytes);
            }
            node = pages.load(children[at].link)?;
        }
        let mut entries = node.entries().peekable();
        while let Some((lower, value)) = entries.next_if(|(other, _)| *other < name) {
            pass(1, (lower.len() + value.len()) as u64);
        }
        let entry = entries.next().filter(|(other, _)| *other == name);
        place.value = entry.map(|entry| node.element(entry).value);
        Some(place)
    }

    /// Returns the ranks of the names in `span`, and the size of their elements.
    pub(super) fn ranks(&self, pages: &mut Pages<'_>, span: &Span) -> Option<(Range<u64>, u64)> {
        if span.is_empty() {
            return Some((0..0, 0));
        }
        // A span that reaches an end of the tree needs no page there.
        let bounds = self.bounds.clone().unwrap_or(Span::all());
        let [below, above] = bounds.without(span);
        let total = (self.len(), self.root.link.bytes);
        let mut place = |outside: &Span, name: Option<&Bytes>, at_end| match name {
            Some(name) if !outside.is_empty() => {
                let place = self.locate(pages, name)?;
                Some((place.rank.min(total.0), place.bytes))
            }
            _ => Some(at_end),
        };
        let start = place(&below, Some(&span.start), (0, 0));
        let (end, start) = (place(&above, span.end.as_ref(), total)?, start?);
        Some((start.0..end.0.max(start.0), end.1.saturating_sub(start.1)))
    }

    /// Returns the elements with these ranks.
    pub(super) fn slice(&self, pages: &mut Pages<'_>, ranks: Range<u64>) -> Option<Vec<Element>> {
        let mut elements = Vec::new();
        collect(pages, &self.root, ranks.clone(), &mut elements);
        (elements.len() as u64 == ranks.end - ranks.start).then_some(elements)
    }

    /// Returns the links that cover all elements, without a page that the run has written. The root
    /// must be an inner page.
    pub(super) fn stored_links(&self, pages: &mut Pages<'_>) -> Option<Vec<Link>> {
        let (mut links, mut stack) = (Vec::new(), Vec::new());
        stack.extend(self.root.children().map(|child| child.link));
        while let Some(link) = stack.pop() {
            if pages.is_written(link) {
                stack.extend(pages.load(link)?.children().map(|child| child.link));
            } else {
                links.push(link);
            }
        }
        links.reverse();
        Some(links)
    }

    /// Unlinks the pages that lie strictly between the first and the last of `ranks`.
    pub(super) fn unlink(&mut self, pages: &mut Pages<'_>, ranks: Range<u64>) -> Option<()> {
        if self.root.link.is_leaf() || ranks.end - ranks.start < 3 {
            return Some(());
        }
        let between = ranks.start + 1..ranks.end - 1;
        // Only pages above these two elements change, so nothing is missing afterwards.
        let ends = [ranks.start..between.start, between.end..ranks.end];
        if let [None, _] | [_, None] = ends.map(|end| self.slice(pages, end)) {
            return None;
        }
        self.root = without(pages, &self.root, between, &mut self.unlinked)?;
        while self.unlinked.len() > UNLINKED_IN_HEADER_MAX {
            let child = |link| Child {
                key: Cow::default(),
                link,
            };
            let children = Vec::from_iter(self.unlinked.drain(..).map(child));
            let (_, nodes) = inner_pages(pages, UNLINKED_HEIGHT, &children, None);
            self.unlinked
                .extend(nodes.into_iter().map(|node| pages.store(node)));
        }
        Some(())
    }

    /// Frees the next unlinked leaves. If `read_max` is set, it reads about so many elements, and
    /// returns them.
    pub(super) fn sweep(
        &mut self,
        pages: &mut Pages<'_>,
        read_max: Option<u64>,
    ) -> Option<Vec<Element>> {
        loop {
            let mut rest = self.unlinked.clone();
            let links = Link::take_next(&mut rest, read_max.unwrap_or(u64::MAX), SWEPT_BYTES_MAX);
            let is_inner = links.iter().any(|link| !link.is_leaf());
            let read = links.iter().filter(|_| is_inner || read_max.is_some());
            let nodes = Vec::from_iter(read.map(|link| pages.load(*link)));
            let nodes: Vec<Node> = nodes.into_iter().collect::<Option<_>>()?;
            links.into_iter().for_each(|link| pages.free(link));
            self.unlinked = rest;
            if !is_inner {
                let mut elements = Vec::new();
                for leaf in &nodes {
                    elements.extend(leaf.entries().map(|entry| leaf.element(entry)));
                }
                return Some(elements);
            }
            let children = nodes.iter().flat_map(Node::children);
            self.unlinked.extend(children.map(|child| child.link));
        }
    }

    /// Reads the pages that the first of `edits` change, until `room` bytes of a batch are used.
    /// Returns the number of those edits.
    pub(super) fn reach(
        &self,
        pages: &mut Pages<'_>,
        edits: &Edits,
        room: &mut usize,
    ) -> Option<usize> {
        let count = reach(pages, &self.root, edits, room);
        pages.effort.missing.is_empty().then_some(count)
    }

    /// Applies edits that have been [reached](Self::reach).
    pub(super) fn apply(&mut self, pages: &mut Pages<'_>, edits: &Edits) -> Option<()> {
        let (mut keys, mut nodes) = rewrite(pages, &self.root, edits, [true; 2])?;
        // Every write copies the header, so a large element must not stay in it.
        let page_bytes = pages.page_bytes as u64;
        let fits_header = |link: Link| !link.is_leaf() || link.bytes <= page_bytes;
        while nodes.len() > 1 || nodes.iter().any(|node| !fits_header(node.link)) {
            let height = nodes[0].link.height + 1;
            let links = nodes.into_iter().map(|node| pages.store(node)).collect();
            let children = Vec::from_iter(children_of(keys, links));
            (keys, nodes) = inner_pages(pages, height, &children, None);
        }
        self.root = nodes.pop().unwrap_or_default();
        while !self.root.link.is_leaf()
            && let [only] = Vec::from_iter(self.root.children().map(|child| child.link))[..]
            && pages.is_written(only)
            && fits_header(only)
        {
            self.root = pages.load(only)?;
            self.root.link.id = 0;
            pages.free(only);
        }
        Some(())
    }
}

/// Returns the position of the child that has `name`, or would get it.
fn child_for(pages: &mut Pages<'_>, children: &[Child<'_>], name: &[u8]) -> Option<usize> {
    let (mut low, mut high) = (0, children.len());
    while high - low > 1 {
        let middle = low.midpoint(high);
        if is_before(pages, name, &children[middle])? {
            high = middle;
        } else {
            low = middle;
        }
    }
    (low < high).then_some(low)
}

fn is_before(pages: &mut Pages<'_>, name: &[u8], child: &Child<'_>) -> Option<bool> {
    if child.key.len() < KEY_BYTES_MAX || !name.starts_with(&child.key) {
        return Some(*name < *child.key);
    }
    let mut node = pages.load(child.link)?;
    while !node.link.is_leaf() {
        let first = node.children().next()?.link;
        node = pages.load(first)?;
    }
    let (first, _) = node.entries().next()?;
    Some(name < first)
}

/// Returns the position of each child that has edits, with the positions of those.
fn partition(
    pages: &mut Pages<'_>,
    children: &[Child<'_>],
    edits: &Edits,
) -> Option<Vec<(usize, Range<usize>)>> {
    // All edits are tried, so that one round trip reads what each of them lacks.
    let owners = edits
        .iter()
        .map(|(name, _)| child_for(pages, children, name));
    let mut groups = Vec::<(usize, Range<usize>)>::new();
    for (at, owner) in Vec::from_iter(owners).into_iter().enumerate() {
        match (groups.last_mut(), owner?) {
            (Some((last, group)), owner) if owner <= *last => group.end = at + 1,
            (_, owner) => groups.push((owner, at..at + 1)),
        }
    }
    Some(groups)
}

fn collect(pages: &mut Pages<'_>, node: &Node, ranks: Range<u64>, elements: &mut Vec<Element>) {
    if node.link.is_leaf() {
        let entries = node.entries().take(ranks.end as usize);
        let entries = entries.skip(ranks.start as usize);
        return elements.extend(entries.map(|entry| node.element(entry)));
    }
    let parts = node.children_with(ranks);
    let parts = parts.skip_while(|(_, part)| part.is_empty());
    for (child, part) in parts.take_while(|(_, part)| !part.is_empty()) {
        if let Some(child) = pages.load(child.link) {
            collect(pages, &child, part, elements);
        }
    }
}

/// Returns an inner page without the subtrees that lie within `ranks`, which go to `unlinked`.
fn without(
    pages: &mut Pages<'_>,
    node: &Node,
    ranks: Range<u64>,
    unlinked: &mut Vec<Link>,
) -> Option<Node> {
    let mut kept = Vec::new();
    for (mut child, part) in node.children_with(ranks) {
        if part == (0..child.link.len) {
            unlinked.push(child.link);
            continue;
        }
        if !part.is_empty() && !child.link.is_leaf() {
            let old = pages.load(child.link)?;
            let new = without(pages, &old, part, unlinked)?;
            child.link = pages.replace(&old, vec![new]).pop()?;
        }
        kept.push(child);
    }
    Some(Node::inner(node.link.height, &kept))
}

fn reach(pages: &mut Pages<'_>, node: &Node, edits: &Edits, room: &mut usize) -> usize {
    if node.link.is_leaf() {
        return edits.len();
    }
    let page_bytes = pages.page_bytes;
    // For pages that are still unknown, this assumes a leaf for each edit.
    let cost = |link: Link, edits: usize| {
        let leaves = if link.is_leaf() { 1 } else { edits };
        let written = link.bytes.min((leaves * page_bytes) as u64);
        let read = link.bytes / READ_BYTES_PER_WRITTEN * u64::from(link.is_leaf());
        ROW_BYTES + written.max(read) as usize
    };
    let children = node.all_children();
    let Some(groups) = partition(pages, &children, edits) else {
        *room = room.saturating_sub(cost(node.link, edits.len()));
        return edits.len();
    };
    for (at, group) in groups {
        if *room == 0 {
            return group.start;
        }
        let link = children[at].link;
        let Some(inner) = pages.load(link).filter(|_| !link.is_leaf()) else {
            *room = room.saturating_sub(cost(link, group.len()));
            continue;
        };
        let reached = reach(pages, &inner, &edits[group.clone()], room);
        *room = room.saturating_sub(ROW_BYTES + inner.page.len());
        if reached < group.len() {
            return group.start + reached;
        }
    }
    edits.len()
}

/// Returns the pages that replace `node`. `ends` tells if it is the first and the last of its height.
fn rewrite(pages: &mut Pages<'_>, node: &Node, edits: &Edits, ends: [bool; 2]) -> Option<Pieces> {
    let growth = match ends {
        [true, false] => Some(Direction::Backward),
        [false, true] => Some(Direction::Forward),
        _ => None,
    };
    if node.link.is_leaf() {
        return Some(leaves(pages, &edited(node, edits), growth));
    }
    let old = node.all_children();
    let (mut new, mut next) = (Vec::with_capacity(old.len() + 1), 0);
    for (at, group) in partition(pages, &old, edits)? {
        new.extend_from_slice(&old[next..at]);
        let child = pages.load(old[at].link)?;
        let ends = [ends[0] && at == 0, ends[1] && at + 1 == old.len()];
        let (mut keys, nodes) = rewrite(pages, &child, &edits[group], ends)?;
        if let Some(first) = keys.first_mut() {
            *first = old[at].key.to_vec();
        }
        new.extend(children_of(keys, pages.replace(&child, nodes)));
        next = at + 1;
    }
    new.extend_from_slice(&old[next..]);
    Some(inner_pages(pages, node.link.height, &new, growth))
}

/// Returns the names and values of a leaf after `edits`.
fn edited<'a>(leaf: &'a Node, edits: &'a Edits) -> Vec<(&'a [u8], &'a [u8])> {
    let mut old = leaf.entries().peekable();
    let mut new = Vec::with_capacity(leaf.page.len().min(leaf.link.len as usize) + edits.len());
    for (name, edit) in edits {
        let name = &name[..];
        new.extend(std::iter::from_fn(|| {
            old.next_if(|(other, _)| *other < name)
        }));
        old.next_if(|(other, _)| *other == name);
        new.extend(edit.value.as_deref().map(|value| (name, value)));
    }
    new.extend(old);
    new
}

fn leaves(pages: &Pages<'_>, entries: &[(&[u8], &[u8])], growth: Option<Direction>) -> Pieces {
    let sizes = entries.iter().map(|(name, value)| name.len() + value.len());
    let piece = |part: Range<usize>| {
        let (first, _) = entries[part.start];
        let before = entries[..part.start]
            .last()
            .map_or(&[][..], |(name, _)| name);
        let pairs = first.iter().zip(before).take(KEY_BYTES_MAX - 1);
        let shared = pairs.take_while(|(own, other)| own == other).count();
        let key = first[..first.len().min(shared + 1)].to_vec();
        (key, Node::leaf(&entries[part]))
    };
    divide(sizes, pages.page_bytes, growth)
        .into_iter()
        .map(piece)
        .unzip()
}

fn inner_pages(
    pages: &Pages<'_>,
    height: u8,
    children: &[Child<'_>],
    growth: Option<Direction>,
) -> Pieces {
    // Each page has room for three children, so that every level is narrower than the one below.
    let size = |child: &Child<'_>| (child.key.len() + LINK_BYTES).min(pages.page_bytes / 3);
    let piece = |part: Range<usize>| {
        let children = &children[part];
        (children[0].key.to_vec(), Node::inner(height, children))
    };
    let parts = divide(children.iter().map(size), pages.page_bytes, growth);
    parts.into_iter().map(piece).unzip()
}

fn children_of<'a>(keys: Vec<Vec<u8>>, links: Vec<Link>) -> impl Iterator<Item = Child<'a>> {
    let child = |(key, link)| Child {
        key: Cow::Owned(key),
        link,
    };
    keys.into_iter().zip(links).map(child)
}
