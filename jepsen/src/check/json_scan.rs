//! Scans in our own history format: [`super::json_lines`] has the rest.
//!
//! ```text
//! {"type":"invoke","process":0,"op":"scan","from":"a","to":"b","limit":10,"reverse":false}
//! {"type":"ok","process":0,"op":"scan","pages":[[{"key":"a1","value":"x","version":17}]]}
//! ```
//!
//! Without `pages` an answer says nothing, and the scan is counted as not checked.

use serde_json::{Map, Value, json};

use super::json_bytes::{from_json, to_json};
use super::json_lines::{Fields, finish};
use super::operation::Process;
use super::parse::LineError;
use super::scan::{Row, Scan};

/// The line for a scan's call.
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

/// The line for a scan's end: its pages, or that it failed.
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

/// What a call asks for.
pub(super) fn asked(fields: &Fields<'_>) -> Result<Scan, LineError> {
    Ok(Scan {
        from: fields.bytes_if_there("from")?.unwrap_or_default(),
        to: fields.bytes_if_there("to")?,
        limit: fields.count("limit")?,
        reverse: fields.flag("reverse")?.unwrap_or(false),
    })
}

/// The pages of an answer, if it tells them.
pub(super) fn pages(event: &Map<String, Value>) -> Result<Option<Vec<Vec<Row>>>, LineError> {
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
