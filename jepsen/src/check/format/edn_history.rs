//! The parser for histories of EDN maps: `{:process 0, :type :invoke, :f :append, :key "0", :value
//! "x"}`.
//!
//! A history is a sequence of maps or one vector of maps, like Jepsen's `history.edn`. Unknown keys
//! are ignored.

use bytes::Bytes;

use super::edn::{Edn, Reader};
use super::jepsen_event::{FUNCTIONS, JepsenEvent, scalar};
use super::parse::{LineError, ParseError};
use crate::check::history::History;
use crate::check::list_append::format::OPERATION;
use crate::check::operation::Process;

/// Parses a history of EDN maps.
///
/// # Errors
/// Fails at the first map that is malformed or inconsistent with the events before it.
pub fn parse(text: &str) -> Result<History, ParseError> {
    let mut history = History::new();
    let mut reader = Reader::new(text);
    // Count lines incrementally, so that a long text is scanned only once.
    let (mut line, mut counted) = (0, 0);
    // A vector of events is read one event at a time, which bounds the memory of its syntax tree.
    let mut is_in_vector = false;
    loop {
        let at = reader.position();
        line += text[counted..at].matches('\n').count();
        counted = at;
        if reader.skip(if is_in_vector { b']' } else { b'[' }) {
            is_in_vector = !is_in_vector;
            continue;
        }
        let value = reader
            .next_value()
            .map_err(|error| ParseError::line(line, LineError::Syntax(error.to_string())))?;
        let result = match value {
            None if is_in_vector => Err(LineError::Syntax(
                "the vector of events is not closed".to_owned(),
            )),
            None => return Ok(history),
            Some(Edn::Vector(events)) => {
                events.iter().try_for_each(|event| add(&mut history, event))
            }
            Some(event) => add(&mut history, &event),
        };
        result.map_err(|problem| ParseError::line(line, problem))?;
    }
}

fn add(history: &mut History, event: &Edn) -> Result<(), LineError> {
    if !matches!(event, Edn::Map(_)) {
        return Err(LineError::Syntax("an event must be a map".to_owned()));
    }
    let is_transaction = matches!(event.get("f"), Some(Edn::Keyword(f)) if f == OPERATION);
    let is_client_function = is_transaction
        || matches!(event.get("f"), Some(Edn::Keyword(f)) if FUNCTIONS.contains(&f.as_str()));
    let process = match event.get("process") {
        Some(Edn::Int(number)) => u64::try_from(*number).map_err(|_| LineError::Field {
            name: ":process",
            wanted: "a non-negative number",
        })?,
        // Skip events of the nemesis and similar processes, but never a client's.
        Some(Edn::Keyword(name)) if name == "nemesis" || !is_client_function => return Ok(()),
        Some(_) => {
            return Err(LineError::Field {
                name: ":process",
                wanted: "a number",
            });
        }
        None => return Err(LineError::Missing(":process")),
    };
    if is_transaction {
        let kind = keyword(event, "type", ":type")?;
        return (history.transactions).add_edn(process, kind, event.get("value"));
    }
    let key = match event.get("key") {
        None => Bytes::new(),
        Some(key) => scalar(key).flatten().ok_or(LineError::Field {
            name: ":key",
            wanted: "a string or a number",
        })?,
    };
    let time_ns = match event.get("time") {
        Some(Edn::Int(time)) => u64::try_from(*time).ok(),
        _ => None,
    };
    JepsenEvent {
        process: Process::new(process),
        kind: keyword(event, "type", ":type")?,
        function: keyword(event, "f", ":f")?,
        key,
        value: event.get("value").unwrap_or(&Edn::Nil),
        has_error: event.get("error").is_some_and(|error| *error != Edn::Nil),
        time_ns,
    }
    .add_to(history)
}

fn keyword<'a>(event: &'a Edn, name: &str, shown: &'static str) -> Result<&'a str, LineError> {
    match event.get(name) {
        Some(Edn::Keyword(word)) => Ok(word),
        Some(_) => Err(LineError::Field {
            name: shown,
            wanted: "a keyword",
        }),
        None => Err(LineError::Missing(shown)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::operation::{Op, Outcome, Response};

    #[test]
    fn malformed_and_oversized_events_are_rejected() {
        let event = "{:process 0, :type :invoke, :f :read}";
        assert_eq!(
            parse(&format!("[{event}]"))
                .expect("valid")
                .operations()
                .len(),
            1
        );
        for (text, cause) in [
            (format!("[{event}"), "not closed"),
            (event.replace('0', ":p0"), ":process"),
            (
                format!("{{:value [{}", "0 ".repeat(3 << 20)),
                "too many values",
            ),
        ] {
            let why = parse(&text).expect_err(cause).to_string();
            assert!(why.contains(cause), "{why}");
        }
    }

    #[test]
    fn appends_and_gets_keep_their_keys_and_responses() {
        let history = parse(
            r#"{:process 0, :type :invoke, :f :append, :key "7", :value "x"}
               {:process :nemesis, :type :info, :f :start}
               {:process 0, :type :ok, :f :append, :key "7", :value "x"}
               {:process 0, :type :invoke, :f :get, :key "7", :value nil, :time 12}
               {:process 0, :type :ok, :f :get, :key "7", :value "x", :time 15}"#,
        )
        .expect("well formed");
        let [append, get] = history.operations() else {
            panic!("two operations")
        };
        assert_eq!(
            append.op,
            Op::Append {
                value: Bytes::from_static(b"x")
            }
        );
        assert_eq!(get.key, Bytes::from_static(b"7"));
        assert_eq!(get.end_time_ns, Some(15));
        let read = Response::Read {
            value: Some(Bytes::from_static(b"x")),
            version: None,
        };
        assert_eq!(get.outcome, Outcome::Ok(read));
    }

    #[test]
    fn an_error_names_the_line_of_the_invalid_map() {
        for (text, part) in [
            ("{:process 0, :type :invoke, :f :mystery}", "mystery"),
            ("{:process 0, :f :read}", ":type"),
            ("{:type :ok, :f :read}", ":process"),
            ("{:process 0, :type :ok, :f :read}", "did not invoke"),
            ("7", "a map"),
        ] {
            let error = parse(&format!("\n{text}")).expect_err(text).to_string();
            assert!(
                error.starts_with("line 2: ") && error.contains(part),
                "{error}"
            );
        }
    }
}
