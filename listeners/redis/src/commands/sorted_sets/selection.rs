//! Ranges of ranks, scores and members, and the parts of the index that they select.

use std::ops::Range;

use bytes::Bytes;

use super::entry::{Entry, by_rank, index_name, ordinal};
use crate::collection::{Collection, Direction, Span, successor};
use crate::commands::arguments::index_range;
use crate::commands::members::MEMBERS;
use crate::commands::numbers::{c_number, integer, parse_double};
use crate::reply::Reply;

const NOTHING: Span = Span {
    start: Bytes::new(),
    end: Some(Bytes::new()),
};

/// The meaning of a range's two arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Lex,
}

/// A range, as a command gives it.
#[derive(Debug)]
pub(super) enum Bounds {
    Indexes(i64, i64),
    /// A span of names in the index.
    Scores(Span),
    /// A span of members.
    Members(Span),
}

/// A part of one set's index.
#[derive(Debug)]
pub(super) enum Selection {
    Ranks(Range<u64>),
    Span(Span),
}

/// The end of a range that an argument gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Min,
    Max,
}

impl End {
    /// Returns true if a span starts or ends just after the argument's value, and not at it.
    fn is_after(self, text: &[u8]) -> bool {
        text.starts_with(b"(") == (self == Self::Min)
    }

    fn score(self, text: &[u8]) -> Result<Bytes, Reply> {
        let number = c_number(text.strip_prefix(b"(").unwrap_or(text));
        // Unlike a score, a bound may overflow.
        let score = parse_double(number)
            .or_else(|| str::from_utf8(number).ok()?.parse().ok())
            .filter(|score| !score.is_nan())
            .ok_or_else(|| Reply::error("ERR min or max is not a float"))?;
        let bound = ordinal(score) + u64::from(self.is_after(text));
        Ok(Bytes::copy_from_slice(&bound.to_be_bytes()))
    }

    /// Returns `None` for the bound above all members.
    fn member(self, text: &Bytes) -> Result<Option<Bytes>, Reply> {
        match &text[..] {
            b"-" => Ok(Some(Bytes::new())),
            b"+" => Ok(None),
            [b'(' | b'[', member @ ..] if self.is_after(text) => Ok(Some(successor(member))),
            [b'(' | b'[', ..] => Ok(Some(text.slice(1..))),
            _ => Err(Reply::error("ERR min or max not valid string range item")),
        }
    }
}

impl Bounds {
    pub(super) fn parse(by: By, min: &Bytes, max: &Bytes) -> Result<Self, Reply> {
        Ok(match by {
            By::Rank => Self::Indexes(integer(min)?, integer(max)?),
            By::Score => Self::Scores(Span {
                start: End::Min.score(min)?,
                end: Some(End::Max.score(max)?),
            }),
            By::Lex => {
                let (start, end) = (End::Min.member(min)?, End::Max.member(max)?);
                Self::Members(start.map_or(NOTHING, |start| Span { start, end }))
            }
        })
    }

    pub(super) fn select(self, set: &mut Collection<'_, '_>, direction: Direction) -> Selection {
        match self {
            Self::Indexes(start, stop) => {
                Selection::Ranks(index_range(start, stop, set.len(MEMBERS)))
            }
            Self::Scores(span) => Selection::Span(span),
            Self::Members(members) if members == Span::all() => Selection::Span(members),
            Self::Members(members) => {
                Selection::Span(span_of_members(set, &members, direction).unwrap_or(NOTHING))
            }
        }
    }
}

/// Returns the span of the index for a span of members, or `None` if it is empty.
fn span_of_members(
    set: &mut Collection<'_, '_>,
    members: &Span,
    direction: Direction,
) -> Option<Span> {
    let [first, last] =
        [Direction::Forward, Direction::Backward].map(|from| by_rank(set, 0..1, from).pop());
    let (first, last) = (first?, last?);
    if first.score == last.score {
        return Some(Span {
            start: index_name(first.score, &members.start),
            end: members.end.as_ref().map(|end| index_name(first.score, end)),
        });
    }
    // Redis does not define the result for different scores. In a small set, it walks to the first
    // member within the near bound, and from there to the first one beyond the far bound.
    let is_low = |entry: &Entry| entry.member < members.start;
    let is_high = |entry: &Entry| members.end.as_ref().is_some_and(|end| entry.member >= *end);
    if is_low(&last) || is_high(&first) {
        return None;
    }
    let entries = by_rank(set, 0..u64::MAX, Direction::Forward);
    let selected = match direction {
        Direction::Forward => {
            let start = entries.iter().position(|entry| !is_low(entry))?;
            entries[start..].split(is_high).next()?
        }
        Direction::Backward => {
            let end = entries.iter().rposition(|entry| !is_high(entry))?;
            entries[..=end].rsplit(is_low).next()?
        }
    };
    Some(Span {
        start: selected.first()?.index_name(),
        end: Some(successor(&selected.last()?.index_name())),
    })
}
