//! The forms of arguments that the commands of several types share.

use std::ops::Range;

use bytes::Bytes;

use super::numbers::{at_least, non_negative, parse_integer};
use super::syntax_error;
use crate::collection::Direction;
use crate::reply::Reply;

/// Returns the indexes from `start` to `stop`, both included, among `len` elements. A negative index
/// counts from the end. An empty result is `0..0`.
pub(super) fn index_range(start: i64, stop: i64, len: u64) -> Range<u64> {
    let len = i128::from(len);
    let absolute = |index: i64| i128::from(index) + if index < 0 { len } else { 0 };
    let (start, end) = (absolute(start).max(0), (absolute(stop) + 1).min(len));
    if start < end {
        start as u64..end as u64
    } else {
        0..0
    }
}

/// Returns the positions of the keys that follow their number at position `AT`, or none if that
/// number is invalid.
pub(super) fn counted_keys<const AT: usize>(args: &[Bytes]) -> Vec<usize> {
    let count = args
        .get(AT)
        .and_then(|count| usize::try_from(parse_integer(count)?).ok());
    let count = count.filter(|count| *count < args.len() - AT);
    (AT + 1..).take(count.unwrap_or(0)).collect()
}

/// Parses the number of keys of a command that needs at least one.
pub(super) fn key_count(text: &[u8]) -> Result<usize, Reply> {
    at_least(text, 1, "ERR numkeys should be greater than 0").map(|count| count as usize)
}

/// Parses the optional count of `SPOP`, `ZPOPMIN` and `ZPOPMAX`.
pub(super) fn pop_count(args: &[Bytes]) -> Result<Option<u64>, Reply> {
    match &args[2..] {
        [] => Ok(None),
        [count] => non_negative(count).map(Some),
        _ => Err(syntax_error()),
    }
}

/// The arguments of `LMPOP`, `ZMPOP` and their blocking forms.
#[derive(Debug)]
pub(super) struct MultiPop<'a> {
    pub(super) rows: &'a [Bytes],
    pub(super) direction: Direction,
    pub(super) count: u64,
}

impl<'a> MultiPop<'a> {
    /// Parses `args`, which start with the number of keys. `ends` name the first and the last end.
    pub(super) fn parse(args: &'a [Bytes], ends: [&str; 2]) -> Result<Self, Reply> {
        let Some((rows, [end, options @ ..])) = args[1..].split_at_checked(key_count(&args[0])?)
        else {
            return Err(syntax_error());
        };
        let direction = match ends.map(|name| end.eq_ignore_ascii_case(name.as_bytes())) {
            [true, _] => Direction::Forward,
            [_, true] => Direction::Backward,
            _ => return Err(syntax_error()),
        };
        let mut count = None;
        for option in options.chunks(2) {
            match option {
                [name, value] if count.is_none() && name.eq_ignore_ascii_case(b"count") => {
                    count = Some(at_least(value, 1, "ERR count should be greater than 0")?);
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(Self {
            rows,
            direction,
            count: count.unwrap_or(1),
        })
    }
}
