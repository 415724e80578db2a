//! Scan events in Catena's history format; see [`super::json_lines`] for the format itself.
//!
//! ```text
//! {"type":"invoke","process":0,"op":"scan","from":"a","to":"b","limit":10,"reverse":false}
//! {"type":"ok","process":0,"op":"scan","pages":[[{"key":"a1","value":"x","version":17}]]}
//! ```
//!
//! A scan whose completion has no `pages` is counted as not checked.

use serde_json::{Map, Value, json};

use super::json_bytes::{from_json, to_json};
use super::json_lines::{Fields, finish};
use super::parse::LineError;
use crate::check::operation::Process;
use crate::check::workload::scan::{Row, Scan};

/// Formats the invocation of a scan.
#[must_use]
pub fn scan_invoke_line(process: Process, scan: &Scan, time_ns: Option<u64>) -> String {
    let mut event = json!({
        "type": "invoke", "process": process.get(), "op": "scan", "from": to_json(&scan.from),
    });
    if let Some(to) = &scan.to {
        event["to"] = to_json(to);
    }
    if let Some(limit) = scan.limit {
        event["limit"] = json!(limit);
    }
    if scan.reverse {
        event["reverse"] = json!(true);
    }
    finish(event, time_ns)
}

/// Formats the completion of a scan; `None` for `pages` records a failure.
#[must_use]
pub fn scan_end_line(process: Process, pages: Option<&[Vec<Row>]>, time_ns: Option<u64>) -> String {
    let kind = if pages.is_some() { "ok" } else { "fail" };
    let mut event = json!({ "type": kind, "process": process.get(), "op": "scan" });
    if let Some(pages) = pages {
        let row = |row: &Row| {
            let mut fields = json!({ "key": to_json(&row.key), "value": to_json(&row.value) });
            if let Some(version) = row.version {
                fields["version"] = json!(version);
            }
            fields
        };
        let page = |page: &Vec<Row>| Value::from(page.iter().map(row).collect::<Vec<_>>());
        event["pages"] = pages.iter().map(page).collect();
    }
    finish(event, time_ns)
}

/// Parses the parameters of a scan invocation.
pub(in crate::check) fn parse_scan(fields: &Fields<'_>) -> Result<Scan, LineError> {
    Ok(Scan {
        from: fields.optional_bytes("from")?.unwrap_or_default(),
        to: fields.optional_bytes("to")?,
        limit: fields.count("limit")?,
        reverse: fields.flag("reverse")?.unwrap_or(false),
    })
}

/// Parses the pages of a completion, if it has any.
pub(in crate::check) fn pages(
    event: &Map<String, Value>,
) -> Result<Option<Vec<Vec<Row>>>, LineError> {
    let wrong = || LineError::Field {
        name: "pages",
        wanted: "lists of rows, each with `key` and `value`",
    };
    let Some(pages) = event.get("pages") else {
        return Ok(None);
    };
    let row = |row: &Value| {
        Some(Row {
            key: from_json(row.get("key")?)?,
            value: from_json(row.get("value")?)?,
            version: match row.get("version") {
                None | Some(Value::Null) => None,
                Some(version) => Some(catena_proto::ids::Seq::new(version.as_u64()?)),
            },
        })
    };
    let page = |page: &Value| page.as_array()?.iter().map(row).collect::<Option<Vec<_>>>();
    let pages = pages.as_array().ok_or_else(wrong)?;
    let pages: Option<Vec<_>> = pages.iter().map(page).collect();
    pages.map(Some).ok_or_else(wrong)
}
