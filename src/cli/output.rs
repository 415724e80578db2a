//! Command output: JSON lines or aligned tables on stdout; errors and prompts on stderr.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: writes to the process's own streams"
)]

use std::io::{self, BufRead, IsTerminal, Write};

pub(crate) use catena_input::json::JsonBytes;
pub(crate) use catena_proto::range::printable;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

use crate::cli::exit::{Exit, Failure};

/// The `help:` line of a command that needs confirmation but cannot prompt for it. It must not
/// name the flag that skips the confirmation, which would then be pasted without the review.
pub(crate) const CONFIRM_HELP: &str =
    "review the change with --dry-run, then run it at a terminal; see --help for scripts";

/// The output format of results and errors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text and tables
    #[default]
    Table,
    /// One JSON object per line
    Json,
}

/// Buffered stdout, with the selected format.
#[derive(Debug)]
pub(crate) struct Output {
    format: Format,
    out: io::BufWriter<io::Stdout>,
}

impl Output {
    /// Creates an output in `format`.
    pub(crate) fn new(format: Format) -> Self {
        Self {
            format,
            out: io::BufWriter::new(io::stdout()),
        }
    }

    /// Returns true if the format is JSON.
    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Writes one JSON line.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<(), Failure> {
        let line = serde_json::to_vec(value).map_err(|why| Self::write_failed(&why))?;
        self.line(&line)
    }

    /// Writes one JSON line for each of `values`.
    pub(crate) fn json_lines(
        &mut self,
        values: impl IntoIterator<Item = impl Serialize>,
    ) -> Result<(), Failure> {
        values.into_iter().try_for_each(|value| self.json(&value))
    }

    /// Writes raw bytes without a newline.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        Self::check_write(self.out.write_all(bytes))
    }

    /// Writes raw bytes and a newline.
    pub(crate) fn line(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let written = self
            .out
            .write_all(bytes)
            .and_then(|()| self.out.write_all(b"\n"));
        Self::check_write(written)
    }

    /// Writes an aligned table.
    pub(crate) fn table(
        &mut self,
        headers: &[&str],
        rows: Vec<Vec<String>>,
    ) -> Result<(), Failure> {
        let text = table(headers, rows);
        self.line(text.as_bytes())
    }

    /// Flushes the buffer.
    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        let flushed = self.out.flush();
        Self::check_write(flushed)
    }

    /// Writes a line to stderr, below the results so far.
    pub(crate) fn note_below(&mut self, line: &str) -> Result<(), Failure> {
        self.flush()?;
        note(&format!("{line}\n"));
        Ok(())
    }

    fn check_write(written: io::Result<()>) -> Result<(), Failure> {
        written.map_err(|why| match why.kind() {
            io::ErrorKind::BrokenPipe => Failure::stdout_closed(),
            _ => Self::write_failed(&why),
        })
    }

    fn write_failed(why: &dyn std::fmt::Display) -> Failure {
        Failure::local(
            "writing the result",
            why,
            "check where stdout is redirected to, and whether that disk is full",
        )
    }
}

/// Formats an aligned table. It has no borders, so that `awk` can split it.
pub(crate) fn table(headers: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(headers.iter().map(|header| header.to_uppercase()));
    // Wrap cells only on a terminal; a file or a pipe gets one line per row.
    if io::stdout().is_terminal() {
        table.set_content_arrangement(ContentArrangement::Dynamic);
    }
    for row in rows {
        table.add_row(row);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    let text = table.to_string();
    let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    lines.join("\n")
}

/// Quotes a word for a POSIX shell, unless it needs no quotes.
pub(crate) fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-@:,+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Returns the shell command that sets `variable` to a path.
pub(crate) fn export_line(variable: &str, path: &std::path::Path) -> String {
    format!("export {variable}={}", shell_word(&path.to_string_lossy()))
}

#[derive(Serialize)]
struct ErrorLine<'a> {
    error: ErrorBody<'a>,
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    code: &'static str,
    message: String,
    help: &'a str,
    retryable: bool,
}

/// Prints a failure to stderr, unless its status is 0.
pub(crate) fn report(format: Format, failure: &Failure) {
    if failure.status == 0 {
        return;
    }
    let text = match format {
        Format::Table if failure.help.is_empty() => {
            format!("error: {}: {}\n", failure.what, failure.why)
        }
        Format::Table => format!(
            "error: {}: {}\nhelp: {}\n",
            failure.what, failure.why, failure.help
        ),
        Format::Json => {
            let error = ErrorLine {
                error: ErrorBody {
                    code: failure.code,
                    message: format!("{}: {}", failure.what, failure.why),
                    help: &failure.help,
                    retryable: failure.retryable,
                },
            };
            let error = serde_json::to_string(&error).unwrap_or_default();
            format!("{error}\n")
        }
    };
    note(&catena_proto::access::Token::redact(&text));
}

/// Writes to stderr, and ignores errors: the exit status still reports the outcome.
pub(crate) fn note(text: &str) {
    catena_daemon::stderr::write(text.as_bytes());
}

/// Reports on stderr that the command `what` has lost the cluster, and keeps trying.
pub(crate) fn warn_retrying(what: &str, error: &catena_client::Error, is_json: bool) {
    let message = format!("{what}: cluster unavailable, retrying: {error}");
    warn(&message, is_json);
}

/// Writes a warning to stderr, as text or as a JSON line.
pub(crate) fn warn(message: &str, is_json: bool) {
    note(&if is_json {
        serde_json::json!({"type": "warning", "message": message}).to_string() + "\n"
    } else {
        format!("warning: {message}\n")
    });
}

/// Prints `risk` and asks for confirmation. Only the exact input `yes` confirms.
pub(crate) fn confirm(what: &str, risk: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            what,
            format!(
                "{}. This needs confirmation, but stdin is not a terminal",
                risk.trim_end().trim_end_matches('.')
            ),
            CONFIRM_HELP,
        ));
    }
    note(&format!("{what}: {risk}Type yes to continue: "));
    let mut input = String::new();
    let read = io::stdin().lock().read_line(&mut input);
    if read.is_ok() && input.trim() == "yes" {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Failed,
        "not_confirmed",
        what,
        "not confirmed; nothing was changed",
        "to continue, run it again and type `yes` in full",
    ))
}

/// Formats a size with a binary unit, such as `1.5 KiB`.
#[allow(clippy::cast_precision_loss, reason = "only one decimal is shown")]
pub(crate) fn format_bytes(count: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    let (mut size, mut unit) = (count as f64 / 1024.0, 0);
    while size >= 1024.0 && unit + 1 < units.len() {
        size /= 1024.0;
        unit += 1;
    }
    format!("{size:.1} {}", units[unit])
}

/// Formats a number of keys: `1 key`, `2 keys`.
pub(crate) fn format_keys(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_with_binary_units() {
        assert_eq!(format_bytes(1_023), "1023 B");
        assert_eq!(format_bytes(1_536), "1.5 KiB");
        assert_eq!(format_bytes(3 << 30), "3.0 GiB");
    }

    #[test]
    fn invalid_utf8_is_encoded_as_base64() {
        let json = |bytes: &[u8]| serde_json::to_string(&JsonBytes::from(bytes)).expect("json");
        assert_eq!(json("käse".as_bytes()), "\"käse\"");
        assert_eq!(json(&[0xff, 0x00]), r#"{"base64":"/wA="}"#);
        let back = |json: &str| serde_json::from_str::<JsonBytes>(json).map(JsonBytes::bytes);
        assert_eq!(
            back(r#"{"base64":"/wA="}"#).expect("json"),
            Ok(vec![0xff, 0x00])
        );
        assert_eq!(back("\"a\"").expect("json"), Ok(b"a".to_vec()));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable(b"a\n\x1b\xffb"), "a\\n\\u{1b}\\xffb");
        assert_eq!(printable(br"a\nb"), r"a\\nb");
        assert_eq!(printable("é\u{202e}".as_bytes()), r"é\u{202e}");
    }

    #[test]
    fn columns_are_aligned_and_lines_have_no_trailing_blanks() {
        let rows = vec![
            vec!["1".into(), "up".into()],
            vec!["200".into(), "down".into()],
        ];
        assert_eq!(
            table(&["id", "state"], rows),
            "ID   STATE\n1    up\n200  down"
        );
    }
}
