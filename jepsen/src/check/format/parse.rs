//! The entry point for parsing histories: format detection and parse errors.

use super::edn_history;
use super::jepsen_log;
use super::json_lines;
use crate::check::history::{History, HistoryError};

/// The maximum number of values in one event. It bounds memory: a parsed value takes at least 32
/// bytes, however short its text is.
pub(in crate::check) const EVENT_VALUES_MAX: usize = 2_000_000;

/// A format of recorded histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Catena's own format; see [`super::json_lines`].
    JsonLines,
    /// EDN maps, see [`super::edn_history`].
    Edn,
    /// The log lines that Jepsen prints, see [`super::jepsen_log`].
    JepsenLog,
}

/// An error in one line of a history.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    /// The line has a syntax error.
    #[error("invalid event: {0}")]
    Syntax(String),
    /// A required field is missing.
    #[error("`{0}` is missing")]
    Missing(&'static str),
    /// A field has the wrong type.
    #[error("`{name}` must be {wanted}")]
    Field {
        /// The name of the field.
        name: &'static str,
        /// A description of the valid values.
        wanted: &'static str,
    },
    /// An event type or operation is unknown. It is not skipped, because that could hide a write.
    #[error("unsupported {what} `{found}` (see docs/reference/history-format.md)")]
    Unsupported {
        /// The name of the field.
        what: &'static str,
        /// The unsupported value.
        found: String,
    },
    /// The event is inconsistent with the events before it.
    #[error(transparent)]
    Order(#[from] HistoryError),
}

/// A reason why a text could not be parsed as a history.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// A line is invalid.
    #[error("line {line}: {problem}")]
    Line {
        /// The line number, from 1.
        line: usize,
        /// The error in the line.
        problem: LineError,
    },
    /// The first line matches no supported format.
    #[error(
        "unknown history format: the first line must be a JSON object, an EDN map, or a line \
         such as `INFO jepsen.util - 0 :invoke :read nil`"
    )]
    UnknownFormat,
}

impl ParseError {
    pub(in crate::check) const fn line(index: usize, problem: LineError) -> Self {
        Self::Line {
            line: index + 1,
            problem,
        }
    }
}

/// Detects the format from the first non-blank line. An empty text is an empty history in Catena's
/// format.
///
/// # Errors
/// Returns [`ParseError::UnknownFormat`] if no format matches, and a syntax error for a JSON array.
pub fn detect(text: &str) -> Result<Format, ParseError> {
    let Some(line) = text
        .lines()
        .map(str::trim_start)
        .find(|line| !line.is_empty())
    else {
        return Ok(Format::JsonLines);
    };
    if let Some(inside) = text.trim_start().strip_prefix('{') {
        // A JSON object that spans lines is detected too, so that the JSON parser can explain the
        // error.
        let json = inside.trim_start().starts_with(['"', '}']);
        return Ok(if json { Format::JsonLines } else { Format::Edn });
    }
    let first_item = text.trim_start().strip_prefix('[').map(str::trim_start);
    let first_field = first_item.and_then(|item| item.strip_prefix('{'));
    if first_field.is_some_and(|field| field.trim_start().starts_with('"')) {
        let advice = "write one JSON object per line, not an array".to_owned();
        return Err(ParseError::line(0, LineError::Syntax(advice)));
    }
    if line.starts_with(['#', '[', ';']) {
        return Ok(Format::Edn);
    }
    if jepsen_log::is_log_line(line) {
        return Ok(Format::JepsenLog);
    }
    Err(ParseError::UnknownFormat)
}

/// Parses a history in `format`, or in the detected format if that is `None`.
///
/// # Errors
/// Fails at the first line that is malformed or inconsistent with the events before it.
pub fn parse(text: &str, format: Option<Format>) -> Result<History, ParseError> {
    let format = match format {
        Some(format) => format,
        None => detect(text)?,
    };
    match format {
        Format::JsonLines => json_lines::parse(text),
        Format::Edn => edn_history::parse(text),
        Format::JepsenLog => jepsen_log::parse(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_detected_from_the_first_line() {
        assert_eq!(detect("\n{\"type\":\"note\"}"), Ok(Format::JsonLines));
        assert_eq!(detect(""), Ok(Format::JsonLines));
        assert_eq!(detect("{:process 0, :type :invoke}"), Ok(Format::Edn));
        assert_eq!(detect("#jepsen.history.Op{:index 0}"), Ok(Format::Edn));
        assert_eq!(
            detect("INFO  jepsen.util - 0\t:invoke\t:read\tnil"),
            Ok(Format::JepsenLog)
        );
        assert_eq!(detect("hello"), Err(ParseError::UnknownFormat));
    }
}
