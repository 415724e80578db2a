//! The result of a checker that verifies one property without a search.

use serde_json::{Value, json};

use super::report::Verdict;

/// The maximum number of violations that a report describes.
const SHOWN_MAX: usize = 5;

/// The result of checking one property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyReport {
    /// The property's name on the command line.
    pub name: &'static str,
    /// The plural noun for the checked items, such as "pages".
    pub things: &'static str,
    /// The number of checked items.
    pub looked_at: u64,
    /// Descriptions of the violations, each ending with a newline.
    pub breaches: Vec<String>,
    /// The number of further violations that are not described.
    pub not_shown: u64,
}

impl PropertyReport {
    pub(super) const fn new(name: &'static str, things: &'static str) -> Self {
        Self {
            name,
            things,
            looked_at: 0,
            breaches: Vec::new(),
            not_shown: 0,
        }
    }

    pub(super) fn add(&mut self, violation: String) {
        if self.breaches.len() < SHOWN_MAX {
            self.breaches.push(violation);
        } else {
            self.not_shown += 1;
        }
    }

    /// Returns the verdict. If no item was checked, it is undecided rather than a pass.
    #[must_use]
    pub const fn verdict(&self) -> Verdict {
        if !self.breaches.is_empty() {
            Verdict::NotLinearizable
        } else if self.looked_at == 0 {
            Verdict::Undecided
        } else {
            Verdict::Linearizable
        }
    }

    /// Formats the verdict on the first line, followed by the details. Ends with a newline.
    #[must_use]
    pub fn to_text(&self) -> String {
        let Self {
            name,
            things,
            looked_at,
            ..
        } = self;
        let mut text = format!(
            "{}\n  property {name}, {looked_at} {things}\n",
            self.verdict().name()
        );
        for violation in &self.breaches {
            text += "\n";
            text += violation;
        }
        if self.not_shown > 0 {
            text += &format!("\n{} more\n", self.not_shown);
        }
        text
    }

    /// Returns the report as a JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        json!({
            "verdict": self.verdict().name(),
            "model": self.name,
            "looked_at": self.looked_at,
            "violations": self.breaches,
            "violations_not_shown": self.not_shown,
        })
    }
}
