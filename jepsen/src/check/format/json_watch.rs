//! Watch events in Catena's history format; see [`super::json_lines`] for the format itself.
//!
//! ```text
//! {"type":"invoke","process":0,"op":"watch","prefix":"a"}
//! {"type":"ok","process":0,"op":"watch","prefix":"a","after":16,"to":18,"changes":[{"seq":17,"key":"a1","value":"x"}]}
//! ```
//!
//! One line holds all delivered changes in delivery order. A `value` of `null` is a deletion. An
//! append to a long value has `suffix` and `base`, the previous version, instead of `value`. A
//! watch without `changes` is counted as not checked.

use catena_proto::ids::Seq;
use catena_proto::watch::{KeyChange, WatchChange};
use serde_json::{Value, json};

use super::json_bytes::{from_json, to_json};
use super::json_lines::{Fields, finish};
use super::parse::LineError;
use crate::check::operation::Process;
use crate::check::workload::watch::WatchRecord;

/// Formats all changes that a watch delivered.
#[must_use]
pub fn watch_line(watched: &WatchRecord, time_ns: Option<u64>) -> String {
    let change = |change: &WatchChange| {
        let (seq, key) = (change.seq, to_json(&change.key));
        let value = match &change.now {
            KeyChange::Longer { base, suffix } => {
                let suffix = to_json(suffix);
                return json!({ "seq": seq, "key": key, "suffix": suffix, "base": base });
            }
            KeyChange::Put(value) => to_json(value),
            KeyChange::Deleted | KeyChange::Expired => Value::Null,
        };
        json!({ "seq": seq, "key": key, "value": value })
    };
    let event = json!({
        "type": "ok",
        "process": watched.process.get(),
        "op": "watch",
        "prefix": to_json(&watched.prefix),
        "after": watched.after,
        "to": watched.to,
        "changes": watched.changes.iter().map(change).collect::<Vec<_>>(),
    });
    finish(event, time_ns)
}

/// Parses the completion of a watch. Returns `None` if it has no `changes`.
pub(in crate::check) fn parse_watch(
    process: Process,
    fields: &Fields<'_>,
) -> Result<Option<WatchRecord>, LineError> {
    let Some(changes) = fields.0.get("changes") else {
        return Ok(None);
    };
    let change = |change: &Value| {
        Some(WatchChange {
            seq: Seq::new(change.get("seq")?.as_u64()?),
            key: from_json(change.get("key")?)?,
            previous: None,
            now: match (change.get("value"), change.get("suffix")) {
                (Some(Value::Null), _) => KeyChange::Deleted,
                (Some(value), _) => KeyChange::Put(from_json(value)?),
                (None, suffix) => KeyChange::Longer {
                    base: Seq::new(change.get("base")?.as_u64()?),
                    suffix: from_json(suffix?)?,
                },
            },
        })
    };
    let changes = changes
        .as_array()
        .and_then(|all| all.iter().map(change).collect());
    let seq = |name| Ok::<_, LineError>(fields.count(name)?.map(Seq::new));
    Ok(Some(WatchRecord {
        process,
        prefix: fields.optional_bytes("prefix")?.unwrap_or_default(),
        after: seq("after")?.ok_or(LineError::Missing("after"))?,
        to: seq("to")?.ok_or(LineError::Missing("to"))?,
        changes: changes.ok_or(LineError::Field {
            name: "changes",
            wanted: "a list of changes, each with `seq`, `key` and `value`",
        })?,
    }))
}
