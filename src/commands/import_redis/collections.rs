//! Reads a collection from Redis, so that it is one state and never a mix of several.
//!
//! A single reply is atomic. For several pages, `WATCH` shows whether the key has changed. It does
//! not cover consumer groups, ends with its connection and may be forbidden; in those cases a second
//! pass must find the same contents.

use catena_resp::{Import, Part};
use redis::{Pipeline, Value};

use super::connection::malformed;
use super::copy::Stop;
use super::pages::{Kind, Pages};
use super::source::{Entry, Skip, Source, SourceError, deadline, skip_of};

/// The most elements in a page: few enough that no other client of Redis notices the delay.
const PAGE_ELEMENTS_MAX: usize = 1000;
/// The size that is assumed for an element if the server does not report one.
const ELEMENT_BYTES_DEFAULT: usize = 1 << 10;
/// The size of the pages that are collected and then staged together.
const UNSTAGED_BYTES_MAX: usize = 1 << 20;

/// A collection's type, number of elements and estimated size.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    pub(super) kind: Kind,
    length: usize,
    pub(super) bytes: usize,
}

impl Size {
    /// Estimates the rows of the collection, each of which repeats the name of the key's `row`.
    pub(super) const fn stored_bytes(self, row: &[u8]) -> usize {
        self.bytes
            .saturating_add(self.length.saturating_mul(row.len()))
    }

    /// Returns true if one reply probably has the whole collection.
    pub(super) fn fits_one_page(self, window_bytes: usize) -> bool {
        self.kind != Kind::Stream && self.length < PAGE_ELEMENTS_MAX && self.bytes <= window_bytes
    }
}

/// Returns the reason to skip a collection that `reply` gives, or else its error.
fn refusal(kind: Kind, command: &'static str, reply: &Value) -> Result<Skip, SourceError> {
    match (skip_of(command, reply), reply) {
        (Err(_), Value::ServerError(error)) if error.code() == "NOPERM" => {
            Ok(Skip::Unreadable(kind))
        }
        (skip, _) => skip,
    }
}

/// Returns the size of each collection, or the reason to skip it.
pub(super) async fn sizes(
    source: &mut Source,
    keys: &[(Vec<u8>, Kind)],
) -> Result<Vec<Result<Size, Skip>>, SourceError> {
    let mut commands = Pipeline::new();
    for (key, kind) in keys {
        commands.cmd(kind.length_command()).arg(key);
        commands
            .cmd("MEMORY")
            .arg("USAGE")
            .arg(key)
            .arg("SAMPLES")
            .arg(PAGE_ELEMENTS_MAX);
    }
    let number = |reply: &Value| redis::from_redis_value_ref::<usize>(reply).ok();
    let replies = source.exchange(&commands).await?;
    let mut sizes = Vec::new();
    for (&(_, kind), [length, bytes]) in keys.iter().zip(replies.as_chunks().0) {
        sizes.push(match number(length) {
            Some(length) => {
                let bytes = number(bytes).unwrap_or(length.saturating_mul(ELEMENT_BYTES_DEFAULT));
                Ok(Size {
                    kind,
                    length,
                    bytes,
                })
            }
            None => Err(refusal(kind, kind.length_command(), length)?),
        });
    }
    Ok(sizes)
}

/// Reads collections in one pipeline. One that gets `None` needs [`read_pages`].
pub(super) async fn read_small(
    source: &mut Source,
    keys: &[(Vec<u8>, Size)],
) -> Result<Vec<Option<Entry>>, SourceError> {
    let pages = |size: &Size| Pages::new(size.kind, PAGE_ELEMENTS_MAX);
    let mut commands = Pipeline::new();
    for (key, size) in keys {
        commands
            .add_command(pages(size).command(key).1)
            .cmd("PTTL")
            .arg(key);
    }
    let replies = match source.exchange(&commands).await {
        Err(SourceError::Oversized) => Vec::new(),
        replies => replies?,
    };
    let mut replies = replies.iter();
    let entry = |(_, size): &(_, Size)| {
        let (mut pages, page, ttl) = (pages(size), replies.next()?, replies.next()?);
        let parts = pages
            .accept(page)
            .filter(|parts| pages.is_done() && !parts.is_empty())?;
        let &Value::Int(ttl_ms @ -1..) = ttl else {
            return None;
        };
        Some(Entry {
            parts,
            deadline: deadline(ttl_ms),
        })
    };
    Ok(keys.iter().map(entry).collect())
}

/// Reads a collection of any size. Adds its first pages to `import`, and returns the rest.
pub(super) async fn read_pages(
    source: &mut Source,
    key: &[u8],
    size: Size,
    import: &mut Import<'_>,
) -> Result<Entry, Stop> {
    let (kind, mut opening) = (size.kind, Pipeline::new());
    opening
        .cmd("UNWATCH")
        .cmd("WATCH")
        .arg(key)
        .cmd(kind.length_command())
        .arg(key);
    let [_, watch, length] = exchange(source, &opening).await?;
    let watching = (watch == Value::Okay).then_some(source.connections);
    let Value::Int(length) = length else {
        return Err(refusal(kind, kind.length_command(), &length)?.into());
    };
    let count = source.window_bytes / (size.bytes / size.length.max(1)).max(1);
    let pass = || Pass {
        key,
        kind,
        length,
        pages: Pages::new(kind, count.clamp(1, PAGE_ELEMENTS_MAX)),
    };

    let (mut first, mut parts, mut bytes) = (pass(), Vec::new(), 0);
    while !first.pages.is_done() {
        if bytes >= UNSTAGED_BYTES_MAX {
            import.add(std::mem::take(&mut parts)).await?;
            bytes = 0;
        }
        let page = first.next(source).await?;
        bytes += page.iter().map(Part::bytes).sum::<usize>();
        parts.extend(page);
    }

    let mut is_proven = false;
    if watching.is_some() {
        match exchange(source, Pipeline::new().cmd("MULTI").cmd("EXEC")).await? {
            [_, Value::Nil] => return Err(Skip::Changing.into()),
            [_, Value::Array(_)] => is_proven = watching == Some(source.connections),
            _ => {}
        }
    }
    if !is_proven || kind == Kind::Stream {
        let mut second = pass();
        while !second.pages.is_done() {
            second.next(source).await?;
            import.keep_alive().await?;
        }
        if second.pages.digest != first.pages.digest {
            return Err(Skip::Changing.into());
        }
    }
    match exchange(source, Pipeline::new().cmd("PTTL").arg(key)).await? {
        _ if length == 0 && kind != Kind::Stream => Err(Skip::Gone.into()),
        _ if first.pages.elements < length.unsigned_abs() => Err(Skip::Changing.into()),
        [Value::Int(ttl_ms @ -1..)] => Ok(Entry {
            parts,
            deadline: deadline(ttl_ms),
        }),
        [other] => Err(skip_of("PTTL", &other)?.into()),
    }
}

async fn exchange<const N: usize>(
    source: &mut Source,
    commands: &Pipeline,
) -> Result<[Value; N], SourceError> {
    let replies = source.exchange(commands).await?;
    replies.try_into().map_err(|_| malformed().into())
}

/// One pass over a collection, which ends early if its length changes.
struct Pass<'a> {
    key: &'a [u8],
    kind: Kind,
    length: i64,
    pages: Pages,
}

impl Pass<'_> {
    async fn next(&mut self, source: &mut Source) -> Result<Vec<Part>, Stop> {
        let ((name, command), mut commands) = (self.pages.command(self.key), Pipeline::new());
        commands
            .add_command(command)
            .cmd(self.kind.length_command())
            .arg(self.key)
            .cmd("PTTL")
            .arg(self.key);
        let [page, length, ttl] = match exchange(source, &commands).await {
            Err(SourceError::Oversized) if self.pages.count > 1 => {
                self.pages.count = 1;
                return Ok(Vec::new());
            }
            Err(SourceError::Oversized) => return Err(Skip::ValueTooLarge.into()),
            replies => replies?,
        };
        // A capped stream keeps its length, and may grow faster than it is read.
        let is_endless = self.pages.elements / 2 > self.length.unsigned_abs();
        match &page {
            _ if ttl == Value::Int(-2) => return Err(Skip::Gone.into()),
            Value::ServerError(error) if error.code() == "NOGROUP" => {
                return Err(Skip::Changing.into());
            }
            Value::ServerError(_) => return Err(refusal(self.kind, name, &page)?.into()),
            _ if is_endless || length != Value::Int(self.length) => {
                return Err(Skip::Changing.into());
            }
            _ => {}
        }
        let parts = self
            .pages
            .accept(&page)
            .ok_or_else(|| SourceError::from(malformed()))?;
        let bytes: usize = parts.iter().map(Part::bytes).sum();
        let fitting = self.pages.count * source.window_bytes / bytes.max(1);
        self.pages.count = fitting
            .min(2 * self.pages.count)
            .clamp(1, PAGE_ELEMENTS_MAX);
        Ok(parts)
    }
}
