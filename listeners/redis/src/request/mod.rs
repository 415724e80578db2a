//! The parser of requests: arrays of bulk strings, and inline commands.
//!
//! It consumes its input as it goes, so its cost is linear however the bytes arrive. Error texts
//! are those of Redis.

use std::fmt;

use bytes::{Buf, Bytes, BytesMut};
use catena_proto::limits::VALUE_BYTES_MAX;

use crate::commands::numbers::parse_integer;
use crate::limits::COMMAND_BYTES_MAX;

/// Maximum length of an inline command or a header line, as in Redis.
const LINE_BYTES_MAX: usize = 64 << 10;
/// The memory of an argument beyond its bytes: its handle and the allocator's overhead.
pub(crate) const ARGUMENT_OVERHEAD_BYTES: usize = 64;

/// The sizes beyond which a header is a protocol error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    arguments_max: i64,
    argument_bytes_max: i64,
}

impl Limits {
    /// Redis's limits. A command within them that is too large for Catena is skipped, so that its
    /// client gets an error and not a broken connection, after which it would send it again.
    pub const AUTHENTICATED: Self = Self {
        arguments_max: i32::MAX as i64,
        argument_bytes_max: 512 << 20,
    };
    /// Enough for `HELLO` with credentials.
    pub const UNAUTHENTICATED: Self = Self {
        arguments_max: 10,
        argument_bytes_max: 16 << 10,
    };
}

/// A request that cannot be executed. It is displayed as the error reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProtocolError {
    /// The input is not RESP, so the start of the next command is unknown.
    Malformed(String),
    /// A command was skipped because one argument is too large.
    ArgumentTooLarge,
    /// A command was skipped because its arguments together are too large.
    CommandTooLarge,
    /// A command was skipped because the listener had no memory for it.
    NoMemory,
}

impl ProtocolError {
    /// Returns true if the connection must be closed.
    #[must_use]
    pub const fn is_fatal(&self) -> bool {
        matches!(self, Self::Malformed(_))
    }
}

impl fmt::Display for ProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(why) => write!(f, "ERR Protocol error: {why}"),
            Self::ArgumentTooLarge => write!(
                f,
                "ERR an argument exceeds the maximum allowed size of {VALUE_BYTES_MAX} bytes: \
                 split the value over several keys"
            ),
            Self::CommandTooLarge => write!(
                f,
                "ERR the command exceeds the maximum allowed size of {COMMAND_BYTES_MAX} bytes: \
                 send several smaller ones"
            ),
            Self::NoMemory => f.write_str(
                "UNAVAILABLE this node has no memory for another large command: try again later",
            ),
        }
    }
}

fn malformed<T>(why: impl Into<String>) -> Result<T, ProtocolError> {
    Err(ProtocolError::Malformed(why.into()))
}

/// The state of one connection's partly received command.
#[derive(Debug, Default)]
pub struct Parser {
    args: Vec<Bytes>,
    /// Arguments that are announced and not complete. Zero between commands.
    args_left: usize,
    /// The argument being received, and the bytes that it lacks, including the line end.
    partial: Option<(Vec<u8>, usize)>,
    held_bytes: usize,
    /// The reason why the rest of the command is skipped.
    skipped: Option<ProtocolError>,
    skipped_name: Bytes,
    /// Bytes at the start of the input that are known to have no line end.
    searched: usize,
}

/// The line that starts a command or an argument, such as `*3` or `$5`.
enum Header {
    /// The end of the line has not arrived.
    Incomplete,
    Number(i64),
    NotANumber,
}

impl Parser {
    /// Removes the next command from `input`. Returns `None` if it needs more input, and never an
    /// empty command.
    ///
    /// # Errors
    /// See [`ProtocolError::is_fatal`] for whether parsing can continue.
    pub fn next(
        &mut self,
        input: &mut BytesMut,
        limits: &Limits,
    ) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        while self.args_left == 0 {
            let Some(&first) = input.first() else {
                return Ok(None);
            };
            if first == b'*' {
                match self.header(input, "too big mbulk count string")? {
                    Header::Incomplete => return Ok(None),
                    Header::Number(count) if count <= limits.arguments_max => {
                        self.begin_command(count);
                    }
                    Header::Number(..=0x7fff_ffff) => {
                        return malformed("unauthenticated multibulk length");
                    }
                    _ => return malformed("invalid multibulk length"),
                }
                continue;
            }
            let Some(end) = self.line_end(input, "too big inline request")? else {
                return Ok(None);
            };
            let words = split_inline(&input[..end]);
            input.advance(end + 1);
            match words {
                None => return malformed("unbalanced quotes in request"),
                Some(words) if words.is_empty() => {}
                words => return Ok(words),
            }
        }
        while self.args_left > 0 {
            if !self.small_argument(input) && !self.argument(input, limits)? {
                return Ok(None);
            }
            self.args_left -= 1;
        }
        self.held_bytes = 0;
        let args = std::mem::take(&mut self.args);
        // The error waits for the end of the command, so that its rest is not parsed as new
        // commands.
        self.skipped.take().map_or(Ok(Some(args)), Err)
    }

    /// Returns the memory that the incomplete command needs for the arguments announced so far.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns the name of the last command that was skipped, if it had arrived.
    pub(crate) fn skipped_name(&self) -> &[u8] {
        &self.skipped_name
    }

    /// Discards the incomplete command, which then ends with `why`.
    pub(crate) fn skip(&mut self, why: ProtocolError) {
        if self.args_left > 0 && self.skipped.is_none() {
            self.skipped = Some(why);
            let name = self
                .args
                .first()
                .filter(|name| name.len() <= ARGUMENT_OVERHEAD_BYTES);
            self.skipped_name = name.cloned().unwrap_or_default();
            (self.args, self.held_bytes) = (Vec::new(), 0);
            if let Some((bytes, _)) = &mut self.partial {
                *bytes = Vec::new();
            }
        }
    }

    fn begin_command(&mut self, count: i64) {
        self.args_left = usize::try_from(count).unwrap_or(0);
        // The count is only the client's claim, and must not decide the size of an allocation.
        self.args = Vec::with_capacity(self.args_left.min(16));
    }

    /// Consumes the next argument in one step if it is small, valid and complete, as most are.
    fn small_argument(&mut self, input: &mut BytesMut) -> bool {
        let Some((argument, rest)) = split_small_argument(input) else {
            return false;
        };
        let held_bytes = self.held_bytes + argument.len() + ARGUMENT_OVERHEAD_BYTES;
        if self.partial.is_some() || self.skipped.is_some() || held_bytes > COMMAND_BYTES_MAX {
            return false;
        }
        (self.held_bytes, self.searched) = (held_bytes, 0);
        // A slice would keep the whole input buffer alive for as long as the argument.
        self.args.push(Bytes::copy_from_slice(argument));
        input.advance(input.len() - rest.len());
        true
    }

    /// Consumes input for the current argument. Returns true when it is complete.
    fn argument(&mut self, input: &mut BytesMut, limits: &Limits) -> Result<bool, ProtocolError> {
        let (mut bytes, left) = match self.partial.take() {
            Some(partial) => partial,
            None => match self.argument_header(input, limits)? {
                Some(length) => (Vec::new(), length + 2),
                None => return Ok(false),
            },
        };
        // The line end is consumed only as a whole, so that it can be checked.
        let content = (left - 2).min(input.len());
        if self.skipped.is_none() {
            if bytes.capacity() - bytes.len() < content {
                // Growth follows the bytes received, and ends at the exact size.
                bytes.reserve_exact(content.max(bytes.len()).min(left - 2));
            }
            bytes.extend_from_slice(&input[..content]);
        }
        input.advance(content);
        if left - content > 2 || input.len() < 2 {
            self.partial = Some((bytes, left - content));
            return Ok(false);
        }
        if !input.starts_with(b"\r\n") {
            return malformed("a bulk string is longer than its header says");
        }
        input.advance(2);
        if self.skipped.is_none() {
            self.args.push(bytes.into());
        }
        Ok(true)
    }

    fn argument_header(
        &mut self,
        input: &mut BytesMut,
        limits: &Limits,
    ) -> Result<Option<usize>, ProtocolError> {
        let Some(&first) = input.first() else {
            return Ok(None);
        };
        let length = match self.header(input, "too big bulk count string")? {
            Header::Incomplete => return Ok(None),
            _ if first != b'$' => {
                return malformed(format!("expected '$', got '{}'", char::from(first)));
            }
            Header::Number(length) if (0..=limits.argument_bytes_max).contains(&length) => {
                length as usize
            }
            Header::Number(0..=0x2000_0000) => return malformed("unauthenticated bulk length"),
            _ => return malformed("invalid bulk length"),
        };
        if length > VALUE_BYTES_MAX {
            self.skip(ProtocolError::ArgumentTooLarge);
        } else if self.held_bytes + length + ARGUMENT_OVERHEAD_BYTES > COMMAND_BYTES_MAX {
            self.skip(ProtocolError::CommandTooLarge);
        } else if self.skipped.is_none() {
            self.held_bytes += length + ARGUMENT_OVERHEAD_BYTES;
        }
        Ok(Some(length))
    }

    /// Consumes a line of a type byte and a number.
    fn header(&mut self, input: &mut BytesMut, too_long: &str) -> Result<Header, ProtocolError> {
        let Some(end) = self.line_end(input, too_long)? else {
            return Ok(Header::Incomplete);
        };
        let digits = input.get(1..end).and_then(|line| line.strip_suffix(b"\r"));
        let number = digits.and_then(parse_integer);
        input.advance(end + 1);
        Ok(number.map_or(Header::NotANumber, Header::Number))
    }

    /// Returns the position of the first line feed.
    fn line_end(&mut self, input: &[u8], too_long: &str) -> Result<Option<usize>, ProtocolError> {
        let window = &input[..input.len().min(LINE_BYTES_MAX + 1)];
        // A line that arrives byte by byte would otherwise take quadratic time.
        let from = std::mem::take(&mut self.searched).min(window.len());
        match memchr::memchr(b'\n', &window[from..]) {
            Some(offset) => Ok(Some(from + offset)),
            None if window.len() > LINE_BYTES_MAX => malformed(too_long),
            None => {
                self.searched = window.len();
                Ok(None)
            }
        }
    }
}

/// Splits off a bulk string of 1 to 9,999 bytes, which all [`Limits`] allow.
fn split_small_argument(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let [b'$', b'1'..=b'9', ..] = input else {
        return None;
    };
    let digits = input[1..].iter().take(4);
    let (count, length) = digits
        .take_while(|byte| byte.is_ascii_digit())
        .fold((0, 0), |(count, length), digit| {
            (count + 1, 10 * length + usize::from(digit - b'0'))
        });
    let content = input[1 + count..].strip_prefix(b"\r\n")?;
    let (argument, rest) = content.split_at_checked(length)?;
    Some((argument, rest.strip_prefix(b"\r\n")?))
}

/// Splits an inline command into words, with Redis's quoting. Returns `None` if a quote is not
/// closed, or is not followed by a space.
fn split_inline(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Some(words);
        }
        let mut word = Vec::new();
        while let [byte, rest @ ..] = line
            && !byte.is_ascii_whitespace()
        {
            if matches!(byte, b'"' | b'\'') {
                line = quoted(*byte, rest, &mut word)?;
                if line.first().is_some_and(|next| !next.is_ascii_whitespace()) {
                    return None;
                }
            } else {
                word.push(*byte);
                line = rest;
            }
        }
        words.push(word.into());
    }
}

/// Appends a quoted string to `word`, and returns the text after its closing quote.
fn quoted<'a>(quote: u8, mut text: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16).map(|value| value as u8);
    loop {
        let (byte, rest) = match (quote, text) {
            (b'"', [b'\\', b'x', high, low, rest @ ..]) if hex(high).and(hex(low)).is_some() => {
                (hex(high)? << 4 | hex(low)?, rest)
            }
            (b'"', [b'\\', escaped, rest @ ..]) => match escaped {
                b'n' => (b'\n', rest),
                b'r' => (b'\r', rest),
                b't' => (b'\t', rest),
                b'b' => (8, rest),
                b'a' => (7, rest),
                other => (*other, rest),
            },
            (b'\'', [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [byte, rest @ ..]) if *byte == quote => return Some(rest),
            (_, [byte, rest @ ..]) => (*byte, rest),
            (_, []) => return None,
        };
        word.push(byte);
        text = rest;
    }
}

#[cfg(test)]
mod tests;
