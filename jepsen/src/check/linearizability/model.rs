//! The single-key models: the operations that each supports, and its initial value.
//!
//! | model | operations | initial value |
//! |---|---|---|
//! | `register` | get (read), put (write), cas by value or absent | absent (`nil`) |
//! | `kv-append` | get, put, append | the empty string |
//! | `counter` | get, incr | `0` |
//! | `catena` | get, put, delete, cas (value, version, absent), incr, append; with versions | absent |
//!
//! Keys are checked independently: a history is linearizable if and only if each key's subhistory
//! is (Herlihy and Wing, 1990, theorem 1). Properties that span keys have their own checkers.

use std::fmt;

use bytes::Bytes;

use super::content::{ContentId, Contents};
use super::key_state::{Action, CasResult, Condition, KeyState, Version};
use crate::check::operation::{Expect, Op, Operation, Outcome, Response};

/// The sequential specification that each key's operations are checked against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Model {
    /// A register with compare-and-swap.
    Register,
    /// A string with put and append; an absent key reads as empty.
    KvAppend,
    /// A counter; an absent key reads as 0.
    Counter,
    /// All of Catena's single-key operations.
    Catena,
}

/// The error for an operation that the model does not support.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the model `{model}` has no operation `{op}`: check with `--model catena`, which has all of them"
)]
pub struct ModelError {
    model: Model,
    op: String,
}

impl Model {
    /// All models, in the order of the documentation.
    pub const ALL: [Self; 4] = [Self::Register, Self::KvAppend, Self::Counter, Self::Catena];

    /// Returns the name used on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::KvAppend => "kv-append",
            Self::Counter => "counter",
            Self::Catena => "catena",
        }
    }

    const fn supports(self, op: &Op) -> bool {
        match self {
            Self::Register => match op {
                Op::Get | Op::Put { .. } => true,
                Op::Cas { expect, .. } => !matches!(expect, Expect::Version(_)),
                Op::Delete | Op::Incr { .. } | Op::Append { .. } | Op::Expire { .. } => false,
            },
            Self::KvAppend => matches!(op, Op::Get | Op::Put { .. } | Op::Append { .. }),
            Self::Counter => matches!(op, Op::Get | Op::Incr { .. }),
            Self::Catena => true,
        }
    }

    /// Returns the content that an absent key reads as.
    fn initial_content(self, contents: &mut Contents) -> ContentId {
        match self {
            Self::Register | Self::Catena => ContentId::ABSENT,
            Self::KvAppend => contents.intern(&Bytes::new()),
            Self::Counter => contents.integer(0),
        }
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An operation on one key, in the form that the search uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::check) struct KeyOp {
    /// The operation and its response.
    pub(in crate::check) action: Action,
    /// The event index of the invocation.
    pub(in crate::check) call: u32,
    /// The event index of the return; `None` if the operation may take effect at any time after its
    /// call, or never.
    pub(in crate::check) ret: Option<u32>,
    /// The operation's index among the key's recorded operations.
    pub(in crate::check) source: usize,
}

/// A key's history, prepared for the search.
#[derive(Debug)]
pub(in crate::check) struct KeyHistory {
    /// The contents that the operations mention.
    pub(in crate::check) contents: Contents,
    /// The operations that constrain the search, in call order.
    pub(in crate::check) ops: Vec<KeyOp>,
    /// The key's initial state.
    pub(in crate::check) initial: KeyState,
}

impl KeyHistory {
    /// Converts one key's operations. Drops failed operations and reads without a response, which
    /// constrain nothing.
    pub(in crate::check) fn new(
        model: Model,
        operations: &[&Operation],
    ) -> Result<Self, ModelError> {
        let mut contents = Contents::new();
        let initial_content = model.initial_content(&mut contents);
        let mut ops = Vec::with_capacity(operations.len());
        for (source, operation) in operations.iter().enumerate() {
            if !model.supports(&operation.op) {
                return Err(ModelError {
                    model,
                    op: operation.op.to_string(),
                });
            }
            let call = operation.call.get();
            let (response, ret) = match (&operation.outcome, operation.end) {
                (Outcome::Failed, _) => continue,
                (Outcome::Ok(response), Some(end)) => (Some(response), Some(end.get())),
                (Outcome::Ok(_), None) | (Outcome::Unknown, _) => (None, None),
            };
            if let Some(action) = action(&operation.op, response, initial_content, &mut contents) {
                ops.push(KeyOp {
                    action,
                    call,
                    ret,
                    source,
                });
            }
        }
        let tracked = ops.iter().any(|op| op.action.tracks_versions());
        let version = if tracked {
            Version::Known(0)
        } else {
            Version::Untracked
        };
        Ok(Self {
            contents,
            ops,
            initial: KeyState {
                content: initial_content,
                version,
            },
        })
    }
}

fn action(
    op: &Op,
    response: Option<&Response>,
    initial_content: ContentId,
    contents: &mut Contents,
) -> Option<Action> {
    let version = match response {
        Some(
            Response::Written { version }
            | Response::Mismatch { version }
            | Response::Read { version, .. }
            | Response::Deleted { version, .. }
            | Response::Counted { version, .. },
        ) => version.map(catena_proto::ids::Seq::get),
        None => None,
    };
    Some(match op {
        Op::Get => match response {
            Some(Response::Read { value, .. }) => {
                let content = value
                    .as_ref()
                    .map_or(initial_content, |value| contents.intern(value));
                Action::Read { content, version }
            }
            _ => return None,
        },
        Op::Put { value } => Action::Put {
            content: contents.intern(value),
            version,
        },
        Op::Delete => match response {
            Some(Response::Deleted { existed, .. }) => Action::Delete {
                existed: *existed,
                version,
            },
            _ => Action::Delete {
                existed: None,
                version: None,
            },
        },
        Op::Cas { expect, value } => Action::Cas {
            condition: match expect {
                Expect::Absent => Condition::Content(ContentId::ABSENT),
                Expect::Value(old) => Condition::Content(contents.intern(old)),
                Expect::Version(version) => Condition::Version(version.get()),
            },
            content: contents.intern(value),
            result: match response {
                Some(Response::Mismatch { .. }) => CasResult::Mismatch(version),
                Some(_) => CasResult::Matched(version),
                None => CasResult::Nothing,
            },
        },
        Op::Incr { by } => {
            let sum = match response {
                Some(Response::Counted {
                    value: Some(sum), ..
                }) => Some(contents.integer(*sum)),
                _ => None,
            };
            Action::Incr {
                by: *by,
                sum,
                version,
            }
        }
        Op::Append { value } => Action::Append {
            chunk: contents.intern(value),
            version,
        },
        Op::Expire { value } => Action::Cas {
            condition: Condition::Content(contents.intern(value)),
            content: ContentId::ABSENT,
            result: CasResult::Nothing,
        },
    })
}
