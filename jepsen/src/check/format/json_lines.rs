//! The parser and writer for Catena's history format: JSON lines, one event per line.
//!
//! `docs/reference/history-format.md` specifies the format, and tests check its examples. In short:
//!
//! ```text
//! {"type":"note","text":"seed 7, fault: kill node 2"}
//! {"type":"invoke","process":0,"op":"put","key":"a","value":"1","time":1200}
//! {"type":"ok","process":0,"version":17,"time":2900}
//! {"type":"invoke","process":0,"op":"get","key":"a"}
//! {"type":"ok","process":0,"value":"1","version":17}
//! {"type":"invoke","process":1,"op":"cas","key":"a","expect_version":17,"value":"2"}
//! {"type":"info","process":1,"error":"deadline exceeded"}
//! ```
//!
//! The order of the lines is the order of the events. `time`, in nanoseconds since the start of the
//! run, is used only for display and for TTLs. Unknown fields are ignored, so recorders can add
//! their own.

use bytes::Bytes;
use catena_proto::ids::Seq;
use serde_json::{Map, Value, json};

use super::json_bytes::{from_json, to_json};
use super::parse::{EVENT_VALUES_MAX, LineError, ParseError};
use super::{json_batch, json_lock, json_scan, json_watch};
use crate::check::history::History;
use crate::check::list_append;
use crate::check::operation::{Expect, Op, Outcome, Process, Response};
use crate::check::workload::lock::LockOp;

/// Parses a history in Catena's format.
///
/// # Errors
/// Fails at the first line that is malformed or inconsistent with the events before it.
pub fn parse(text: &str) -> Result<History, ParseError> {
    let mut history = History::new();
    for (index, line) in text.lines().enumerate() {
        if !line.trim().is_empty() {
            parse_line(&mut history, line).map_err(|problem| ParseError::line(index, problem))?;
        }
    }
    Ok(history)
}

/// Formats the invocation of a single-key operation, with the TTL of a write if it has one.
#[must_use]
pub fn invoke_line(
    process: Process,
    key: &[u8],
    op: &Op,
    ttl_ms: Option<u64>,
    time_ns: Option<u64>,
) -> String {
    let mut event = op_fields(key, op);
    event["type"] = json!("invoke");
    event["process"] = json!(process.get());
    if let Some(ttl_ms) = ttl_ms {
        event["ttl_ms"] = json!(ttl_ms);
    }
    finish(event, time_ns)
}

/// Returns the fields that describe an operation, shared by invocations and the changes of a batch.
pub(in crate::check) fn op_fields(key: &[u8], op: &Op) -> Value {
    let mut event = json!({ "op": op.name(), "key": to_json(key) });
    match op {
        Op::Get | Op::Delete => {}
        Op::Put { value } | Op::Append { value } => event["value"] = to_json(value),
        Op::Cas { expect, value } => {
            match expect {
                Expect::Absent => event["expect_absent"] = json!(true),
                Expect::Value(old) => event["expect_value"] = to_json(old),
                Expect::Version(version) => event["expect_version"] = json!(version),
            }
            event["value"] = to_json(value);
        }
        Op::Incr { by } => event["by"] = json!(by),
        Op::Expire { value } => event["value"] = to_json(value),
    }
    event
}

/// Formats the completion of the operation that `process` has in flight. Checkers ignore `error`.
#[must_use]
pub fn end_line(
    process: Process,
    outcome: &Outcome,
    error: Option<&str>,
    time_ns: Option<u64>,
) -> String {
    let kind = match outcome {
        Outcome::Ok(_) => "ok",
        Outcome::Failed => "fail",
        Outcome::Unknown => "info",
    };
    let mut event = json!({ "type": kind, "process": process.get() });
    if let Outcome::Ok(response) = outcome {
        let version = match response {
            Response::Read { value, version } => {
                event["value"] = value.as_ref().map_or(Value::Null, |value| to_json(value));
                version
            }
            Response::Written { version } => version,
            Response::Mismatch { version } => {
                event["matched"] = json!(false);
                version
            }
            Response::Deleted { existed, version } => {
                if let Some(existed) = existed {
                    event["deleted"] = json!(existed);
                }
                version
            }
            Response::Counted { value, version } => {
                if let Some(value) = value {
                    event["value"] = json!(value.to_string());
                }
                version
            }
        };
        if let Some(version) = version {
            event["version"] = json!(version);
        }
    }
    if let Some(error) = error {
        event["error"] = json!(error);
    }
    finish(event, time_ns)
}

/// Formats the single-key operations of a history. Scans, watches, TTLs and the grouping of batches
/// are not written.
#[must_use]
pub fn to_json_lines(history: &History) -> String {
    let mut events: Vec<(_, String)> = Vec::new();
    for operation in history.operations() {
        if matches!(operation.op, Op::Expire { .. }) {
            // An expiry is derived from its write and has no line of its own.
            continue;
        }
        let called = invoke_line(
            operation.process,
            &operation.key,
            &operation.op,
            None,
            operation.call_time_ns,
        );
        events.push((operation.call, called));
        if let Some(end) = operation.end {
            let (outcome, time_ns) = (&operation.outcome, operation.end_time_ns);
            let ended = end_line(operation.process, outcome, None, time_ns);
            events.push((end, ended));
        }
    }
    events.sort_by_key(|(event_no, _)| *event_no);
    events.into_iter().map(|(_, line)| line + "\n").collect()
}

/// Adds the fields of the non-empty object `fields` to a formatted event.
pub(crate) fn with_fields(line: &str, fields: &Value) -> String {
    let (line, fields) = (line.strip_suffix('}').unwrap_or(line), fields.to_string());
    format!("{line},{}", fields.strip_prefix('{').unwrap_or(&fields))
}

pub(in crate::check) fn finish(mut event: Value, time_ns: Option<u64>) -> String {
    if let Some(time_ns) = time_ns {
        event["time"] = json!(time_ns);
    }
    event.to_string()
}

/// Counts the values in a JSON text without parsing it. An object counts as four values, because it
/// takes more memory when parsed.
fn count_values(line: &str) -> usize {
    let (mut count, mut is_in_string) = (0, false);
    let mut bytes = line.bytes();
    while let Some(byte) = bytes.next() {
        match (is_in_string, byte) {
            (true, b'\\') => _ = bytes.next(),
            (_, b'"') => is_in_string = !is_in_string,
            (false, b',' | b'[') => count += 1,
            (false, b'{') => count += 4,
            _ => {}
        }
    }
    count
}

fn parse_line(history: &mut History, line: &str) -> Result<(), LineError> {
    if line.len() > EVENT_VALUES_MAX / 4 && count_values(line) > EVENT_VALUES_MAX {
        let why = format!("too many values in one event (the limit is {EVENT_VALUES_MAX})");
        return Err(LineError::Syntax(why));
    }
    let event: Map<String, Value> = serde_json::from_str(line)
        .map_err(|error| LineError::Syntax(format!("{error}; write one JSON object per line")))?;
    let fields = Fields(&event);
    let kind = fields.text("type")?;
    // `check::etcd` and `check::snapshots` read their own lines.
    if matches!(kind, "note" | "etcd" | "snapshot" | "queue") {
        return Ok(());
    }
    let process = Process::new(
        fields
            .count("process")?
            .ok_or(LineError::Missing("process"))?,
    );
    let time_ns = fields.count("time")?;
    if matches!(fields.text("op"), Ok(list_append::format::OPERATION)) {
        return (history.transactions).add_json(process.get(), kind, event.get("value"));
    }
    let lock_op = LockOp::ALL
        .iter()
        .find(|op| event.get("op").is_some_and(|name| name == op.name()));
    if let ("invoke" | "ok" | "fail" | "info", Some(op)) = (kind, lock_op) {
        return json_lock::parse_event(history, process, kind, *op, &fields);
    }
    match kind {
        "invoke" if fields.text("op")? == "scan" => {
            Ok(history.invoke_scan(process, json_scan::parse_scan(&fields)?)?)
        }
        "ok" | "fail" | "info" if matches!(fields.text("op"), Ok("scan")) => {
            Ok(history.complete_scan(process, json_scan::pages(&event)?)?)
        }
        "invoke" if fields.text("op")? == "watch" => Ok(()),
        "ok" | "fail" | "info" if matches!(fields.text("op"), Ok("watch")) => {
            match json_watch::parse_watch(process, &fields)? {
                Some(watched) => history.add_watch(watched),
                None => history.count_unchecked_read(),
            }
            Ok(())
        }
        "invoke" if fields.text("op")? == "batch" => {
            Ok(history.invoke_batch(process, json_batch::changes(&event)?, time_ns)?)
        }
        "ok" | "fail" | "info" if matches!(fields.text("op"), Ok("batch")) => {
            Ok(history.complete_batch(process, json_batch::end(kind, &fields)?, time_ns)?)
        }
        "invoke" => {
            let (key, op) = (fields.key()?, fields.op()?);
            let ttl_ms = fields.count("ttl_ms")?;
            if let (Some(ttl_ms), Op::Put { value } | Op::Cas { value, .. }) = (ttl_ms, &op) {
                history.record_ttl(process, key.clone(), value.clone(), time_ns, ttl_ms);
            }
            history.invoke(process, key, op, time_ns)?;
            match fields.count("behind")?.map(Process::new) {
                Some(earlier) if !history.record_behind(earlier, process) => {
                    Err(LineError::Field {
                        name: "behind",
                        wanted: "another process with an operation in flight",
                    })
                }
                _ => Ok(()),
            }
        }
        "ok" => {
            let op = match history.in_flight(process) {
                Some(operation) => operation.op.clone(),
                None => {
                    return Err(crate::check::history::HistoryError::NotOpen(process.get()).into());
                }
            };
            let response = fields.response(&op)?;
            Ok(history.complete(process, Outcome::Ok(response), time_ns)?)
        }
        "fail" => Ok(history.complete(process, Outcome::Failed, time_ns)?),
        "info" => Ok(history.complete(process, Outcome::Unknown, time_ns)?),
        other => Err(LineError::Unsupported {
            what: "type",
            found: other.to_owned(),
        }),
    }
}

pub(in crate::check) struct Fields<'a>(pub(in crate::check) &'a Map<String, Value>);

impl Fields<'_> {
    fn text(&self, name: &'static str) -> Result<&str, LineError> {
        match self.0.get(name) {
            None => Err(LineError::Missing(name)),
            Some(Value::String(text)) => Ok(text),
            Some(_) => Err(LineError::Field {
                name,
                wanted: "a string",
            }),
        }
    }

    pub(in crate::check) fn count(&self, name: &'static str) -> Result<Option<u64>, LineError> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => match value.as_u64() {
                Some(count) => Ok(Some(count)),
                None => Err(LineError::Field {
                    name,
                    wanted: "a non-negative integer",
                }),
            },
        }
    }

    pub(in crate::check) fn flag(&self, name: &'static str) -> Result<Option<bool>, LineError> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::Bool(flag)) => Ok(Some(*flag)),
            Some(_) => Err(LineError::Field {
                name,
                wanted: "true or false",
            }),
        }
    }

    /// Parses the field `name` as a signed integer. A string is accepted too, because the CLI
    /// prints the result of `incr` as one.
    fn signed(&self, name: &'static str) -> Result<Option<i64>, LineError> {
        let number = match self.0.get(name) {
            None | Some(Value::Null) => return Ok(None),
            Some(Value::String(text)) => text.parse().ok(),
            Some(value) => value.as_i64(),
        };
        match number {
            Some(number) => Ok(Some(number)),
            None => Err(LineError::Field {
                name,
                wanted: "a 64-bit integer",
            }),
        }
    }

    pub(in crate::check) fn optional_bytes(
        &self,
        name: &'static str,
    ) -> Result<Option<Bytes>, LineError> {
        match self.0.get(name) {
            None | Some(Value::Null) => Ok(None),
            Some(_) => self.bytes(name).map(Some),
        }
    }

    fn bytes(&self, name: &'static str) -> Result<Bytes, LineError> {
        let value = self.0.get(name).ok_or(LineError::Missing(name))?;
        from_json(value).ok_or(LineError::Field {
            name,
            wanted: "a string or {\"base64\":\"…\"}",
        })
    }

    pub(in crate::check) fn key(&self) -> Result<Bytes, LineError> {
        self.bytes("key")
    }

    pub(in crate::check) fn version(&self) -> Result<Option<Seq>, LineError> {
        Ok(self.count("version")?.map(Seq::new))
    }

    pub(in crate::check) fn op(&self) -> Result<Op, LineError> {
        Ok(match self.text("op")? {
            "get" => Op::Get,
            "delete" => Op::Delete,
            "put" => Op::Put {
                value: self.bytes("value")?,
            },
            "append" => Op::Append {
                value: self.bytes("value")?,
            },
            "incr" => Op::Incr {
                by: self.signed("by")?.unwrap_or(1),
            },
            "cas" => Op::Cas {
                expect: self.expect()?,
                value: self.bytes("value")?,
            },
            other => {
                return Err(LineError::Unsupported {
                    what: "op",
                    found: other.to_owned(),
                });
            }
        })
    }

    pub(in crate::check) fn has_condition(&self) -> bool {
        let names = ["expect_absent", "expect_version", "expect_value"];
        names.iter().any(|name| self.0.contains_key(*name))
    }

    pub(in crate::check) fn expect(&self) -> Result<Expect, LineError> {
        let absent = self.flag("expect_absent")? == Some(true);
        let version = self.count("expect_version")?;
        match (absent, version, self.0.contains_key("expect_value")) {
            (true, None, false) => Ok(Expect::Absent),
            (false, Some(version), false) => Ok(Expect::Version(Seq::new(version))),
            (false, None, true) => Ok(Expect::Value(self.bytes("expect_value")?)),
            _ => Err(LineError::Field {
                name: "expect_…",
                wanted: "exactly one of expect_absent (true), expect_version, expect_value",
            }),
        }
    }

    fn response(&self, op: &Op) -> Result<Response, LineError> {
        let version = self.version()?;
        Ok(match op {
            // Unreachable from input: `Fields::op` never returns an expiry.
            Op::Expire { .. } => {
                return Err(LineError::Unsupported {
                    what: "op",
                    found: op.name().to_owned(),
                });
            }
            // An absent key needs an explicit `null`, so that a missing field is an error.
            Op::Get => match self.0.get("value") {
                Some(Value::Null) => Response::Read {
                    value: None,
                    version,
                },
                _ => Response::Read {
                    value: Some(self.bytes("value")?),
                    version,
                },
            },
            Op::Put { .. } | Op::Append { .. } => Response::Written { version },
            Op::Delete => Response::Deleted {
                existed: self.flag("deleted")?,
                version,
            },
            Op::Cas { .. } if self.flag("matched")? == Some(false) => {
                Response::Mismatch { version }
            }
            Op::Cas { .. } => Response::Written { version },
            Op::Incr { .. } => Response::Counted {
                value: self.signed("value")?,
                version,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = r#"
{"type":"note","text":"seed 7"}
{"type":"invoke","process":0,"op":"put","key":"a","value":"1","time":5}
{"type":"invoke","process":1,"op":"cas","key":"a","expect_version":17,"value":{"base64":"/w=="}}
{"type":"ok","process":0,"version":17,"time":9,"node":2}
{"type":"invoke","process":0,"op":"get","key":"a"}
{"type":"ok","process":0,"value":null}
{"type":"info","process":1,"error":"deadline exceeded"}
{"type":"invoke","process":1,"op":"cas","key":"a","expect_absent":true,"value":"x"}
{"type":"ok","process":1,"matched":false,"version":17}
{"type":"invoke","process":1,"op":"incr","key":"n","by":-2}
{"type":"ok","process":1,"value":"-2"}
{"type":"invoke","process":1,"op":"delete","key":"n"}
{"type":"ok","process":1,"deleted":true}
{"type":"invoke","process":1,"op":"append","key":"n","value":"z"}
{"type":"fail","process":1}
{"type":"invoke","process":2,"op":"cas","key":"a","expect_value":"x","value":"y"}
{"type":"invoke","process":1,"op":"scan","prefix":"a"}
{"type":"ok","process":1,"op":"scan","count":3}
"#;

    #[test]
    fn a_history_round_trips() {
        let history = parse(EXAMPLE).expect("the example is well formed");
        assert_eq!(history.operations().len(), 8);
        assert_eq!(history.reads_not_checked(), 1);
        let again = parse(&to_json_lines(&history)).expect("the writer's output is well formed");
        assert_eq!(again.operations(), history.operations());
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        let open = r#"{"type":"invoke","process":0,"op":"get","key":"a"}"#;
        for (line, part) in [
            ("nonsense", "expected"),
            (
                &*format!("{{\"value\":[{}", "0,".repeat(3 << 20)),
                "too many values",
            ),
            (r#"{"process":0}"#, "`type`"),
            (
                r#"{"type":"invoke","process":-1,"op":"get","key":"a"}"#,
                "`process`",
            ),
            (
                r#"{"type":"invoke","process":1,"op":"swap","key":"a"}"#,
                "swap",
            ),
            (
                r#"{"type":"invoke","process":1,"op":"batch","key":"a"}"#,
                "`changes`",
            ),
            (
                r#"{"type":"invoke","process":1,"op":"cas","key":"a","value":"x"}"#,
                "exactly one of",
            ),
            (
                r#"{"type":"invoke","process":0,"op":"get","key":"a"}"#,
                "open",
            ),
            (r#"{"type":"ok","process":0}"#, "`value`"),
            (r#"{"type":"ok","process":9}"#, "did not invoke"),
            (r#"{"type":"maybe","process":0}"#, "maybe"),
        ] {
            let error = parse(&format!("{open}\n{line}\n"))
                .expect_err(line)
                .to_string();
            assert!(
                error.starts_with("line 2: ") && error.contains(part),
                "{error}"
            );
        }
    }
}
