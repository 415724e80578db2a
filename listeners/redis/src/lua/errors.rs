//! Errors, in the forms in which Redis shows them to scripts and to clients.

use std::fmt;

use bytes::Bytes;
use mlua::{Error, Lua, LuaString, Result, Value};

use super::run::Run;
use super::{Aborted, library, number, source};
use crate::reply::Reply;

/// The work of raising and catching an error. mlua builds a traceback for those from Rust.
const ERROR_WORK: u64 = 100;
const TRACEBACK_WORK: u64 = 2_000;

/// The stack frames searched for the script's line. The library's functions nest less deeply.
const FRAMES_MAX: usize = 12;

/// An error reply that the `redis` library raises. A script sees it as the table `{err = text}`.
#[derive(Debug)]
pub(super) struct Raised(pub(super) Bytes);

impl Raised {
    pub(super) fn error(text: impl Into<Bytes>) -> Error {
        Error::external(Self(text.into()))
    }
}

impl fmt::Display for Raised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

impl std::error::Error for Raised {}

/// Returns the error's message, without what mlua adds to it.
pub(super) fn message(error: &Error) -> String {
    match cause(error) {
        Error::RuntimeError(message) | Error::SyntaxError { message, .. } => {
            let end = message.find("\nstack traceback:");
            message[..end.unwrap_or(message.len())].to_owned()
        }
        other => other.to_string(),
    }
}

fn cause(mut error: &Error) -> &Error {
    while let Error::CallbackError { cause, .. } = error {
        error = cause;
    }
    error
}

/// Returns the value as which a script sees an error. This is the message handler of every
/// protected call, so it runs while the stack of the failed code still exists.
///
/// It must not fail, or Lua would call it again for its own error. The message `overflow` is for a
/// stack so full that no string can be created.
pub(super) fn describe(lua: &Lua, run: &Run, error: Value, overflow: &LuaString) -> Value {
    try_describe(lua, run, error).unwrap_or_else(|failure| {
        if matches!(failure, Error::MemoryError(_)) {
            run.abort(Aborted::Memory);
        }
        Value::String(overflow.clone())
    })
}

fn try_describe(lua: &Lua, run: &Run, error: Value) -> Result<Value> {
    run.charge(ERROR_WORK)?;
    let line = script_line(lua);
    run.settings.borrow_mut().error_line = line;
    let located = |message: &[u8]| {
        run.charge_bytes(message.len())?;
        let position = line.map(|line| format!("{}:{line}: ", source::NAME));
        let text = [position.unwrap_or_default().as_bytes(), message].concat();
        lua.create_string(text).map(Value::String)
    };
    match &error {
        Value::Error(error) => {
            run.charge(TRACEBACK_WORK)?;
            match (cause(error), cause(error).downcast_ref::<Raised>()) {
                (Error::MemoryError(_) | Error::StackError, _) => Err(run.abort(Aborted::Memory)),
                (_, Some(Raised(text))) => super::convert::tagged_text(lua, "err", text),
                (other, None) => located(message(other).as_bytes()),
            }
        }
        Value::String(text) => match strip_library_position(&text.as_bytes()) {
            Some(message) => located(message),
            None => Ok(error.clone()),
        },
        _ => Ok(error),
    }
}

/// Returns the reply for an error that the script did not catch.
pub(super) fn to_reply(run: &Run, error: &Value, sha: &str) -> Result<Reply> {
    let mut text = match error {
        Value::Table(table) => match table.raw_get("err")? {
            Value::String(text) => text.as_bytes().to_vec(),
            _ => b"ERR unknown error".to_vec(),
        },
        Value::String(text) => [b"ERR ", &*text.as_bytes()].concat(),
        Value::Nil | Value::Boolean(_) => format!("ERR {}", error.to_string()?).into(),
        other => match number::of(other) {
            Some(value) => format!("ERR {}", number::format(value, number::DIGITS)).into(),
            None => format!("ERR {}", library::type_name(other)).into(),
        },
    };
    if let Some(line) = run.settings.borrow().error_line {
        text.extend(format!(" script: {sha}, on @{}:{line}.", source::NAME).bytes());
    }
    Ok(Reply::raw_error(text))
}

fn script_line(lua: &Lua) -> Option<usize> {
    (1..=FRAMES_MAX).find_map(|level| {
        lua.inspect_stack(level, |frame| {
            let in_script = frame.source().short_src.as_deref() == Some(source::NAME);
            in_script.then(|| frame.current_line()).flatten()
        })?
    })
}

/// Returns the rest of a message that starts with a position in the library's Lua code.
fn strip_library_position(message: &[u8]) -> Option<&[u8]> {
    let rest = message.strip_prefix(library::NAME.as_bytes())?;
    let rest = rest.strip_prefix(b":")?;
    let digits = rest.iter().take(5).take_while(|byte| byte.is_ascii_digit());
    rest[digits.count()..].strip_prefix(b": ")
}
