//! Batch events in Catena's history format; see [`super::json_lines`] for the format itself.
//!
//! ```text
//! {"type":"invoke","process":0,"op":"batch","changes":[{"op":"put","key":"a","value":"90","expect_version":17},{"op":"delete","key":"b"}]}
//! {"type":"ok","process":0,"op":"batch","version":20}
//! {"type":"ok","process":0,"op":"batch","matched":false,"condition":0,"version":18}
//! ```
//!
//! A change has the fields of the corresponding single-key invocation. A `put` with a condition is
//! read as a `cas`. `condition` is the index of the change whose condition failed.

use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::json_lines::{Fields, finish, op_fields};
use super::parse::LineError;
use crate::check::history::BatchCompletion;
use crate::check::operation::{Op, Process};

/// Formats the invocation of a batch.
#[must_use]
pub fn batch_invoke_line(
    process: Process,
    changes: &[(Bytes, Op)],
    time_ns: Option<u64>,
) -> String {
    let changes: Vec<Value> = changes.iter().map(|(key, op)| op_fields(key, op)).collect();
    let event = json!({
        "type": "invoke", "process": process.get(), "op": "batch", "changes": changes,
    });
    finish(event, time_ns)
}

/// Formats the completion of a batch. Checkers ignore `error`.
#[must_use]
pub fn batch_end_line(
    process: Process,
    end: BatchCompletion,
    error: Option<&str>,
    time_ns: Option<u64>,
) -> String {
    let kind = match end {
        BatchCompletion::Written(_) | BatchCompletion::Mismatch(..) => "ok",
        BatchCompletion::Failed => "fail",
        BatchCompletion::Unknown => "info",
    };
    let mut event = json!({ "type": kind, "process": process.get(), "op": "batch" });
    if let BatchCompletion::Mismatch(which, _) = end {
        event["matched"] = json!(false);
        event["condition"] = json!(which);
    }
    if let BatchCompletion::Written(Some(version)) | BatchCompletion::Mismatch(_, Some(version)) =
        end
    {
        event["version"] = json!(version);
    }
    if let Some(error) = error {
        event["error"] = json!(error);
    }
    finish(event, time_ns)
}

/// Parses the changes of a batch invocation.
pub(in crate::check) fn changes(event: &Map<String, Value>) -> Result<Vec<(Bytes, Op)>, LineError> {
    let wrong = || LineError::Field {
        name: "changes",
        wanted: "a list of changes, each with `op` and `key`",
    };
    let changes = event.get("changes").ok_or(LineError::Missing("changes"))?;
    let change = |change: &Value| {
        let fields = Fields(change.as_object().ok_or_else(wrong)?);
        let op = match fields.op()? {
            Op::Get => return Err(wrong()),
            Op::Put { value } if fields.has_condition() => Op::Cas {
                expect: fields.expect()?,
                value,
            },
            op => op,
        };
        Ok((fields.key()?, op))
    };
    changes
        .as_array()
        .ok_or_else(wrong)?
        .iter()
        .map(change)
        .collect()
}

/// Parses the outcome of a batch from its completion, whose `type` is `kind`.
pub(in crate::check) fn end(kind: &str, fields: &Fields<'_>) -> Result<BatchCompletion, LineError> {
    let version = fields.version()?;
    Ok(match kind {
        "fail" => BatchCompletion::Failed,
        "info" => BatchCompletion::Unknown,
        _ if fields.flag("matched")? == Some(false) => {
            let which = fields.count("condition")?;
            BatchCompletion::Mismatch(which.and_then(|which| usize::try_from(which).ok()), version)
        }
        _ => BatchCompletion::Written(version),
    })
}
