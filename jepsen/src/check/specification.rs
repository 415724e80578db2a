//! Everything that a history can be held to, by the name that `--model` takes.

use std::fmt;
use std::str::FromStr;

use serde_json::Value;

use super::history::History;
use super::model::{Model, ModelError};
use super::property::PropertyReport;
use super::report::{Report, Verdict};
use super::{Options, bank, check_history, page, watch};

#[doc(hidden)]
pub use crate::compat::check_specification::*;

/// A model of single keys, or a property of something larger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Specification {
    /// Each key is linearizable.
    Keys(Model),
    /// Each page of a scan shows one moment of its shard.
    Scan,
    /// Watches tell every change once and in order.
    Watch,
    /// What batches move between accounts is never made or lost.
    Bank,
}

/// A name that is no specification's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is no model: it wants one of {all}", all = Specification::names())]
pub struct UnknownSpecification(String);

/// What came of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// Of single keys.
    Keys(Report),
    /// Of a property.
    Property(PropertyReport),
}

impl Specification {
    /// All of them, in the order of the documentation.
    pub const ALL: [Self; 7] = [
        Self::Keys(Model::Register),
        Self::Keys(Model::KvAppend),
        Self::Keys(Model::Counter),
        Self::Keys(Model::Catena),
        Self::Scan,
        Self::Watch,
        Self::Bank,
    ];

    /// The name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Keys(model) => model.name(),
            Self::Scan => "scan",
            Self::Watch => "watch",
            Self::Bank => "bank",
        }
    }

    /// All names, for people.
    #[must_use]
    pub fn names() -> String {
        Self::ALL.map(Self::name).join(", ")
    }

    /// Holds a history to it.
    ///
    /// # Errors
    /// When the history has operations that the model does not know.
    pub fn check(self, history: &History, options: &Options) -> Result<CheckResult, ModelError> {
        match self {
            Self::Keys(model) => check_history(history, model, options).map(CheckResult::Keys),
            Self::Scan => Ok(CheckResult::Property(page::check(history))),
            Self::Watch => Ok(CheckResult::Property(watch::check_history(history))),
            Self::Bank => Ok(CheckResult::Property(bank::check(history))),
        }
    }
}

impl fmt::Display for Specification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Specification {
    type Err = UnknownSpecification;

    fn from_str(name: &str) -> Result<Self, UnknownSpecification> {
        let mut all = Self::ALL.into_iter();
        all.find(|known| known.name() == name)
            .ok_or_else(|| UnknownSpecification(name.to_owned()))
    }
}

impl CheckResult {
    /// The verdict.
    #[must_use]
    pub const fn verdict(&self) -> Verdict {
        match self {
            Self::Keys(report) => report.verdict(),
            Self::Property(report) => report.verdict(),
        }
    }

    /// The verdict on the first line, then its reasons, ending with a line break.
    #[must_use]
    pub fn to_text(&self) -> String {
        match self {
            Self::Keys(report) => report.to_text(),
            Self::Property(report) => report.to_text(),
        }
    }

    /// The same as one JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        match self {
            Self::Keys(report) => report.to_json(),
            Self::Property(report) => report.to_json(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_specification_has_the_name_it_is_parsed_from() {
        for specification in Specification::ALL {
            assert_eq!(specification.name().parse(), Ok(specification));
        }
        assert!("set".parse::<Specification>().is_err());
    }
}
