//! The events of transactions. JSON and EDN have the same structure:
//!
//! ```text
//! {"type":"ok","process":0,"op":"txn","value":[["append","x",2],["r","x",[1,2]]]}
//! {:type :ok, :process 0, :f :txn, :value [[:append "x" 2] [:r "x" [1 2]]]}
//! ```

use serde_json::Value;

use super::transactions::{Name, Status, Step, Transactions};
use crate::check::fixed_map::FixedMap;
use crate::check::format::edn::Edn;
use crate::check::parse::{self, LineError, ParseError};

/// The `op` or `:f` of a transaction.
pub(crate) const OPERATION: &str = "txn";

const INVALID_VALUE: LineError = LineError::Field {
    name: "value",
    wanted: "a list of [append KEY ELEMENT] and [r KEY LIST], with integers or strings as keys and \
             elements",
};

impl Status {
    /// Returns the `type` of a completion.
    pub(crate) const fn event_type(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Failed => "fail",
            Self::Unknown => "info",
        }
    }
}

impl Transactions {
    pub(in crate::check) fn add_json(
        &mut self,
        process: u64,
        kind: &str,
        value: Option<&Value>,
    ) -> Result<(), LineError> {
        self.add_edn(process, kind, value.map(from_json).as_ref())
    }

    pub(in crate::check) fn add_edn(
        &mut self,
        process: u64,
        kind: &str,
        value: Option<&Edn>,
    ) -> Result<(), LineError> {
        match kind {
            "invoke" => {
                let steps = self.parse_steps(value)?;
                self.invoke(process, steps)
            }
            "ok" => {
                let steps = self.parse_steps(value)?;
                self.complete(process, Status::Ok, Some(steps))
            }
            "fail" => self.complete(process, Status::Failed, None),
            "info" => self.complete(process, Status::Unknown, None),
            other => Err(LineError::Unsupported {
                what: "type",
                found: other.to_owned(),
            }),
        }
    }

    fn parse_steps(&mut self, value: Option<&Edn>) -> Result<Vec<Step>, LineError> {
        match value.ok_or(LineError::Missing("value"))? {
            Edn::Vector(steps) => steps.iter().map(|step| self.parse_step(step)).collect(),
            _ => Err(INVALID_VALUE),
        }
    }

    fn parse_step(&mut self, step: &Edn) -> Result<Step, LineError> {
        let Edn::Vector(parts) = step else {
            return Err(INVALID_VALUE);
        };
        let [Edn::Keyword(function) | Edn::Text(function), key, argument] = parts.as_slice() else {
            return Err(INVALID_VALUE);
        };
        let key = self.parse_name(key)?;
        let list = match (function.as_str(), argument) {
            ("append", element) => {
                let element = self.parse_name(element)?;
                return Ok(Step::Append { key, element });
            }
            ("r", Edn::Nil) => Vec::new(),
            ("r", Edn::Vector(list)) => {
                let names = list.iter().map(|element| self.parse_name(element));
                names.collect::<Result<_, _>>()?
            }
            _ => return Err(INVALID_VALUE),
        };
        Ok(Step::Read { key, list })
    }

    fn parse_name(&mut self, name: &Edn) -> Result<Name, LineError> {
        self.name(match name {
            Edn::Int(number) => number.to_string(),
            Edn::Keyword(word) => format!(":{word}"),
            Edn::Text(text) => Value::from(text.as_str()).to_string(),
            _ => return Err(INVALID_VALUE),
        })
    }

    /// Formats steps as EDN, with the last `elements_max` elements of each list, or with `nil` in
    /// place of the lists.
    pub(super) fn steps_text(&self, steps: &[Step], elements_max: Option<usize>) -> String {
        let step = |step: &Step| match (step, elements_max) {
            (Step::Append { key, element }, _) => {
                format!("[:append {} {}]", self.text(*key), self.text(*element))
            }
            (Step::Read { key, .. }, None) => format!("[:r {} nil]", self.text(*key)),
            (Step::Read { key, list }, Some(max)) => {
                let (hidden, shown) = list.split_at(list.len().saturating_sub(max));
                let ellipsis = hidden.first().map(|_| "...");
                let shown = shown.iter().map(|element| self.text(*element));
                let words: Vec<&str> = ellipsis.into_iter().chain(shown).collect();
                format!("[:r {} [{}]]", self.text(*key), words.join(" "))
            }
        };
        format!("[{}]", steps.iter().map(step).collect::<Vec<_>>().join(" "))
    }
}

fn from_json(value: &Value) -> Edn {
    match value {
        Value::Null => Edn::Nil,
        Value::String(text) => Edn::Text(text.clone()),
        Value::Array(items) => Edn::Vector(items.iter().map(from_json).collect()),
        other => (other.as_i64()).map_or_else(|| Edn::Word(other.to_string()), Edn::Int),
    }
}

/// Converts the transactions of a history to the EDN that Elle reads.
///
/// # Errors
/// Fails if `history` is not a valid history.
pub fn to_elle_history(history: &str) -> Result<String, ParseError> {
    let history = parse::parse(history, None)?;
    let history = &history.transactions;
    let mut events = Vec::new();
    // Jepsen never uses a process again after an unknown outcome.
    let (mut numbers, mut next_number) = (FixedMap::default(), 0_u64);
    for transaction in history.all() {
        let process = *numbers.entry(transaction.process).or_insert_with(|| {
            next_number += 1;
            next_number - 1
        });
        if transaction.status == Status::Unknown {
            numbers.remove(&transaction.process);
        }
        let mut add = |index: usize, kind: &str, elements_max| {
            let value = history.steps_text(&transaction.steps, elements_max);
            let fields = format!(":type :{kind}, :process {process}, :f :txn, :value {value}");
            events.push((index, format!("{{:index {index}, {fields}}}\n")));
        };
        add(transaction.call, "invoke", None);
        if let Some(end) = transaction.end {
            let elements_max = transaction.acknowledged().map(|_| usize::MAX);
            add(end, transaction.status.event_type(), elements_max);
        }
    }
    events.sort_unstable();
    Ok(events.into_iter().map(|(_, line)| line).collect())
}
