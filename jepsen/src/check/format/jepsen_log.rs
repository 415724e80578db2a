//! The parser for Jepsen's log lines: `INFO  jepsen.util - 0 :invoke :cas [3 0]`.
//!
//! The prefix before the process depends on the logger's settings, so an event is recognized by its
//! shape: a process, one of `:invoke :ok :fail :info`, a function and a value. Other lines are
//! skipped, unless they resemble an event: skipping an event could hide a violation.

use bytes::Bytes;

use super::edn::{Edn, Reader};
use super::jepsen_event::{FUNCTIONS, JepsenEvent};
use super::parse::{LineError, ParseError};
use crate::check::history::History;
use crate::check::operation::Process;

const TYPES: [&str; 4] = [":invoke", ":ok", ":fail", ":info"];

/// Parses a history from Jepsen's log lines.
///
/// # Errors
/// Fails at the first event that is malformed or inconsistent with the events before it.
pub fn parse(text: &str) -> Result<History, ParseError> {
    let mut history = History::new();
    for (index, line) in text.lines().enumerate() {
        parse_line(&mut history, line).map_err(|problem| ParseError::line(index, problem))?;
    }
    Ok(history)
}

/// Returns true if `line` could be the first line of a Jepsen log.
pub(in crate::check) fn is_log_line(line: &str) -> bool {
    line.contains("jepsen") || line.split_whitespace().any(|word| TYPES.contains(&word))
}

fn is_function(word: &str) -> bool {
    let name = word.strip_prefix(':').unwrap_or_default();
    FUNCTIONS
        .iter()
        .any(|known| known.eq_ignore_ascii_case(name))
}

/// Rejects text that was not parsed as an event but resembles one: a process number followed by a
/// keyword, or a type followed by a client function.
fn reject_event_in(text: &str) -> Result<(), LineError> {
    let is_type = |word: &str| {
        let name = word.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':');
        TYPES
            .iter()
            .any(|known| known[1..].eq_ignore_ascii_case(name))
    };
    let mut window = ["-"; 3];
    for word in text.split_whitespace() {
        window = [window[1], window[2], word];
        let [before, first, second] = window;
        // Logged maps have numbers after keywords.
        let is_in_map = before.trim_start_matches(['{', '[', '(']).starts_with(':');
        let is_number = |word: &str| word.parse::<u64>().is_ok();
        let is_event = is_number(first) && second.starts_with(':') && !is_in_map
            || is_function(second) && before != ":nemesis" && is_type(first)
            || is_function(second) && is_number(before) && !first.starts_with(':');
        if is_event {
            return Err(LineError::Syntax(format!(
                "`{first} {second}` is part of a malformed event; write one event per line, \
                 as in `0 :ok :read 2`, with a process number and :invoke, :ok, :fail or \
                 :info"
            )));
        }
    }
    Ok(())
}

fn parse_line(history: &mut History, line: &str) -> Result<(), LineError> {
    let mut rest = line;
    let mut before = "";
    let kind = loop {
        let trimmed = rest.trim_start();
        if trimmed.is_empty() {
            return reject_event_in(line);
        }
        let end = trimmed.find(char::is_whitespace).unwrap_or(trimmed.len());
        let (word, after) = trimmed.split_at(end);
        rest = after;
        if TYPES.contains(&word) {
            break word;
        }
        before = word;
    };
    if before.starts_with(':') {
        return reject_event_in(line);
    }
    let process = before.parse().map_err(|_| LineError::Field {
        name: "process",
        wanted: "a number before the type",
    })?;
    let mut reader = Reader::new(rest);
    let mut next = |missing| match reader.next_value() {
        Ok(Some(value)) => Ok(value),
        Ok(None) => Err(LineError::Missing(missing)),
        Err(error) => Err(LineError::Syntax(error.to_string())),
    };
    let Edn::Keyword(function) = next("function")? else {
        return Err(LineError::Field {
            name: "function",
            wanted: "a keyword",
        });
    };
    let value = next("value")?;
    reject_event_in(&rest[reader.position()..])?;
    JepsenEvent {
        process: Process::new(process),
        kind: kind.trim_start_matches(':'),
        function: &function,
        key: Bytes::new(),
        value: &value,
        has_error: false,
        time_ns: None,
    }
    .add_to(history)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::operation::{Outcome, Response};

    #[test]
    fn each_event_type_maps_to_its_outcome() {
        let history = parse(
            "INFO  jepsen.core - Run starts\n\
             INFO  jepsen.core - {:count 3 :op {:process 0, :type :ok, :f :read, :value 2}}\n\
             INFO  jepsen.util - 0\t:invoke\t:cas\t[3 0]\n\
             INFO  jepsen.util - :nemesis\t:info\t:start\tnil\n\
             INFO  jepsen.util - 0\t:fail\t:cas\t[3 0]\n\
             2018-05-31 INFO [worker 0] jepsen.util: 0 :invoke :write 4\n\
             INFO  jepsen.util - 0\t:info\t:write\t:timed-out\n\
             INFO  jepsen.util - 0\t:invoke\t:read\tnil\n\
             INFO  jepsen.util - 0\t:fail\t:read\t:timed-out\n\
             INFO  jepsen.util - 0\t:invoke\t:read\tnil\n\
             INFO  jepsen.util - 0\t:ok\t:read\tnil\n",
        )
        .expect("well formed");
        let outcomes: Vec<_> = history
            .operations()
            .iter()
            .map(|op| op.outcome.clone())
            .collect();
        assert_eq!(
            outcomes,
            [
                Outcome::Ok(Response::Mismatch { version: None }),
                Outcome::Unknown,
                Outcome::Failed,
                Outcome::Ok(Response::Read {
                    value: None,
                    version: None
                }),
            ]
        );
    }

    #[test]
    fn a_malformed_event_is_not_skipped() {
        for line in [
            "INFO  jepsen.util - 0\t:invoke",
            "INFO  jepsen.util - x\t:invoke\t:read\tnil",
            "INFO  jepsen.util - 0\t:invoke\t:read",
            "INFO  jepsen.util - 0\t:invoke\t:cas\t[1",
            "INFO  jepsen.util - 0\t:invoke\t:cas\t7",
            "INFO  jepsen.util - 0\t:ok\t:read\t7",
            "INFO  jepsen.util - 0 :OK :read 2",
            "INFO  jepsen.util - 0 :okay :read 2",
            "INFO  jepsen.util - 0 ok :read 2",
            "INFO  jepsen.util - 0 done :read 2",
            "INFO  jepsen.util - 0:ok :read 2",
            "INFO  jepsen.util - 0 :inv",
            "INFO  jepsen.util - :p0 :invoke :read nil",
            "INFO  jepsen.util - 0 :invoke :read nil\rINFO  jepsen.util - 0 :ok :read 2",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
