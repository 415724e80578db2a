//! `catena batch`: reads conditions and changes as JSON lines from stdin, and applies them
//! atomically.

use std::io::Read;
use std::time::Duration;

use catena_client::{Batch, BatchOutcome, Cause, Expect, KeyRange, Previous, Seq};
use catena_input::{limits, text};
use catena_proto::limits::LARGE_BATCH_OPS_MAX;
use serde::Serialize;

use super::object::{Object, Operation, describe};
use super::{Encoding, PreviousLine, condition_failed, connect, describe_condition};
use crate::cli::Global;
use crate::cli::arguments::Ttl;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, printable};

/// Arguments of `catena batch`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each line of stdin is one operation:
  {\"op\":\"expect\",\"key\":\"a\",\"version\":7}   condition; or \"value\":\"x\", \"absent\":true, \"present\":true
  {\"op\":\"no_other_keys\",\"prefix\":\"a\"}     condition: only keys of an expect; or \"from\", \"to\"
  {\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}      optionally with \"ttl\":\"30s\" or \"ttl_ms\":30000
  {\"op\":\"del\",\"key\":\"b\"}
  {\"op\":\"incr\",\"key\":\"n\",\"by\":-5}
  {\"op\":\"append\",\"key\":\"log\",\"value\":\"x\"}
  {\"op\":\"ttl\",\"key\":\"c\",\"ttl\":\"30s\"}      or \"never\"; skipped if the key does not exist
  {\"op\":\"get\",\"key\":\"a\"}                  returns the value from before the batch
  {\"op\":\"else\"}                           the changes after it apply if a condition fails

A line may also be an array, such as [\"put\",\"a\",\"1\"]. Write a binary key or value as
{\"base64\":\"…\"}. Each key may be changed only once. The input is limited to 48 MiB and 30000
operations. A batch that spans shards or has no_other_keys is atomic too, but its keys get no
single version: JSON output has version 0.

Examples:
  printf '%s\\n' '{\"op\":\"expect\",\"key\":\"a\",\"present\":true}' '{\"op\":\"incr\",\"key\":\"b\"}' | catena batch
  printf '%s\\n' '[\"incr\",\"alice\",-30]' '[\"incr\",\"zoe\",30]' | catena batch
  printf '%s\\n' '{\"op\":\"no_other_keys\",\"prefix\":\"job/\"}' '[\"put\",\"job/1\",\"x\"]' | catena batch")]
pub(crate) struct Args {}

#[derive(Serialize)]
struct ResultLine {
    /// The version of the write, or 0 if it has no single one; absent if a condition failed and
    /// nothing was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    shard: u64,
    /// The index of a condition that failed, among those of the input.
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_condition: Option<usize>,
    /// The results of the `get` operations, in order; `null` for a missing key.
    #[serde(skip_serializing_if = "Option::is_none")]
    rows: Option<Vec<PreviousLine>>,
}

/// A condition of the input, for reporting its failure.
#[derive(Debug)]
struct Condition {
    /// The condition's position among the conditions of the input.
    index: usize,
    /// `None` for a range.
    expect: Option<Expect>,
    expected: String,
}

/// The properties of the lines so far that a [`Batch`] does not reveal.
#[derive(Default)]
struct Parsed {
    is_else: bool,
    conditions: Vec<Condition>,
}

impl Parsed {
    fn add_condition(&mut self, expect: Option<Expect>, expected: String) {
        self.conditions.push(Condition {
            index: self.conditions.len(),
            expect,
            expected,
        });
    }
}

/// Adds the operation in the JSON object `line` to the batch.
fn add(batch: Batch, mut line: Object, parsed: &mut Parsed) -> Result<Batch, String> {
    if let Some(name) = line.unknown() {
        return Err(format!("unknown field `{name}`"));
    }
    let op = line.text("op")?.ok_or("`op` is missing")?;
    let op = op.trim().to_lowercase();
    let batch = match op.as_str() {
        "expect" | "no_other_keys" if parsed.is_else => {
            return Err("conditions must come before `else`".into());
        }
        "else" if parsed.is_else => return Err("a batch can have only one `else`".into()),
        "else" => {
            parsed.is_else = true;
            batch.otherwise()
        }
        "expect" => {
            let (key, expect) = (line.required_bytes("key")?, condition(&mut line)?);
            let expected = describe_condition(&expect, Encoding { hex: false });
            let expected = format!("{expected} for {}", printable(&key));
            parsed.add_condition(Some(expect.clone()), expected);
            batch.expect(key, expect)
        }
        "no_other_keys" => {
            let (range, described) = range(&mut line)?;
            parsed.add_condition(None, format!("no other keys {described}"));
            batch.if_no_other_keys(range)
        }
        "put" => {
            let (key, value) = (line.required_bytes("key")?, line.required_bytes("value")?);
            match ttl(&mut line)? {
                Some(Ttl(Some(ttl))) => batch.put_with_ttl(key, value, ttl),
                _ => batch.put(key, value),
            }
        }
        "del" | "delete" => batch.delete(line.required_bytes("key")?),
        "incr" => {
            // Reject null instead of using the default: a script may have failed to compute the
            // number.
            let by = if line.is_null("by") {
                return Err("`by` is null".into());
            } else {
                line.integer("by")?.unwrap_or(1)
            };
            batch.increment(line.required_bytes("key")?, by)
        }
        "append" => batch.append(line.required_bytes("key")?, line.required_bytes("value")?),
        "ttl" => {
            let expiry = ttl(&mut line)?.ok_or("`ttl` is missing")?;
            batch.set_ttl(line.required_bytes("key")?, expiry.0)
        }
        "get" => batch.read(line.required_bytes("key")?),
        _ => {
            return Err(format!(
                "`op` is `{op:.64}`; it must be expect, no_other_keys, put, del, incr, append, \
                 ttl, get or else"
            ));
        }
    };
    match line.unused() {
        Some(name) => Err(format!("`{op}` has no field `{name}`")),
        None => Ok(batch),
    }
}

fn ttl(line: &mut Object) -> Result<Option<Ttl>, String> {
    match line.ttl()? {
        Some(Ttl(Some(Duration::ZERO))) => Err("`ttl_ms` must be positive".into()),
        life => Ok(life),
    }
}

fn condition(line: &mut Object) -> Result<Expect, String> {
    let (absent, present) = (line.flag("absent")?, line.flag("present")?);
    let given = [
        line.integer("version")?.map(Seq::new).map(Expect::Version),
        line.bytes("value")?.map(Expect::Value),
        (absent == Some(true)).then_some(Expect::Absent),
        (present == Some(true)).then_some(Expect::Present),
    ];
    let mut given = given.into_iter().flatten();
    match (given.next(), given.next(), absent, present) {
        (Some(expect), None, ..) => Ok(expect),
        (None, _, Some(false), None) => Err(r#"for "absent":false, write "present":true"#.into()),
        (None, _, None, Some(false)) => Err(r#"for "present":false, write "absent":true"#.into()),
        _ => Err("`expect` needs exactly one of `version`, `value`, `absent` and `present`".into()),
    }
}

/// Returns the range of a `no_other_keys`, and its description.
fn range(line: &mut Object) -> Result<(KeyRange, String), String> {
    match (
        line.bytes("prefix")?,
        line.bytes("from")?,
        line.bytes("to")?,
    ) {
        (Some(prefix), None, None) => {
            let described = format!("with the prefix {}", printable(&prefix));
            Ok((KeyRange::prefix(prefix), described))
        }
        (Some(_), ..) | (None, None, None) => {
            Err("`no_other_keys` needs either `prefix`, or `from`, `to` or both".into())
        }
        (None, from, end) => {
            let start = from.unwrap_or_default();
            let [from, to] = [Some(&start).filter(|start| !start.is_empty()), end.as_ref()];
            let from = from.map_or("the start".into(), |key| printable(key));
            let to = to.map_or("the end".into(), |key| printable(key));
            let range = KeyRange { start, end };
            if range.is_empty() {
                Err("`to` is exclusive, and must be greater than `from`".into())
            } else {
                Ok((range, format!("from {from} to {to}")))
            }
        }
    }
}

/// Empties the lines that are blank but not to JSON, such as one with a no-break space.
fn without_blanks(text: String) -> String {
    let is_blank = |line: &str| !line.is_empty() && line.trim().is_empty();
    if !text.lines().any(is_blank) {
        return text;
    }
    let lines = text.lines();
    let lines = lines.flat_map(|line| [if is_blank(line) { "" } else { line }, "\n"]);
    lines.collect()
}

/// Parses the batch from `input`, where a JSON object may span lines. Also returns the conditions
/// in the order in which the batch numbers them.
fn read(input: impl Read) -> Result<(Batch, Vec<Condition>), Failure> {
    const HELP: &str = "nothing was written; `catena batch --help` shows the format and the limits";
    let text = text::read(input, limits::BATCH);
    let text = text.map_err(|why| Failure::usage("reading the batch", why.to_string(), HELP))?;
    let text = without_blanks(text);
    let mut batch = Batch::new();
    let mut parsed = Parsed::default();
    let mut objects = serde_json::Deserializer::from_str(&text).into_iter::<Operation>();
    for count in 0.. {
        let end_of_previous = objects.byte_offset();
        let Some(object) = objects.next() else { break };
        let invalid_line = |why: String| {
            let start = text.len() - text[end_of_previous..].trim_start().len();
            let line = text[..start].matches('\n').count() + 1;
            Failure::usage(format!("line {line} of the batch"), why, HELP)
        };
        if count - usize::from(parsed.is_else) > LARGE_BATCH_OPS_MAX {
            let why =
                format!("it has more than {LARGE_BATCH_OPS_MAX} conditions, changes and reads");
            let code = catena_client::Error::Failed(Cause::Invalid(String::new())).code();
            return Err(Failure::new(
                Exit::Failed,
                code,
                "batch",
                why,
                "split it into several batches",
            ));
        }
        let Operation(object) = object.map_err(|why| invalid_line(describe(&why)))?;
        batch = add(batch, object, &mut parsed).map_err(invalid_line)?;
    }
    let mut conditions = parsed.conditions;
    conditions.sort_by_key(|condition| condition.expect.is_none());
    Ok((batch, conditions))
}

/// Runs `catena batch`.
pub(super) async fn run(_: &Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let (batch, conditions) = read(std::io::stdin().lock())?;
    let client = connect(global).await?;
    let counters = counters(&batch);
    let done = if batch.is_read_only() {
        "read"
    } else {
        "written"
    };
    let response = client.batch(batch).await;
    let response = response.map_err(|error| match error.cause() {
        Cause::NotANumber | Cause::Overflow => {
            Failure::write(format!("batch: incr {counters}"), &error)
        }
        _ => Failure::write("batch", &error),
    })?;
    let (version, shard, failed) = match response.done {
        BatchOutcome::Written(done) => (Some(done.version), done.shard, None),
        BatchOutcome::Otherwise {
            written, condition, ..
        } => (Some(written.version), written.shard, Some(condition)),
        BatchOutcome::Mismatch {
            condition, shard, ..
        } => (None, shard, Some(condition)),
    };
    let rows = response.rows.map(|rows| {
        let rows = rows.into_iter().map(Previous::Known);
        rows.map(|row| PreviousLine::of(&row)).collect()
    });
    let line = ResultLine {
        version: version.map(Seq::get),
        shard: shard.get(),
        failed_condition: failed.map(|failed| conditions.get(failed).map_or(failed, |c| c.index)),
        rows,
    };
    if line.version.is_some() || line.rows.is_some() {
        print_result(&line, done, output)?;
    }
    match response.done {
        BatchOutcome::Mismatch {
            condition, actual, ..
        } => Err(mismatch(conditions.get(condition), actual)),
        BatchOutcome::Written(_) | BatchOutcome::Otherwise { .. } => Ok(()),
    }
}

/// Returns the failure for a condition that was not met.
fn mismatch(condition: Option<&Condition>, actual: Option<Seq>) -> Failure {
    let expected = condition.map_or("", |condition| &condition.expected);
    match condition.and_then(|condition| condition.expect.as_ref()) {
        Some(expect) => condition_failed("batch".into(), expect, expected, actual),
        None => Failure::new(
            Exit::ConditionFailed,
            "condition_failed",
            "batch",
            format!("expected {expected}, found one; nothing was changed"),
            "scan the range again, then retry with an `expect` for each of its keys",
        ),
    }
}

/// Lists the keys that the batch increments, for an error that does not name which one failed.
fn counters(batch: &Batch) -> String {
    let keys = batch.counters().map(|key| printable(key));
    let keys: Vec<String> = keys.collect();
    keys.join(" or ")
}

fn print_result(line: &ResultLine, done: &str, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.json(line);
    }
    for row in line.rows.iter().flatten() {
        match row {
            PreviousLine::Absent => output.line(b"-")?,
            PreviousLine::Row { value, version, .. } => {
                let value = value.clone().bytes().unwrap_or_default();
                output.line(format!("{}\t{version}", printable(&value)).as_bytes())?;
            }
        }
    }
    let Some(version) = line.version else {
        return Ok(());
    };
    let outcome = match line.failed_condition {
        Some(_) => "a condition failed; else branch written",
        None => done,
    };
    let position = match version {
        0 => "no single version, since the batch spans shards or has a range".into(),
        _ => format!("version {version}, shard {}", line.shard),
    };
    output.line(format!("{outcome}: {position}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Batch, Failure> {
        read(text.as_bytes()).map(|(batch, _)| batch)
    }

    #[test]
    fn each_operation_is_parsed() {
        let text = r#"
            {"op":"expect","key":"a","version":7}
            {"op":"expect","key":{"base64":"/wA="},"absent":true}
            {"op":"put","key":"a","value":"1","ttl":"30s"}
            {"op":"del","key":"b"}
            {"op":"incr","key":"n"}
            {"op":"append","key":"log","value":"x"}
            {"op":"ttl","key":"c","ttl":"never"}
            {"op":"get","key":"a"}
            {"op":"else"}
            {"op":"del","key":"a"}
        "#;
        let expected = Batch::new()
            .expect("a", Expect::Version(Seq::new(7)))
            .expect(&[0xff, 0x00][..], Expect::Absent)
            .put_with_ttl("a", "1", Duration::from_secs(30))
            .delete("b")
            .increment("n", 1)
            .append("log", "x")
            .set_ttl("c", None)
            .read("a")
            .otherwise()
            .delete("a");
        assert_eq!(parsed(text).expect("valid input"), expected);
    }

    #[test]
    fn ranges_are_numbered_after_keys_and_keep_their_input_positions() {
        let lines = [
            r#"{"op":"no_other_keys","prefix":"a/"}"#,
            r#"{"op":"expect","key":"a/1","present":true}"#,
            r#"["no_other_keys","x"]"#,
        ];
        let (batch, conditions) = read(lines.join("\n").as_bytes()).expect("valid input");
        let (start, end) = ("x".into(), None);
        let expected = Batch::new()
            .expect("a/1", Expect::Present)
            .if_no_other_keys(KeyRange::prefix("a/".into()))
            .if_no_other_keys(KeyRange { start, end });
        assert_eq!(batch, expected);
        let indexes = Vec::from_iter(conditions.iter().map(|condition| condition.index));
        assert_eq!(indexes, [1, 0, 2]);
    }

    /// Catena 0.2 accepted these lines.
    #[test]
    fn an_array_has_the_fields_of_its_operation_in_order() {
        let lines = [
            r#"["expect","a",7,null]"#,
            r#"["expect","b",null,{"base64":"/wA="}]"#,
            r#"["expect","c",null,null,true]"#,
            r#"["expect","d",null,null,false,true]"#,
            r#"["put","a","1","30s"]"#,
            r#"["put","b","2",null]"#,
            "\u{a0}\u{c}",
            r#"["del","c"]"#,
            r#"["incr","m"]"#,
            r#"["incr","n",-5]"#,
            r#"["append","log","x"]"#,
            r#"["ttl","d","never"]"#,
            r#"["get","a"]"#,
            r#"["else"]"#,
            r#"{"op":"del","key":"a"}"#,
        ];
        let expected = Batch::new()
            .expect("a", Expect::Version(Seq::new(7)))
            .expect("b", Expect::Value(vec![0xff, 0x00].into()))
            .expect("c", Expect::Absent)
            .expect("d", Expect::Present)
            .put_with_ttl("a", "1", Duration::from_secs(30))
            .put("b", "2")
            .delete("c")
            .increment("m", 1)
            .increment("n", -5)
            .append("log", "x")
            .set_ttl("d", None)
            .read("a")
            .otherwise()
            .delete("a");
        assert_eq!(parsed(&lines.join("\n")).expect("valid input"), expected);
    }

    #[test]
    fn equivalent_spellings_give_the_same_batch() {
        let put = Batch::new().put_with_ttl("a", "100", Duration::from_secs(5400));
        let clean = put.delete("b").increment("n", 5);
        for first in [
            r#"{"op":"PUT","key":"a","value":100,"ttl":"1h30m"}"#,
            r#"{"op":"put","key":{"base64":"YQ"},"value":"100","ttl_ms":5400000}"#,
            "\u{feff}{\r\n \"op\": \"put\", \"key\": \"a\",\r\n \"value\": \"100\", \"ttl\": \"1.5h\"\r\n}",
        ] {
            let rest = [
                r#"{"op":"delete","key":"b"}"#,
                r#"{"op":"incr","key":"n","by":"5"}"#,
            ];
            let text = format!("{first}\r{}", rest.join("\r\n"));
            assert_eq!(parsed(&text).expect(first), clean);
        }
    }

    #[test]
    fn errors_show_the_expected_form() {
        for (bad, advice) in [
            (
                r#"[{"op":"get","key":"a"}]"#,
                "one object per line, not an array",
            ),
            (r#"[["get","a"]]"#, "one object per line, not an array"),
            (r#"["del","a","b"]"#, "`del` takes [op, key]"),
            (r#"["put","a"]"#, "`value` is missing"),
            (r#"["set","a","1"]"#, "`op` is `set`"),
            (
                r#"{"op":"put","key":"a","value":[0,"#,
                "`value` to be a string",
            ),
            (
                r#"{"op":"expect","key":"a","absent":false}"#,
                r#""present":true"#,
            ),
            (
                r#"{"op":"get","key":{"base64":"!"}}"#,
                "`key` is not valid base64",
            ),
            (
                &r#"{"op":"get","key":"a"}"#.repeat(40_000),
                "more than 30000",
            ),
        ] {
            let why = parsed(bad).expect_err(advice).why;
            assert!(why.contains(advice), "{why}");
        }
    }

    #[test]
    fn input_over_the_limit_is_refused_as_a_whole() {
        let first = &br#"{"op":"del","key":"a"}"#[..];
        let failure = read(first.chain(std::io::repeat(b' '))).expect_err("endless");
        assert!(failure.why.contains("48 MiB"), "{failure:?}");
    }

    #[test]
    fn condition_or_second_else_after_else_is_rejected() {
        for bad in [
            r#"{"op":"else"}"#,
            r#"{"op":"expect","key":"a","absent":true}"#,
        ] {
            let failure = parsed(&format!("{{\"op\":\"else\"}}\n{bad}")).expect_err(bad);
            assert_eq!(&failure.what[..], "line 2 of the batch");
        }
    }

    #[test]
    fn error_names_the_invalid_line() {
        for bad in [
            "x",
            r#"{"op":"put","key":"a"}"#,
            r#"{"op":"put","key":"a","value":"1","tll":"30s"}"#,
            r#"{"op":"expect","key":"a"}"#,
            r#"{"op":"expect","key":"a","absent":true,"present":true}"#,
            r#"{"op":"ttl","key":"a","ttl":"30"}"#,
            r#"{"op":"put","key":"a","value":1.5}"#,
            r#"{"op":"put","key":"a","value":"1","ttl_ms":0}"#,
            r#"{"op":"del","key":"a","value":"1"}"#,
            r#"{"op":"del","key":"a","key":"b"}"#,
            r#"{"op":"incr","key":"a","by":null}"#,
            r#"{"op":"no_other_keys"}"#,
            r#"{"op":"no_other_keys","prefix":"a","to":"b"}"#,
            r#"{"op":"no_other_keys","from":"b","to":"a"}"#,
        ] {
            let failure = parsed(&format!("\n{bad}")).expect_err(bad);
            assert_eq!(
                (failure.status, &failure.what[..]),
                (2, "line 2 of the batch")
            );
        }
    }
}
