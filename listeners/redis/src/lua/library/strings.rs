//! The functions of the `string` library that search. `string.lua` has the others, and the loops
//! that call back into the script.

use std::ops::Range;

use mlua::{Error, MultiValue, Result, Value};

use super::pattern::{Capture, Matcher};
use super::{Args, Native};
use crate::lua::number;
use crate::lua::run::VALUE_WORK;

pub(super) const FUNCTIONS: &[(&str, Native)] = &[
    ("find", find),
    ("match", first_match),
    // `string.lua` wraps these two.
    ("gmatch", next_match),
    ("gsub", substitute),
];

/// Returns the offset at which a search starts, from the third argument.
fn start(args: &Args<'_>, text: &[u8]) -> Result<usize> {
    let (position, length) = (args.integer_or(3, 1)?, text.len() as i64);
    let offset = if position < 0 {
        length + position
    } else {
        position - 1
    };
    Ok(offset.clamp(0, length) as usize)
}

fn split_anchor(pattern: &[u8]) -> (&[u8], bool) {
    let rest = pattern.strip_prefix(b"^");
    (rest.unwrap_or(pattern), rest.is_some())
}

fn find(args: &Args<'_>) -> Result<MultiValue> {
    let (text, pattern) = (args.string(1)?, args.string(2)?);
    let from = start(args, &text)?;
    args.run.charge(pattern.len() as u64)?;
    let mut matcher = Matcher::new(args.run, &text);
    let found = if args.is_true(4) || !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte)) {
        // This search takes linear time, whatever the pattern.
        let offset = memchr::memmem::find(&text[from..], &pattern);
        args.run
            .charge(offset.unwrap_or(text.len() - from) as u64 / 4)?;
        offset.map(|offset| from + offset..from + offset + pattern.len())
    } else {
        let (pattern, anchored) = split_anchor(&pattern);
        matcher.find(pattern, from, anchored)?
    };
    match found {
        Some(found) => with_bounds(args, &found, values(args, &text, &matcher.captures)?),
        None => args.give(Value::Nil),
    }
}

fn first_match(args: &Args<'_>) -> Result<MultiValue> {
    let (text, pattern) = (args.string(1)?, args.string(2)?);
    let (pattern, anchored) = split_anchor(&pattern);
    let mut matcher = Matcher::new(args.run, &text);
    match matcher.find(pattern, start(args, &text)?, anchored)? {
        Some(found) => values(args, &text, captures_or_whole(&mut matcher, &found)),
        None => args.give(Value::Nil),
    }
}

/// Takes a text, a pattern, an offset, and whether `^` is an anchor. Returns the bounds and the
/// captures of the next match, or nothing.
fn next_match(args: &Args<'_>) -> Result<MultiValue> {
    let (text, pattern) = (args.string(1)?, args.string(2)?);
    let (pattern, anchored) = if args.is_true(4) {
        split_anchor(&pattern)
    } else {
        (&*pattern, false)
    };
    let mut matcher = Matcher::new(args.run, &text);
    let Some(found) = matcher.find(pattern, args.integer(3)? as usize, anchored)? else {
        return args.give(());
    };
    let captures = values(args, &text, captures_or_whole(&mut matcher, &found))?;
    with_bounds(args, &found, captures)
}

/// Implements `gsub` for a replacement that is a string.
fn substitute(args: &Args<'_>) -> Result<MultiValue> {
    let (text, pattern, template) = (args.string(1)?, args.string(2)?, args.string(3)?);
    let (pattern, anchored) = split_anchor(&pattern);
    let most = args.integer_or(4, i64::MAX)?;
    let most = if anchored { most.min(1) } else { most };
    let mut matcher = Matcher::new(args.run, &text);
    let (mut out, mut copied, mut from, mut count) = (Vec::new(), 0, 0, 0);
    while count < most
        && let Some(found) = matcher.find(pattern, from, anchored)?
    {
        args.run.append(&mut out, &text[copied..found.start])?;
        let captures = captures_or_whole(&mut matcher, &found);
        let mut rest = &*template;
        while let Some(percent) = memchr::memchr(b'%', rest) {
            args.run.append(&mut out, &rest[..percent])?;
            let position;
            let part = match rest.get(percent + 1).copied().unwrap_or(0) {
                b'0' => &text[found.clone()],
                digit @ b'1'..=b'9' => match captures.get(usize::from(digit - b'1')) {
                    Some(Capture::Text(range)) => &text[range.clone()],
                    Some(Capture::Position(at)) => {
                        position = number::format((at + 1) as f64, number::DIGITS);
                        position.as_bytes()
                    }
                    Some(Capture::Open(_)) => return Err(Error::runtime("unfinished capture")),
                    None => return Err(Error::runtime("invalid capture index")),
                },
                other => &[other],
            };
            args.run.append(&mut out, part)?;
            rest = rest.get(percent + 2..).unwrap_or_default();
        }
        args.run.append(&mut out, rest)?;
        (copied, from) = (found.end, found.end + usize::from(found.is_empty()));
        count += 1;
    }
    args.run.append(&mut out, &text[copied..])?;
    args.give((args.new_string(&out)?, count as f64))
}

fn captures_or_whole<'m>(matcher: &'m mut Matcher<'_>, found: &Range<usize>) -> &'m [Capture] {
    if matcher.captures.is_empty() {
        matcher.captures.push(Capture::Text(found.clone()));
    }
    &matcher.captures
}

fn values(args: &Args<'_>, text: &[u8], captures: &[Capture]) -> Result<MultiValue> {
    args.run.charge(VALUE_WORK * captures.len() as u64)?;
    let value = |capture: &Capture| match capture {
        Capture::Text(range) => args.new_string(&text[range.clone()]),
        Capture::Position(at) => Ok(Value::Number((at + 1) as f64)),
        Capture::Open(_) => Err(Error::runtime("unfinished capture")),
    };
    captures.iter().map(value).collect()
}

fn with_bounds(args: &Args<'_>, found: &Range<usize>, captures: MultiValue) -> Result<MultiValue> {
    args.give(((found.start + 1) as f64, found.end as f64, captures))
}
