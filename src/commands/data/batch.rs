//! `catena batch`: reads conditions and changes as JSON lines from stdin, and applies them
//! atomically.

use std::io::Read;
use std::time::Duration;

use catena_client::{Batch, BatchOutcome, Cause, Expect, Previous, Seq};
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
  {\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}      optionally with \"ttl\":\"30s\" or \"ttl_ms\":30000
  {\"op\":\"del\",\"key\":\"b\"}
  {\"op\":\"incr\",\"key\":\"n\",\"by\":-5}
  {\"op\":\"append\",\"key\":\"log\",\"value\":\"x\"}
  {\"op\":\"ttl\",\"key\":\"c\",\"ttl\":\"30s\"}      or \"never\"; skipped if the key does not exist
  {\"op\":\"get\",\"key\":\"a\"}                  returns the value from before the batch
  {\"op\":\"else\"}                           the changes after it apply if a condition fails

A line may also be an array, such as [\"put\",\"a\",\"1\"]. Write a binary key or value as
{\"base64\":\"…\"}. All keys must be in one shard, and each key may be changed only once. The input is
limited to 48 MiB and 30000 operations.

Examples:
  printf '%s\\n' '{\"op\":\"expect\",\"key\":\"a\",\"present\":true}' '{\"op\":\"incr\",\"key\":\"b\"}' | catena batch")]
pub(crate) struct Args {}

#[derive(Serialize)]
struct ResultLine {
    /// The version of the write; absent if a condition failed and nothing was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    shard: u64,
    /// The index of the first condition that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_condition: Option<usize>,
    /// The results of the `get` operations, in order; `null` for a missing key.
    #[serde(skip_serializing_if = "Option::is_none")]
    rows: Option<Vec<PreviousLine>>,
}

/// Adds the operation in the JSON object `line` to the batch. `is_else` is true once an `else` has
/// been read.
fn add(batch: Batch, mut line: Object, is_else: &mut bool) -> Result<Batch, String> {
    if let Some(name) = line.unknown() {
        return Err(format!("unknown field `{name}`"));
    }
    let op = line.text("op")?.ok_or("`op` is missing")?;
    let op = op.trim().to_lowercase();
    let batch = match op.as_str() {
        "expect" if *is_else => {
            return Err("conditions must come before `else`".into());
        }
        "else" if *is_else => return Err("a batch can have only one `else`".into()),
        "else" => {
            *is_else = true;
            batch.otherwise()
        }
        "expect" => batch.expect(line.required_bytes("key")?, condition(&mut line)?),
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
            let by = match line.is_null("by") {
                true => return Err("`by` is null".into()),
                false => line.integer("by")?.unwrap_or(1),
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
                "`op` is `{op:.64}`; it must be expect, put, del, incr, append, ttl, get or else"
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

/// Parses the batch from `input`, where a JSON object may span lines. Also returns each condition
/// with its description, for error messages.
fn read(input: impl Read) -> Result<(Batch, Vec<(Expect, String)>), Failure> {
    const HELP: &str = "nothing was written; `catena batch --help` shows the format and the limits";
    let text = text::read(input, limits::BATCH);
    let text = text.map_err(|why| Failure::usage("reading the batch", why.to_string(), HELP))?;
    let text = without_blanks(text);
    let mut batch = Batch::new();
    let mut conditions = Vec::new();
    let mut is_else = false;
    let mut objects = serde_json::Deserializer::from_str(&text).into_iter::<Operation>();
    for count in 0.. {
        let end_of_previous = objects.byte_offset();
        let Some(object) = objects.next() else { break };
        let invalid_line = |why: String| {
            let start = text.len() - text[end_of_previous..].trim_start().len();
            let line = text[..start].matches('\n').count() + 1;
            Failure::usage(format!("line {line} of the batch"), why, HELP)
        };
        if count - usize::from(is_else) > LARGE_BATCH_OPS_MAX {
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
        batch = add(batch, object, &mut is_else).map_err(invalid_line)?;
        if let Some((key, expect)) = batch.conditions().nth(conditions.len()) {
            let expected = describe_condition(expect, Encoding { hex: false });
            conditions.push((expect.clone(), format!("{expected} for {}", printable(key))));
        }
    }
    Ok((batch, conditions))
}

/// Runs `catena batch`.
pub(super) async fn run(_: &Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let (batch, conditions) = read(std::io::stdin().lock())?;
    let client = connect(global).await?;
    let counters = counters(&batch);
    let done = match batch.is_read_only() {
        true => "read",
        false => "written",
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
        failed_condition: failed,
        rows,
    };
    if line.version.is_some() || line.rows.is_some() {
        print_result(&line, done, output)?;
    }
    match response.done {
        BatchOutcome::Mismatch {
            condition, actual, ..
        } => {
            let unknown = (Expect::Present, String::new());
            let (expect, expected) = conditions.get(condition).unwrap_or(&unknown);
            Err(condition_failed("batch".into(), expect, expected, actual))
        }
        BatchOutcome::Written(_) | BatchOutcome::Otherwise { .. } => Ok(()),
    }
}

/// Lists the keys that the batch increments, for an error that does not say which one failed.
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
    output.line(format!("{outcome}: version {version}, shard {}", line.shard).as_bytes())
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
        ] {
            let failure = parsed(&format!("\n{bad}")).expect_err(bad);
            assert_eq!(
                (failure.status, &failure.what[..]),
                (2, "line 2 of the batch")
            );
        }
    }
}
