//! The gets and scans that serve a run's queries. The caller validates what they find.

use std::mem::take;

use bytes::Bytes;
use catena_proto::range::KeyRange;
use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};

use super::draft::Summary;
use super::page::{PAGES, PageRow};
use super::view::{Content, Demand, Fact, Query, Walked};
use super::{Direction, ELEMENT_OVERHEAD_BYTES, Element, Finding, Section, Span, Wants, successor};
use super::{element_of, row_key, row_range, stem};
use crate::limits::{CONCURRENT_READS_MAX, GROUP_BYTES_MAX};

/// The rows of a count's first page, and of any page. One page is decoded without yielding.
const PAGE_ROWS_MIN: u64 = 128;
const PAGE_ROWS_MAX: u64 = 8192;
/// The rows and bytes that a writer reads beyond its need, for the pops that follow. They fit a
/// short scan.
const AHEAD_ROWS_MAX: u64 = 128;
const AHEAD_BYTES_MAX: u64 = 48 << 10;
/// The scans of one collection that run at once.
const CONCURRENT_SCANS_MAX: usize = 8;

/// A request for the first rows of a range.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) range: KeyRange,
    pub(crate) direction: Direction,
    pub(crate) rows_max: u64,
    pub(crate) is_keys_only: bool,
}

/// Keys and values, and true if the range has no more.
pub(crate) type Scanned = (Vec<(Bytes, Bytes)>, bool);

/// The committed rows of a cluster, whose reads fail with `E`.
pub(crate) trait Storage<E>: Sync {
    /// Returns the values of rows, which count as [held](Self::hold).
    fn get<'a>(&'a self, keys: &'a [Bytes]) -> BoxFuture<'a, Result<Vec<Option<Bytes>>, E>>;
    /// Returns at least one row, unless the range has none.
    fn scan(&self, page: Page) -> BoxFuture<'_, Result<Scanned, E>>;
    /// Accounts for memory that stays in use, and fails if there is too much.
    fn hold(&self, bytes: usize) -> Result<(), E>;
    /// Accounts for held memory that is no longer in use.
    fn release(&self, _bytes: usize) {}
}

/// Reads the elements of one generation.
pub(crate) struct Reader<'a, E> {
    pub(crate) storage: &'a dyn Storage<E>,
    pub(crate) prefix: Bytes,
    /// True if the commands may remove what they read, so that the next ones need what follows.
    pub(crate) reads_ahead: bool,
}

/// A position in a scan of elements.
struct Cursor {
    span: Span,
    direction: Direction,
    is_keys_only: bool,
    /// The unread rows, or `None` at the end.
    rest: Option<KeyRange>,
    /// Elements with long names, which cannot be sorted before all with their stem are read.
    unsorted: Vec<Element>,
    /// The number of elements that will be used. Only so many of `unsorted` are kept, and the
    /// cursor may skip some after it has returned so many.
    wanted: usize,
    /// The rows that were read for `unsorted`. Pages grow with them.
    tied_rows: u64,
}

impl<E: Send> Reader<'_, E> {
    pub(crate) async fn read(&self, wants: &Wants) -> Result<Vec<Finding>, E> {
        let (mut findings, mut names, mut scans) = (Vec::new(), Vec::new(), Vec::new());
        let mut pages = Vec::new();
        for (&section, (stored, queries)) in &wants.0 {
            for (query, demand) in queries {
                let walked = move |walked: Result<_, E>| {
                    Ok(Finding(section, Fact::Walked(query.clone(), walked?)))
                };
                match query {
                    Query::Get(name) => names.push((section, name)),
                    Query::Page(_) if demand.most == 0 && !self.reads_ahead => {}
                    Query::Page(row) => pages.push(*row),
                    Query::Range(span, direction, content) => {
                        scans.push(
                            self.range(section, span, *direction, *content, stored, *demand)
                                .boxed(),
                        );
                    }
                    Query::Skip(span, direction, count) => {
                        scans.push(
                            self.skip(section, span, *direction, *count)
                                .map(walked)
                                .boxed(),
                        );
                    }
                    Query::Search(links, search) => {
                        scans.push(self.search(links, search).map(walked).boxed());
                    }
                    Query::Count(span) => {
                        scans.push(self.count(section, span, stored).map(walked).boxed())
                    }
                }
                if names.len() == CONCURRENT_READS_MAX {
                    findings.extend(self.get(take(&mut names)).await?);
                }
                if scans.len() == CONCURRENT_SCANS_MAX {
                    findings.extend(try_join_all(take(&mut scans)).await?);
                }
            }
        }
        if !names.is_empty() {
            findings.extend(self.get(names).await?);
        }
        for rows in pages.chunks(CONCURRENT_READS_MAX) {
            findings.extend(self.get_pages(rows).await?);
        }
        findings.extend(try_join_all(scans).await?);
        Ok(findings)
    }

    async fn get_pages(&self, rows: &[PageRow]) -> Result<Vec<Finding>, E> {
        let key = |row: &PageRow| row_key(&self.prefix, PAGES, &row.number.to_be_bytes());
        let keys = Vec::from_iter(rows.iter().map(key));
        let values = self.storage.get(&keys).await?;
        self.storage.hold(rows.len() * ELEMENT_OVERHEAD_BYTES)?;
        let finding = |(row, value): (&PageRow, Option<Bytes>)| {
            // A row may keep its whole frame or block in memory.
            let value = value.as_deref().map(Bytes::copy_from_slice);
            Finding(PAGES, Fact::Page(*row, value))
        };
        Ok(rows.iter().zip(values).map(finding).collect())
    }

    async fn get(&self, names: Vec<(Section, &Bytes)>) -> Result<Vec<Finding>, E> {
        let keys = Vec::from_iter(
            names
                .iter()
                .map(|(section, name)| row_key(&self.prefix, *section, name)),
        );
        let values = self.storage.get(&keys).await?;
        let mut findings = Vec::with_capacity(keys.len());
        for (((section, name), key), value) in names.into_iter().zip(keys).zip(values) {
            self.storage
                .hold(3 * (name.len() + ELEMENT_OVERHEAD_BYTES))?;
            let element = value.map(|value| element_of(&self.prefix, &key, &value));
            let elements = Vec::from_iter(element.filter(|element| element.name == name));
            findings.push(Finding(section, Fact::Elements(Span::only(name), elements)));
        }
        Ok(findings)
    }

    async fn range(
        &self,
        section: Section,
        span: &Span,
        direction: Direction,
        content: Content,
        stored: &Summary,
        demand: Demand,
    ) -> Result<Finding, E> {
        let is_keys_only = content == Content::Names;
        let element_bytes = if is_keys_only {
            stored.first.len() as u64
        } else {
            stored.average_bytes()
        };
        let row_bytes = element_bytes + (self.prefix.len() + ELEMENT_OVERHEAD_BYTES) as u64;
        let page_rows = (GROUP_BYTES_MAX as u64 / row_bytes).max(1);
        let mut ahead = 0;
        if self.reads_ahead {
            // A pop needs the next element too, which is the new bound.
            ahead = 1 + page_rows.min(demand.total - demand.most);
            ahead += AHEAD_ROWS_MAX.min(AHEAD_BYTES_MAX / row_bytes);
        }
        let wanted = (demand.most + ahead) as usize;
        let begin = |is_keys_only| Cursor {
            wanted,
            ..self.cursor(section, span, direction, is_keys_only)
        };
        let (mut cursor, mut elements) = (begin(is_keys_only), Vec::new());
        while cursor.rest.is_some() && (elements.len() as u64) < demand.most {
            let rows = page_rows.min(demand.most + ahead - elements.len() as u64);
            let page = self.next(&mut cursor, rows).await?;
            if cursor.is_keys_only && page.iter().any(|element| stem(&element.name).is_some()) {
                // The rest of a long name is in the value.
                (cursor, elements) = (begin(false), Vec::new());
                continue;
            }
            self.storage.hold(page.iter().map(Element::bytes).sum())?;
            elements.extend(page);
        }
        let has_more = cursor.rest.is_some() || elements.len() >= wanted;
        elements.truncate(wanted);
        let [complete, _] = match elements.last().filter(|_| has_more) {
            Some(last) => span.divide_after(&last.name, direction),
            None => [span.clone(), Span::none()],
        };
        Ok(Finding(
            content.of(section),
            Fact::Elements(complete, elements),
        ))
    }

    async fn skip(
        &self,
        section: Section,
        span: &Span,
        direction: Direction,
        count: u64,
    ) -> Result<Walked, E> {
        let mut cursor = self.cursor(section, span, direction, true);
        loop {
            let mut walked = Walked::default();
            while cursor.rest.is_some() && walked.count < count {
                let mut page = self.next(&mut cursor, count - walked.count).await?;
                page.truncate((count - walked.count) as usize);
                walked.count += page.len() as u64;
                let last = page.last().map(|last| Bytes::copy_from_slice(&last.name));
                walked.last = last.or(walked.last);
            }
            if !cursor.is_keys_only || walked.last.as_deref().and_then(stem).is_none() {
                self.storage
                    .hold(walked.last.as_ref().map_or(0, Bytes::len))?;
                return Ok(walked);
            }
            // Only the values show which long name is at this position.
            cursor = self.cursor(section, span, direction, false);
        }
    }

    /// Counts the elements inside and outside of `span` in turns, until one side has no more.
    async fn count(&self, section: Section, span: &Span, stored: &Summary) -> Result<Walked, E> {
        let [below, above] = stored.bounds().without(span);
        let [mut inside, mut below, mut above] =
            [span, &below, &above].map(|side| self.cursor(section, side, Direction::Forward, true));
        let (mut count, mut others, mut rows) = (0, 0, PAGE_ROWS_MIN);
        while inside.rest.is_some() {
            let outside = if below.rest.is_some() {
                &mut below
            } else {
                &mut above
            };
            if outside.rest.is_none() {
                count = stored.len.saturating_sub(others);
                break;
            }
            if stored.is_loose {
                count += self
                    .next(&mut inside, PAGE_ROWS_MAX.min(rows + count))
                    .await?
                    .len() as u64;
            } else if count <= others {
                count += self.next(&mut inside, rows).await?.len() as u64;
            } else {
                others += self.next(outside, rows).await?.len() as u64;
                rows = PAGE_ROWS_MAX.min(4 * rows);
            }
        }
        Ok(Walked {
            count,
            ..Walked::default()
        })
    }

    fn cursor(
        &self,
        section: Section,
        span: &Span,
        direction: Direction,
        is_keys_only: bool,
    ) -> Cursor {
        let has_long_bound = span
            .end
            .iter()
            .chain([&span.start])
            .any(|bound| stem(bound).is_some());
        Cursor {
            span: span.clone(),
            direction,
            is_keys_only: is_keys_only && !has_long_bound,
            rest: (!span.is_empty()).then(|| row_range(&self.prefix, section, span)),
            unsorted: Vec::new(),
            wanted: usize::MAX,
            tied_rows: 0,
        }
    }

    /// Reads about `rows` further rows. Returns the elements whose position is certain now.
    async fn next(&self, cursor: &mut Cursor, rows: u64) -> Result<Vec<Element>, E> {
        let Some(mut range) = cursor.rest.take() else {
            return Ok(Vec::new());
        };
        let (direction, mut elements) = (cursor.direction, take(&mut cursor.unsorted));
        let page = Page {
            range: range.clone(),
            direction,
            rows_max: PAGE_ROWS_MAX.min(rows + cursor.tied_rows),
            is_keys_only: cursor.is_keys_only,
        };
        let (rows, is_last) = self.storage.scan(page).await?;
        self.storage
            .release(elements.iter().map(Element::bytes).sum());
        elements.extend(
            rows.iter()
                .map(|(key, value)| element_of(&self.prefix, key, value)),
        );
        if let Some((key, _)) = rows.last().filter(|_| !is_last) {
            match direction {
                Direction::Forward => range.start = successor(key),
                Direction::Backward => range.end = Some(key.clone()),
            }
            cursor.rest = Some(range).filter(|range| !range.is_empty());
        }
        // Further rows may have the stem of the last one.
        let is_open = cursor.rest.is_some() && !cursor.is_keys_only;
        let open_stem = elements.last().and_then(|last| stem(&last.name));
        let open_stem = open_stem.filter(|_| is_open).map(<[u8]>::to_vec);
        elements.retain(|element| cursor.span.contains(&element.name));
        elements.sort_by(|one, other| direction.compare(&one.name, &other.name));
        let tied_rows = take(&mut cursor.tied_rows) + rows.len() as u64;
        if let Some(open_stem) = open_stem {
            let certain = elements.partition_point(|found| stem(&found.name) != Some(&open_stem));
            cursor.tied_rows = if certain == 0 { tied_rows } else { 1 };
            cursor.unsorted = elements.split_off(certain);
            cursor.unsorted.truncate(cursor.wanted);
            self.storage
                .hold(cursor.unsorted.iter().map(Element::bytes).sum())?;
        }
        Ok(elements)
    }
}
