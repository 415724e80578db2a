//! The meaning of Jepsen's events, shared by the EDN parser and the log parser.
//!
//! - `:info` is an unknown outcome, and its process may invoke again.
//! - A `:fail` of a `:cas` that repeats its arguments is an observed mismatch. The etcd histories
//!   were recorded that way, and their verdicts depend on it. Any other `:fail`, such as a read's
//!   `:timed-out`, means only that the operation had no effect.
//! - Events of non-numeric processes, such as `:nemesis`, are not client operations.

use bytes::Bytes;

use super::edn::Edn;
use super::parse::LineError;
use crate::check::history::{History, HistoryError};
use crate::check::operation::{Expect, Op, Outcome, Process, Response};

/// The functions that clients call, as opposed to the nemesis.
pub(in crate::check) const FUNCTIONS: [&str; 10] = [
    "read", "get", "write", "put", "append", "delete", "add", "incr", "inc", "cas",
];

/// One event of a Jepsen history.
#[derive(Debug)]
pub(in crate::check) struct JepsenEvent<'a> {
    /// The client that the event belongs to.
    pub(in crate::check) process: Process,
    /// The event's `:type`: `invoke`, `ok`, `fail` or `info`.
    pub(in crate::check) kind: &'a str,
    /// The event's `:f`: the name of the operation, such as `read` or `cas`.
    pub(in crate::check) function: &'a str,
    /// The key of the operation; empty in a history of a single register.
    pub(in crate::check) key: Bytes,
    /// The event's `:value`: the argument of an invocation, or the result of a completion.
    pub(in crate::check) value: &'a Edn,
    /// True if the event has an `:error`.
    pub(in crate::check) has_error: bool,
    /// The time of the event, in nanoseconds since the start of the run.
    pub(in crate::check) time_ns: Option<u64>,
}

impl JepsenEvent<'_> {
    /// Adds the event to a history.
    pub(in crate::check) fn add_to(&self, history: &mut History) -> Result<(), LineError> {
        if self.kind == "invoke" {
            return Ok(history.invoke(self.process, self.key.clone(), self.op()?, self.time_ns)?);
        }
        let Some(open) = history.in_flight(self.process) else {
            return Err(HistoryError::NotOpen(self.process.get()).into());
        };
        let outcome = match self.kind {
            "ok" => Outcome::Ok(self.response(&open.op)?),
            "fail" if self.is_mismatch(&open.op) => {
                Outcome::Ok(Response::Mismatch { version: None })
            }
            "fail" => Outcome::Failed,
            "info" => Outcome::Unknown,
            other => {
                return Err(LineError::Unsupported {
                    what: ":type",
                    found: other.to_owned(),
                });
            }
        };
        Ok(history.complete(self.process, outcome, self.time_ns)?)
    }

    fn op(&self) -> Result<Op, LineError> {
        Ok(match self.function {
            "read" | "get" => Op::Get,
            "write" | "put" => Op::Put {
                value: self.bytes()?,
            },
            "append" => Op::Append {
                value: self.bytes()?,
            },
            "delete" => Op::Delete,
            "add" | "incr" | "inc" => match self.value {
                Edn::Int(by) => Op::Incr { by: *by },
                Edn::Nil => Op::Incr { by: 1 },
                _ => {
                    return Err(LineError::Field {
                        name: ":value",
                        wanted: "a number",
                    });
                }
            },
            "cas" => match self.value {
                Edn::Vector(pair) => match (pair.first().map(scalar), pair.get(1).map(scalar)) {
                    (Some(Some(old)), Some(Some(new))) if pair.len() == 2 => Op::Cas {
                        expect: old.map_or(Expect::Absent, Expect::Value),
                        value: new.ok_or(PAIR)?,
                    },
                    _ => return Err(PAIR),
                },
                _ => return Err(PAIR),
            },
            other => {
                return Err(LineError::Unsupported {
                    what: ":f",
                    found: other.to_owned(),
                });
            }
        })
    }

    fn response(&self, op: &Op) -> Result<Response, LineError> {
        Ok(match op {
            Op::Get => Response::Read {
                value: scalar(self.value).ok_or(SCALAR)?,
                version: None,
            },
            Op::Put { .. } | Op::Append { .. } | Op::Cas { .. } | Op::Expire { .. } => {
                Response::Written { version: None }
            }
            Op::Delete => Response::Deleted {
                existed: None,
                version: None,
            },
            Op::Incr { .. } => Response::Counted {
                value: None,
                version: None,
            },
        })
    }

    fn is_mismatch(&self, op: &Op) -> bool {
        matches!(op, Op::Cas { .. }) && !self.has_error && self.op().is_ok_and(|same| same == *op)
    }

    fn bytes(&self) -> Result<Bytes, LineError> {
        scalar(self.value).flatten().ok_or(SCALAR)
    }
}

const SCALAR: LineError = LineError::Field {
    name: ":value",
    wanted: "a string or a number",
};
const PAIR: LineError = LineError::Field {
    name: ":value",
    wanted: "a pair [old new]",
};

/// Converts `nil` to absent, and a string or number to its bytes. Returns `None` for any other
/// value.
pub(in crate::check) fn scalar(value: &Edn) -> Option<Option<Bytes>> {
    match value {
        Edn::Nil => Some(None),
        Edn::Int(number) => Some(Some(Bytes::from(number.to_string()))),
        Edn::Text(text) => Some(Some(Bytes::copy_from_slice(text.as_bytes()))),
        _ => None,
    }
}
