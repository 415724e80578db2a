//! The records of etcd clients. Each is one line of a history file, which other checkers skip.
//!
//! Times are nanoseconds on the clients' monotonic clock.

use serde::{Deserialize, Serialize};

/// The start of a record's line.
const LINE_START: &str = r#"{"type":"etcd","record":"#;
/// The watch from which the model is built. It covers all keys, and starts at a listing.
pub(crate) const REFERENCE: u64 = 0;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Record {
    Txn {
        txn: Txn,
        call: Call<Response>,
    },
    /// A call about a lease. Its result is a TTL in seconds.
    Lease {
        id: i64,
        action: LeaseAction,
        call: Call<i64>,
    },
    /// All keys at the revision after which the reference starts, or starts again.
    Listing {
        revision: i64,
        kvs: Vec<Kv>,
    },
    Watch {
        watch: u64,
        node: usize,
        time_ns: u64,
        message: Message,
    },
    /// A response that no correct listener sends.
    Unexpected(String),
}

/// The times and the outcome of a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Call<T> {
    pub(crate) node: usize,
    pub(crate) sent_ns: u64,
    pub(crate) ended_ns: u64,
    /// The highest compaction that was acknowledged before the call.
    pub(crate) compacted_min: i64,
    /// The highest compaction that may have happened by its end.
    pub(crate) compacted_max: i64,
    pub(crate) outcome: Outcome<T>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome<T> {
    Ok(T),
    /// The request names a compacted revision, and has no effect.
    Compacted,
    /// The request names a lease that has ended, and has no effect.
    LeaseEnded,
    /// Another error after which the request has no effect.
    Failed(String),
    /// The request may take effect, at any later time.
    Unknown(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LeaseAction {
    Grant,
    Renew,
    Revoke,
    TimeToLive,
}

/// A key with its value and metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Kv {
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) created: i64,
    pub(crate) modified: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

/// The keys from `start` up to `end`, or `start` alone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) start: String,
    pub(crate) end: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Txn {
    pub(crate) compares: Vec<Compare>,
    pub(crate) success: Vec<Op>,
    pub(crate) failure: Vec<Op>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Compare {
    pub(crate) span: Span,
    pub(crate) relation: Relation,
    pub(crate) operand: Operand,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Relation {
    Equal,
    NotEqual,
    Less,
    Greater,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Operand {
    Value(String),
    Created(i64),
    Modified(i64),
    Version(i64),
    Lease(i64),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Op {
    /// A read. A `revision` of 0 is the current one, and a `limit` of 0 is none.
    Range {
        span: Span,
        revision: i64,
        limit: usize,
    },
    /// A put of a value that no other request writes.
    Put {
        key: String,
        value: String,
        lease: i64,
    },
    Delete(Span),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Response {
    pub(crate) revision: i64,
    pub(crate) succeeded: bool,
    pub(crate) replies: Vec<Reply>,
}

/// The result of one operation. A write returns what it has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    Range { kvs: Vec<Kv>, count: i64 },
    Put(Option<Kv>),
    Delete(Vec<Kv>),
}

/// A step of one watch, over all the streams on which it is resumed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    Start { span: Span, after: i64 },
    Events(Vec<Event>),
    Progress(i64),
    Compacted { revision: i64, compacted_max: i64 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) key: String,
    pub(crate) revision: i64,
    /// `None` for a deletion.
    pub(crate) put: Option<Kv>,
    pub(crate) previous: Option<Kv>,
}

impl Record {
    pub(crate) fn to_line(&self) -> String {
        format!("{LINE_START}{}}}", json(self))
    }

    /// Returns the records among the lines of a history file.
    pub(crate) fn parse_all(text: &str) -> serde_json::Result<Vec<Self>> {
        let records = text
            .lines()
            .filter_map(|line| line.strip_prefix(LINE_START));
        records
            .map(|record| serde_json::from_str(record.strip_suffix('}').unwrap_or(record)))
            .collect()
    }
}

impl Span {
    pub(crate) const fn key(start: String) -> Self {
        Self { start, end: None }
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        match &self.end {
            Some(end) => (self.start.as_str()..end.as_str()).contains(&key),
            None => self.start == key,
        }
    }
}

impl Txn {
    /// Returns the operations of both branches.
    pub(crate) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    /// Returns the lease of its puts. A transaction names at most one.
    pub(crate) fn lease(&self) -> Option<i64> {
        self.ops().find_map(|op| match op {
            Op::Put { lease, .. } if *lease != 0 => Some(*lease),
            _ => None,
        })
    }
}

impl Response {
    /// Returns true if the transaction has created its revision.
    pub(super) fn has_written(&self) -> bool {
        self.replies.iter().any(|reply| match reply {
            Reply::Range { .. } => false,
            Reply::Put(_) => true,
            Reply::Delete(deleted) => !deleted.is_empty(),
        })
    }
}

/// Returns a record, or a part of one, as it appears in the file.
pub(super) fn json(part: &impl Serialize) -> String {
    serde_json::to_string(part).expect("records have no maps")
}
