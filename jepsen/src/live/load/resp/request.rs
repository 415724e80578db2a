//! Requests as Redis commands, and the meaning of their replies in a history.

use bytes::Bytes;

use super::DATABASE;
use super::connection::{Command, Reply};
use crate::check::operation::{Op, Outcome, Response};

/// One operation of a history, and the commands that perform it.
#[derive(Debug)]
pub(super) struct Request {
    /// The form of the request, for readers of the history.
    pub(super) name: &'static str,
    pub(super) key: Bytes,
    pub(super) op: Op,
    pub(super) commands: Vec<Command>,
    /// Interprets the last command's reply. Returns `None` if the reply is impossible.
    pub(super) decode: fn(&Reply) -> Option<Outcome>,
}

impl Request {
    pub(super) fn get(key: Bytes) -> Self {
        Self {
            name: "GET",
            commands: vec![command("GET", [name_of(&key)])],
            key,
            op: Op::Get,
            decode: |reply| match reply {
                Reply::Bulk(value) => Some(read(Some(value.clone()))),
                Reply::Null => Some(read(None)),
                _ => None,
            },
        }
    }

    pub(super) fn set(key: Bytes, value: Bytes) -> Self {
        Self {
            name: "SET",
            commands: vec![command("SET", [name_of(&key), value.clone()])],
            key,
            op: Op::Put { value },
            decode: written,
        }
    }

    /// Returns the outcome that `replies`, one for each command, stand for. Returns `None` if no
    /// correct listener sends them.
    pub(super) fn outcome(&self, replies: &[Reply]) -> Option<Outcome> {
        let (last, earlier) = replies.split_last()?;
        for reply in earlier {
            match reply {
                Reply::Status(status) if status == "OK" || status == "QUEUED" => {}
                // A `WATCH` failed, so the read behind it is of no use.
                Reply::Error(error) if self.op.is_read() => return failure(error),
                _ => return None,
            }
        }
        match last {
            Reply::Error(error) => failure(error),
            reply => (self.decode)(reply),
        }
    }
}

/// Returns the outcome that an error reply promises.
fn failure(error: &str) -> Option<Outcome> {
    match error.split(' ').next()? {
        "UNAVAILABLE" => Some(Outcome::Failed),
        "UNKNOWN" => Some(Outcome::Unknown),
        _ => None,
    }
}

pub(super) fn command(name: &'static str, arguments: impl IntoIterator<Item = Bytes>) -> Command {
    std::iter::once(name.into()).chain(arguments).collect()
}

/// Returns `commands` between `MULTI` and `EXEC`.
pub(super) fn multi(commands: impl IntoIterator<Item = Command>) -> Vec<Command> {
    let begun = std::iter::once(command("MULTI", [])).chain(commands);
    begun.chain([command("EXEC", [])]).collect()
}

pub(super) fn eval(script: &'static str, keys: &[Bytes], arguments: &[Bytes]) -> Command {
    let head = [script.into(), keys.len().to_string().into()];
    command("EVAL", [&head, keys, arguments].concat())
}

/// Returns the name that a Redis client uses for a row.
pub(super) fn name_of(row: &Bytes) -> Bytes {
    row.slice(DATABASE.len()..)
}

pub(super) const fn read(value: Option<Bytes>) -> Outcome {
    let version = None;
    Outcome::Ok(Response::Read { value, version })
}

pub(super) const fn counted(sum: i64) -> Outcome {
    let (value, version) = (Some(sum), None);
    Outcome::Ok(Response::Counted { value, version })
}

const WRITTEN: Outcome = Outcome::Ok(Response::Written { version: None });

/// Decodes the reply to an unconditional write.
pub(super) fn written(reply: &Reply) -> Option<Outcome> {
    matches!(reply, Reply::Status(status) if status == "OK").then_some(WRITTEN)
}

/// Decodes the reply to an `EXEC` of writes under `WATCH`.
///
/// An abort is a failure and not a mismatch: the write that caused it may have come between the
/// `WATCH` and the read, so that the key still has the expected value.
pub(super) fn executed(reply: &Reply) -> Option<Outcome> {
    match reply {
        Reply::Null => Some(Outcome::Failed),
        Reply::Array(replies) if replies.iter().all(|reply| written(reply).is_some()) => {
            Some(WRITTEN)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unavailable_is_a_definite_failure_and_other_errors_are_not_expected() {
        let set = Request::set(format!("{DATABASE}k").into(), "v".into());
        let error = |text: &str| set.outcome(&[Reply::Error(text.into())]);
        assert_eq!(error("UNAVAILABLE no head"), Some(Outcome::Failed));
        assert_eq!(error("UNKNOWN timed out"), Some(Outcome::Unknown));
        assert_eq!(error("ERR syntax error"), None);
        assert_eq!(set.outcome(&[Reply::Integer(1)]), None);
        assert_eq!(set.outcome(&[Reply::Status("OK".into())]), Some(WRITTEN));
    }
}
