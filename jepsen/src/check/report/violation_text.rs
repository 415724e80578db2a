//! Formats a violation as a table with one operation per line and its interval drawn in event
//! order.
//!
//! ```text
//! key "x": these 3 of 85 operations contradict each other, whatever the others did
//!
//!   p3  put "1"  ok   ├─┤
//!   p1  put "2"  ok       ├─┤
//!   p0  get      "1"          ├─┤  <- cannot be explained: the key could only hold "2"
//! ```

use super::{Role, Violation, outcome_text};
use crate::check::operation::{DisplayBytes, Operation, Outcome};

/// The maximum width of the interval drawing, in characters.
const SPAN_CHARS_MAX: usize = 60;

/// The maximum number of operations listed. The last ones are kept, since earlier ones only
/// establish the key's state.
const ROWS_SHOWN_MAX: usize = 40;

/// The maximum number of possible values listed.
const VALUES_SHOWN_MAX: usize = 6;

/// Formats a violation. Ends with a newline.
pub(in crate::check) fn violation(violation: &Violation) -> String {
    let needed = violation
        .rows
        .iter()
        .filter(|row| row.role != Role::Optional)
        .count();
    let mut text = format!("key {}: ", DisplayBytes(&violation.key));
    if needed == 0 {
        return text + "no order of its operations explains all responses\n";
    }
    text += &format!(
        "these {needed} of {} operations contradict each other, whatever the others did\n\n",
        violation.operations
    );
    let hidden = violation.rows.len().saturating_sub(ROWS_SHOWN_MAX);
    if hidden > 0 {
        text += &format!("  {hidden} earlier operations, then\n");
    }
    let rows = &violation.rows[hidden..];
    let operations: Vec<&Operation> = rows.iter().map(|row| &row.operation).collect();
    let scale = Scale::new(&operations);
    let cells: Vec<[String; 4]> = operations
        .iter()
        .map(|operation| {
            [
                operation.process.to_string(),
                operation.op.to_string(),
                outcome_text(&operation.outcome),
                scale.draw(operation),
            ]
        })
        .collect();
    let widths = [0, 1, 2, 3].map(|column| {
        cells
            .iter()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    });
    for (cells, row) in cells.iter().zip(rows) {
        let mut line = String::from(" ");
        for (cell, width) in cells.iter().zip(widths) {
            line += &format!(" {cell:<width$} ");
        }
        line += &match row.role {
            Role::Needed => String::new(),
            Role::Unexplained => format!(" <- cannot be explained{}", possible_values(violation)),
            Role::Optional => " (does not help, even later or never)".to_owned(),
        };
        text += line.trim_end();
        text += "\n";
    }
    if violation.optional_more > 0 {
        text += &format!(
            "  and {} earlier writes that do not help\n",
            violation.optional_more
        );
    }
    if !violation.is_least {
        text += "  (there may be a smaller contradiction: the search for it ran out of steps)\n";
    }
    text
}

fn possible_values(violation: &Violation) -> String {
    let Some(contents) = &violation.could_hold else {
        return String::new();
    };
    let mut values: Vec<String> = contents
        .iter()
        .map(|value| match value {
            Some(value) => DisplayBytes(value).to_string(),
            None => "nothing".to_owned(),
        })
        .collect();
    values.sort();
    let more = values.len().saturating_sub(VALUES_SHOWN_MAX);
    values.truncate(VALUES_SHOWN_MAX);
    match (values.is_empty(), more) {
        (true, _) => ": the operations before it already contradict each other".to_owned(),
        (false, 0) => format!(": the key could only hold {}", values.join(" or ")),
        (false, more) => {
            format!(
                ": the key could only hold {} or {more} other values",
                values.join(" or ")
            )
        }
    }
}

/// Maps the displayed events to evenly spaced columns, compressed if there are many.
struct Scale {
    events: Vec<u32>,
}

impl Scale {
    fn new(operations: &[&Operation]) -> Self {
        let mut events: Vec<u32> = operations
            .iter()
            .flat_map(|operation| [Some(operation.call), end(operation)])
            .flatten()
            .map(crate::check::operation::EventIndex::get)
            .collect();
        events.sort_unstable();
        Self { events }
    }

    fn column(&self, event: u32) -> usize {
        let rank = self.events.partition_point(|other| *other < event);
        let last = self.events.len().saturating_sub(1).max(1);
        if last * 2 < SPAN_CHARS_MAX {
            rank * 2
        } else {
            rank * (SPAN_CHARS_MAX - 1) / last
        }
    }

    fn draw(&self, operation: &Operation) -> String {
        let start = self.column(operation.call.get());
        let blank = " ".repeat(start);
        match end(operation) {
            Some(end) => {
                let width = self.column(end.get()).saturating_sub(start + 1);
                format!("{blank}├{}┤", "─".repeat(width))
            }
            None => {
                let last = self.events.last().map_or(start, |last| self.column(*last));
                format!("{blank}├{}╌>", "╌".repeat(last.saturating_sub(start + 1)))
            }
        }
    }
}

/// Returns the end of an operation's interval. An unknown outcome has none, since it may take
/// effect later.
fn end(operation: &Operation) -> Option<crate::check::operation::EventIndex> {
    match operation.outcome {
        Outcome::Ok(_) | Outcome::Failed => operation.end,
        Outcome::Unknown => None,
    }
}
