//! Lock events in Catena's history format; see [`super::json_lines`] for the format itself.
//!
//! ```text
//! {"type":"invoke","process":0,"op":"acquire","key":"l","ttl_ms":1000}
//! {"type":"ok","process":0,"op":"acquire","token":17}
//! {"type":"invoke","process":0,"op":"held","key":"l"}
//! {"type":"ok","process":0,"op":"held","held":true,"token":17}
//! ```

use serde_json::json;

use super::json_bytes::to_json;
use super::json_lines::{Fields, finish};
use super::parse::LineError;
use crate::check::history::History;
use crate::check::operation::Process;
use crate::check::workload::lock::{LockOp, LockResponse};

/// Formats the invocation of an operation on the lock `key`.
pub(crate) fn lock_invoke_line(
    process: Process,
    key: &[u8],
    op: LockOp,
    ttl_ms: u64,
    time_ns: u64,
) -> String {
    let mut event = json!({
        "type": "invoke", "process": process.get(), "op": op.name(), "key": to_json(key),
    });
    if op == LockOp::Acquire {
        event["ttl_ms"] = json!(ttl_ms);
    }
    finish(event, Some(time_ns))
}

/// Formats the completion of an operation on a lock. An error proves nothing about the lock, so it
/// is always an unknown outcome.
pub(crate) fn lock_end_line(
    process: Process,
    op: LockOp,
    result: Result<LockResponse, &str>,
    time_ns: u64,
) -> String {
    let mut event = match result {
        Ok(LockResponse { token, is_held }) => {
            json!({ "type": "ok", "token": token, "held": is_held })
        }
        Err(error) => json!({ "type": "info", "error": error }),
    };
    event["process"] = json!(process.get());
    event["op"] = json!(op.name());
    finish(event, Some(time_ns))
}

/// Adds an event whose `type` is `kind` to the history.
pub(in crate::check) fn parse_event(
    history: &mut History,
    process: Process,
    kind: &str,
    op: LockOp,
    fields: &Fields<'_>,
) -> Result<(), LineError> {
    let time_ns = fields.count("time")?;
    if kind == "invoke" {
        let (key, ttl_ms) = (fields.key()?, fields.count("ttl_ms")?);
        return Ok(history.invoke_lock(process, key, op, ttl_ms, time_ns)?);
    }
    let mut response = None;
    if kind == "ok" {
        let held = fields.flag("held")?;
        response = Some(LockResponse {
            token: fields.count("token")?.ok_or(LineError::Missing("token"))?,
            is_held: match op {
                LockOp::Acquire => true,
                _ => held.ok_or(LineError::Missing("held"))?,
            },
        });
    }
    Ok(history.complete_lock(process, op, response, time_ns)?)
}
