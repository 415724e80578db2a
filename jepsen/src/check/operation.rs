//! The operations of a history: request, response, and position in the order of events.
//!
//! Every format is parsed into these types, and the checkers use no others. They must not encode
//! what is correct; that is the job of the models.

use std::fmt;

use bytes::Bytes;
use catena_proto::ids::Seq;

/// A logical client, which has at most one operation in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Process(u64);

impl Process {
    /// Wraps the client's number in the history.
    #[must_use]
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the client's number in the history.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "p{}", self.0)
    }
}

/// The unique position of an event in a history.
///
/// Checkers order operations by this index alone, never by their timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventIndex(u32);

impl EventIndex {
    /// Wraps an index, counted from 0.
    #[must_use]
    pub const fn new(index: u32) -> Self {
        Self(index)
    }

    /// Returns the index, counted from 0.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }
}

/// The condition of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Expect {
    /// The key does not exist.
    Absent,
    /// The key exists with this value.
    Value(Bytes),
    /// The key exists with this version.
    Version(Seq),
}

/// A request for one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// Reads the value.
    Get,
    /// Sets the value.
    Put {
        /// The value to write.
        value: Bytes,
    },
    /// Deletes the key.
    Delete,
    /// Sets the value if the condition holds.
    Cas {
        /// The condition that the key must meet for the write to happen.
        expect: Expect,
        /// The value to write.
        value: Bytes,
    },
    /// Adds to the value as a decimal 64-bit integer; absent counts as 0.
    Incr {
        /// The amount to add, which may be negative.
        by: i64,
    },
    /// Appends to the value; absent counts as empty.
    Append {
        /// The bytes to append.
        value: Bytes,
    },
    /// The store deletes the key because its TTL has passed, if the key still has this value. This
    /// is derived from a write with a TTL; no client requests it and no file contains it.
    Expire {
        /// The value that was written with a TTL.
        value: Bytes,
    },
}

impl Op {
    /// Returns the operation's name in Catena's history format.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put { .. } => "put",
            Self::Delete => "delete",
            Self::Cas { .. } => "cas",
            Self::Incr { .. } => "incr",
            Self::Append { .. } => "append",
            Self::Expire { .. } => "expire",
        }
    }

    /// Returns true if the operation never changes the key.
    #[must_use]
    pub const fn is_read(&self) -> bool {
        matches!(self, Self::Get)
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Get | Self::Delete => f.write_str(self.name()),
            Self::Put { value } | Self::Append { value } | Self::Expire { value } => {
                write!(f, "{} {}", self.name(), DisplayBytes(value))
            }
            Self::Cas { expect, value } => {
                match expect {
                    Expect::Absent => f.write_str("cas absent")?,
                    Expect::Value(old) => write!(f, "cas {}", DisplayBytes(old))?,
                    Expect::Version(version) => write!(f, "cas version {version}")?,
                }
                write!(f, " -> {}", DisplayBytes(value))
            }
            Self::Incr { by } => write!(f, "incr {by}"),
        }
    }
}

/// The response to a successful operation. Unless stated otherwise, `None` in a field means that
/// the history does not record it, and it is not checked.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// The response to a `get`.
    Read {
        /// The value; `None` means that the key was absent.
        value: Option<Bytes>,
        /// The version of the value.
        version: Option<Seq>,
    },
    /// The response to a `put`, an `append`, or a `cas` whose condition held.
    Written {
        /// The version that the write created.
        version: Option<Seq>,
    },
    /// The response to a `cas` whose condition failed.
    Mismatch {
        /// The version that the key had.
        version: Option<Seq>,
    },
    /// The response to a `delete`.
    Deleted {
        /// True if the key existed.
        existed: Option<bool>,
        /// The version of the deletion, if the key existed.
        version: Option<Seq>,
    },
    /// The response to an `incr`.
    Counted {
        /// The value after the increment.
        value: Option<i64>,
        /// The version that the write created.
        version: Option<Seq>,
    },
}

impl Response {
    /// Returns true if this kind of response can belong to `op`.
    #[must_use]
    pub const fn is_valid_for(&self, op: &Op) -> bool {
        match op {
            Op::Get => matches!(self, Self::Read { .. }),
            Op::Put { .. } | Op::Append { .. } => matches!(self, Self::Written { .. }),
            Op::Delete => matches!(self, Self::Deleted { .. }),
            Op::Cas { .. } => matches!(self, Self::Written { .. } | Self::Mismatch { .. }),
            Op::Incr { .. } => matches!(self, Self::Counted { .. }),
            // No client requests an expiry, so it has no response.
            Op::Expire { .. } => false,
        }
    }

    const fn version(&self) -> Option<Seq> {
        match self {
            Self::Read { version, .. }
            | Self::Written { version }
            | Self::Mismatch { version }
            | Self::Deleted { version, .. }
            | Self::Counted { version, .. } => *version,
        }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read {
                value: Some(value), ..
            } => write!(f, "{}", DisplayBytes(value))?,
            Self::Read { value: None, .. } => f.write_str("absent")?,
            Self::Written { .. } => f.write_str("ok")?,
            Self::Mismatch { .. } => f.write_str("did not match")?,
            Self::Deleted {
                existed: Some(false),
                ..
            } => f.write_str("was absent")?,
            Self::Deleted { .. } => f.write_str("deleted")?,
            Self::Counted {
                value: Some(value), ..
            } => write!(f, "{value}")?,
            Self::Counted { value: None, .. } => f.write_str("ok")?,
        }
        match self.version() {
            Some(version) => write!(f, " (version {version})"),
            None => Ok(()),
        }
    }
}

/// The outcome of an operation as its client saw it. Parsers and recorders must preserve it, and
/// never turn an unknown outcome into a failure, for example.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The operation was executed exactly once, between its call and its return.
    Ok(Response),
    /// The operation was not executed and never will be.
    Failed,
    /// The operation may be executed at any time after its call, or never.
    Unknown,
}

/// One operation of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client that issued the operation.
    pub process: Process,
    /// The key that the operation reads or writes.
    pub key: Bytes,
    /// The request that the client sent.
    pub op: Op,
    /// The position of the invocation in the history's order of events.
    pub call: EventIndex,
    /// The position of the completion in the history's order of events. `None` while the operation
    /// is in flight; the outcome is then `Unknown`.
    pub end: Option<EventIndex>,
    /// The outcome that the client saw, including the response if the operation succeeded.
    pub outcome: Outcome,
    /// The time of the invocation, in nanoseconds since the start of the run.
    pub call_time_ns: Option<u64>,
    /// The time of the completion, in nanoseconds since the start of the run.
    pub end_time_ns: Option<u64>,
}

/// Displays bytes as quoted text, or as hexadecimal if they are not UTF-8.
///
/// A long value is elided in the middle, because values usually differ at an end.
#[derive(Clone, Copy, Debug)]
pub struct DisplayBytes<'a>(pub &'a [u8]);

/// The longest text that is not elided, in characters: about half a terminal line.
const SHOWN_CHARS_MAX: usize = 48;

impl fmt::Display for DisplayBytes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match std::str::from_utf8(self.0) {
            Ok(text) => format!("{text:?}"),
            Err(_) => self.0.iter().fold(String::from("0x"), |text, byte| {
                text + &format!("{byte:02x}")
            }),
        };
        let chars = text.chars().count();
        if chars <= SHOWN_CHARS_MAX {
            return f.write_str(&text);
        }
        let half = SHOWN_CHARS_MAX / 2;
        let head: String = text.chars().take(half).collect();
        let tail: String = text.chars().skip(chars - half).collect();
        write!(f, "{head}…{tail} ({} bytes)", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_are_elided_and_show_their_length() {
        assert_eq!(DisplayBytes(b"ab").to_string(), "\"ab\"");
        assert_eq!(DisplayBytes(&[0xff, 0x01]).to_string(), "0xff01");
        let long = vec![b'x'; 500];
        let shown = DisplayBytes(&long).to_string();
        assert!(
            shown.contains('…') && shown.ends_with("(500 bytes)"),
            "{shown}"
        );
    }

    #[test]
    fn a_response_is_valid_only_for_its_kind_of_request() {
        let read = Response::Read {
            value: None,
            version: None,
        };
        assert!(read.is_valid_for(&Op::Get));
        assert!(!read.is_valid_for(&Op::Delete));
        let cas = Op::Cas {
            expect: Expect::Absent,
            value: Bytes::new(),
        };
        assert!(Response::Mismatch { version: None }.is_valid_for(&cas));
        assert!(Response::Written { version: None }.is_valid_for(&cas));
    }
}
