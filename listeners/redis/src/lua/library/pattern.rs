//! A matcher for Lua 5.1's patterns. It replaces Lua's own, which can backtrack for hours without
//! a call of the hook.

use std::ops::Range;

use mlua::{Error, Result};

use crate::lua::run::Run;

/// Lua's own bounds on captures and on the recursion of a match.
const CAPTURES_MAX: usize = 32;
const DEPTH_MAX: usize = 200;

#[derive(Clone, Debug)]
pub(super) enum Capture {
    Open(usize),
    Text(Range<usize>),
    /// The capture `()`.
    Position(usize),
}

pub(super) struct Matcher<'a> {
    run: &'a Run,
    text: &'a [u8],
    pub(super) captures: Vec<Capture>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(run: &'a Run, text: &'a [u8]) -> Self {
        Self {
            run,
            text,
            captures: Vec::new(),
        }
    }

    /// Returns the first match that starts at `from` or, unless it is anchored, later.
    pub(super) fn find(
        &mut self,
        pattern: &[u8],
        from: usize,
        anchored: bool,
    ) -> Result<Option<Range<usize>>> {
        for start in from..=self.text.len() {
            self.captures.clear();
            if let Some(end) = self.matches(start, pattern, 0)? {
                return Ok(Some(start..end));
            }
            if anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the end of the match of `pattern` that starts at `at`.
    fn matches(
        &mut self,
        mut at: usize,
        mut pattern: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime("pattern too complex"));
        }
        let depth = depth + 1;
        loop {
            self.run.charge(2)?;
            let (next, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => {
                    return self.open(Capture::Position(at), at, rest, depth);
                }
                [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
                [b'%', b'f', rest @ ..] => self.frontier(at, rest)?,
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.repeated(at, *digit)?, rest),
                _ => {
                    let (class, rest) = self.split_class(pattern)?;
                    if let [quantifier @ (b'?' | b'*' | b'+' | b'-'), rest @ ..] = rest {
                        let (least, most) = match quantifier {
                            b'-' => return self.shortest(at, class, rest, depth),
                            b'?' => (0, 1),
                            b'*' => (0, usize::MAX),
                            _ => (1, usize::MAX),
                        };
                        let mut count = 0;
                        while count < most && self.accepts(class, at + count)? {
                            count += 1;
                        }
                        for taken in (least + 1..=count).rev() {
                            if let Some(end) = self.matches(at + taken, rest, depth)? {
                                return Ok(Some(end));
                            }
                        }
                        ((count >= least).then_some(at + least), rest)
                    } else {
                        (self.accepts(class, at)?.then_some(at + 1), rest)
                    }
                }
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = (next, rest);
        }
    }

    fn shortest(
        &mut self,
        mut at: usize,
        class: &[u8],
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        loop {
            let end = self.matches(at, rest, depth)?;
            if end.is_some() || !self.accepts(class, at)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open(
        &mut self,
        capture: Capture,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        self.captures.push(capture);
        let end = self.matches(at, rest, depth)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let mut captures = self.captures.iter().enumerate().rev();
        let open = captures.find_map(|(index, capture)| match capture {
            Capture::Open(start) => Some((index, *start)),
            _ => None,
        });
        let (index, start) = open.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
        self.captures[index] = Capture::Text(start..at);
        let end = self.matches(at, rest, depth)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(end)
    }

    /// Matches `%b` with its two delimiters.
    fn balanced(&self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut level = 1_usize;
        for (index, &byte) in self.text.iter().enumerate().skip(at + 1) {
            self.run.charge(1)?;
            if byte == close {
                level -= 1;
                if level == 0 {
                    return Ok(Some(index + 1));
                }
            } else if byte == open {
                level += 1;
            }
        }
        Ok(None)
    }

    /// Matches the set after `%f`, and returns the rest of the pattern too.
    fn frontier<'p>(&self, at: usize, pattern: &'p [u8]) -> Result<(Option<usize>, &'p [u8])> {
        if !pattern.starts_with(b"[") {
            return Err(Error::runtime("missing '[' after '%f' in pattern"));
        }
        let (set, rest) = self.split_class(pattern)?;
        let inside = |at: usize| in_class(set, self.text.get(at).copied().unwrap_or(0));
        let crossed = !inside(at.wrapping_sub(1)) && inside(at);
        Ok((crossed.then_some(at), rest))
    }

    /// Matches a back-reference, `%1` to `%9`.
    fn repeated(&self, at: usize, digit: u8) -> Result<Option<usize>> {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
            Some(Capture::Text(range)) => {
                self.run.charge_bytes(range.len())?;
                let found = self.text[at..].starts_with(&self.text[range.clone()]);
                Ok(found.then_some(at + range.len()))
            }
            Some(Capture::Position(_)) => Ok(None),
            _ => Err(Error::runtime("invalid capture index")),
        }
    }

    fn accepts(&self, class: &[u8], at: usize) -> Result<bool> {
        self.run.charge(1 + class.len() as u64 / 4)?;
        Ok(self.text.get(at).is_some_and(|byte| in_class(class, *byte)))
    }

    /// Splits off the first item that matches one byte: a literal, `.`, `%a` or a set.
    fn split_class<'p>(&self, pattern: &'p [u8]) -> Result<(&'p [u8], &'p [u8])> {
        let mut end = match pattern {
            [b'%'] => return Err(Error::runtime("malformed pattern (ends with '%')")),
            [b'%', ..] => return Ok(pattern.split_at(2)),
            [b'[', b'^', ..] => 2,
            [b'[', ..] => 1,
            _ => return Ok(pattern.split_at(1)),
        };
        // The first member of a set may be `]`.
        while let Some(&member) = pattern.get(end) {
            self.run.charge(1)?;
            end += if member == b'%' { 2 } else { 1 };
            if pattern.get(end) == Some(&b']') {
                return Ok(pattern.split_at(end + 1));
            }
        }
        Err(Error::runtime("malformed pattern (missing ']')"))
    }
}

fn in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => in_named_class(*letter, byte),
        [b'[', b'^', members @ .., b']'] => !in_set(members, byte),
        [b'[', members @ .., b']'] => in_set(members, byte),
        literal => literal == [byte],
    }
}

fn in_set(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (found, rest) = match members {
            [] => return false,
            [b'%', letter, rest @ ..] => (in_named_class(*letter, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if found {
            return true;
        }
        members = rest;
    }
}

fn in_named_class(letter: u8, byte: u8) -> bool {
    let found = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    found != letter.is_ascii_uppercase()
}
