//! Replies, and their encoding in RESP2 and RESP3.

use std::fmt::{Display, Write};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::collection::Kind;
use crate::lua::number::format_double;

/// The protocol version of a connection, which `HELLO` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Protocol {
    #[default]
    Resp2,
    Resp3,
}

/// The cause of an error reply, as far as the listener acts on it. The text cannot show that,
/// because a script may return any text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// The command is at fault, or its user.
    Rejected,
    /// A quota has refused the command's data.
    OverQuota,
    /// A full disk has refused the command's data.
    DiskFull,
    /// A shard or a key was unavailable, and the command was not executed.
    Unavailable,
    /// This node lacked the capacity, and the command was not executed.
    NodeBusy,
    /// The command may or may not take effect.
    Unknown,
    /// A script's command was left out, so that the rest of the script fits a batch.
    LeftOut,
}

impl ErrorKind {
    /// Returns true if the command itself has caused the error.
    pub(crate) const fn is_rejection(self) -> bool {
        matches!(self, Self::Rejected | Self::OverQuota)
    }

    /// Returns true if the command was not executed, and may succeed later.
    pub(crate) const fn is_retryable(self) -> bool {
        matches!(self, Self::DiskFull | Self::Unavailable | Self::NodeBusy)
    }
}

/// The reply to one command. RESP2 gets the nearest equivalent of a type that only RESP3 has.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Status(Bytes),
    /// An error code in capitals, a space and a message, such as `ERR syntax error`.
    Error(Bytes, ErrorKind),
    Integer(i64),
    Bulk(Bytes),
    Null,
    /// The absence of an array, as from an `EXEC` whose watched keys have changed.
    NullArray,
    Array(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
    /// An array of pairs, which is flat in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map, which is an array of pairs in RESP2.
    Keyed(Vec<(Reply, Reply)>),
    Set(Vec<Reply>),
    Double(f64),
    Boolean(bool),
    BigNumber(Bytes),
    Verbatim {
        format: [u8; 3],
        text: Bytes,
    },
    Blocked(Box<Blocked>),
}

/// The result of a blocking command that has found nothing. Its connection waits, and retries it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Blocked {
    /// The longest wait. `None` means no limit.
    pub(crate) timeout: Option<Duration>,
    /// The rows whose changes can end the wait.
    pub(crate) rows: Vec<Bytes>,
    /// The type that one of those rows must have.
    pub(crate) kind: Kind,
    /// True if the command takes what it finds, so that one element serves only one client.
    pub(crate) consumes: bool,
    /// The arguments of the retry, if they differ from the command's. Their keys are rows.
    pub(crate) args: Option<Vec<Bytes>>,
    /// The reply in `MULTI` and scripts, which cannot wait.
    pub(crate) otherwise: Reply,
}

impl Reply {
    pub(crate) const OK: Self = Self::status("OK");

    pub(crate) const fn status(text: &'static str) -> Self {
        Self::Status(Bytes::from_static(text.as_bytes()))
    }

    /// Returns an error. `text` starts with the error code.
    pub(crate) fn error(text: impl Into<String>) -> Self {
        Self::raw_error(text.into())
    }

    /// Like [`Self::error`], for a text that need not be UTF-8.
    pub(crate) fn raw_error(text: impl Into<Bytes>) -> Self {
        Self::Error(text.into(), ErrorKind::Rejected)
    }

    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Bulk(text.into().into())
    }

    pub(crate) fn plain_text(text: String) -> Self {
        Self::Verbatim {
            format: *b"txt",
            text: text.into(),
        }
    }

    pub(crate) fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    pub(crate) fn bulks(values: impl IntoIterator<Item = Bytes>) -> Self {
        Self::Array(values.into_iter().map(Self::Bulk).collect())
    }

    /// Returns the result of a blocking pop whose `rows` are all empty.
    pub(crate) fn blocked_pop(kind: Kind, rows: &[Bytes], timeout: Option<Duration>) -> Self {
        Self::Blocked(Box::new(Blocked {
            timeout,
            rows: rows.to_vec(),
            kind,
            consumes: true,
            args: None,
            otherwise: Self::NullArray,
        }))
    }

    /// Returns true for an error whose command was not executed, and may succeed later.
    pub(crate) const fn is_retryable(&self) -> bool {
        matches!(self, Self::Error(_, kind) if kind.is_retryable())
    }

    /// Returns an estimate of the reply's size in bytes, in memory or encoded.
    pub(crate) fn weight(&self) -> usize {
        let content = match self {
            Self::Status(text)
            | Self::Error(text, _)
            | Self::Bulk(text)
            | Self::BigNumber(text)
            | Self::Verbatim { text, .. } => text.len(),
            Self::Array(items) | Self::Set(items) => items.iter().map(Self::weight).sum(),
            Self::Blocked(blocked) => blocked.otherwise.weight(),
            Self::Map(pairs) | Self::Pairs(pairs) | Self::Keyed(pairs) => {
                pairs.iter().map(|(k, v)| k.weight() + v.weight()).sum()
            }
            Self::Integer(_)
            | Self::Null
            | Self::NullArray
            | Self::Double(_)
            | Self::Boolean(_) => 0,
        };
        size_of::<Self>() + content
    }

    pub(crate) fn encode(&self, protocol: Protocol, out: &mut BytesMut) {
        let resp3 = protocol == Protocol::Resp3;
        match self {
            Self::Status(text) => line(b'+', text, out),
            Self::Error(text, _) => line(b'-', text, out),
            Self::Integer(number) => header(b':', number, out),
            Self::Bulk(value) => bulk(value, out),
            Self::Null | Self::NullArray if resp3 => out.put_slice(b"_\r\n"),
            Self::Null => out.put_slice(b"$-1\r\n"),
            Self::NullArray => out.put_slice(b"*-1\r\n"),
            Self::Array(items) | Self::Set(items) => {
                let is_set = resp3 && matches!(self, Self::Set(_));
                header(if is_set { b'~' } else { b'*' }, items.len(), out);
                items.iter().for_each(|item| item.encode(protocol, out));
            }
            Self::Blocked(blocked) => blocked.otherwise.encode(protocol, out),
            Self::Map(pairs) | Self::Pairs(pairs) | Self::Keyed(pairs) => {
                let is_nested = matches!(
                    (self, resp3),
                    (Self::Pairs(_), true) | (Self::Keyed(_), false)
                );
                match (is_nested, resp3) {
                    (true, _) => header(b'*', pairs.len(), out),
                    (false, true) => header(b'%', pairs.len(), out),
                    (false, false) => header(b'*', 2 * pairs.len(), out),
                }
                for (key, value) in pairs {
                    if is_nested {
                        out.put_slice(b"*2\r\n");
                    }
                    key.encode(protocol, out);
                    value.encode(protocol, out);
                }
            }
            Self::Double(number) => {
                let text = format_double(*number);
                if resp3 {
                    line(b',', text.as_bytes(), out)
                } else {
                    bulk(text.as_bytes(), out)
                }
            }
            Self::Boolean(value) if resp3 => line(b'#', if *value { b"t" } else { b"f" }, out),
            Self::Boolean(value) => header(b':', u8::from(*value), out),
            Self::BigNumber(digits) if resp3 => line(b'(', digits, out),
            Self::Verbatim { format, text } if resp3 => {
                header(b'=', text.len() + 4, out);
                for part in [format, &b":"[..], text, b"\r\n"] {
                    out.put_slice(part);
                }
            }
            Self::BigNumber(text) | Self::Verbatim { text, .. } => bulk(text, out),
        }
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Self::Null, Self::Bulk)
    }
}

/// Writes a push message, which is an array in RESP2.
pub(crate) fn encode_push(items: &[Reply], protocol: Protocol, out: &mut BytesMut) {
    let resp3 = protocol == Protocol::Resp3;
    header(if resp3 { b'>' } else { b'*' }, items.len(), out);
    items.iter().for_each(|item| item.encode(protocol, out));
}

fn header(kind: u8, number: impl Display, out: &mut BytesMut) {
    out.put_u8(kind);
    // Writing to a buffer cannot fail.
    let _ = write!(out, "{number}\r\n");
}

/// Writes a line. A line break in `text` becomes a space, so that it cannot forge a second reply.
fn line(kind: u8, text: &[u8], out: &mut BytesMut) {
    out.put_u8(kind);
    let start = out.len();
    out.put_slice(text);
    for byte in &mut out[start..] {
        if matches!(byte, b'\r' | b'\n') {
            *byte = b' ';
        }
    }
    out.put_slice(b"\r\n");
}

fn bulk(value: &[u8], out: &mut BytesMut) {
    encode_bulk_header(value.len(), out);
    // Growing the buffer for the last two bytes would copy the value again.
    out.reserve(value.len() + 2);
    out.put_slice(value);
    out.put_slice(b"\r\n");
}

/// Writes the start of a bulk string of `length` bytes.
pub(crate) fn encode_bulk_header(mut length: usize, out: &mut BytesMut) {
    // The formatter of `header` would cost more than copying a small value.
    let mut head = *b"$00000000000000000000\r\n";
    let mut start = head.len() - 2;
    loop {
        start -= 1;
        (head[start], length) = (b'0' + (length % 10) as u8, length / 10);
        if length == 0 {
            break;
        }
    }
    head[start - 1] = b'$';
    out.put_slice(&head[start - 1..]);
}
