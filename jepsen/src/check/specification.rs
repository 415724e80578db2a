//! All checks, by the names that `--model` accepts.

use std::fmt;
use std::str::FromStr;

use serde_json::Value;

use super::history::History;
use super::linearizability::model::{Model, ModelError};
use super::property::PropertyReport;
use super::report::{Report, Verdict};
use super::workload::{bank, lock, page, pipeline, watch};
use super::{Options, check_history, list_append};

/// A check: a single-key model, or a property that spans keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Specification {
    /// Each key is linearizable.
    Keys(Model),
    /// Each page of a scan is a snapshot of its shard.
    Scan,
    /// Watches deliver every change exactly once and in order.
    Watch,
    /// Transfers in batches conserve the total of all accounts.
    Bank,
    /// Operations that share a connection take effect in the order sent.
    Pipeline,
    /// A lock has one holder at a time, and its tokens rise.
    Lock,
    /// Transactions that append to lists and read them are strictly serializable.
    ListAppend,
}

/// The error for an unknown specification name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown model `{0}`: use one of {all}", all = Specification::names())]
pub struct UnknownSpecification(String);

/// The result of checking a [`Specification`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The result for a single-key model.
    Keys(Report),
    /// The result for a property.
    Property(PropertyReport),
}

impl Specification {
    /// All specifications, in the order of the documentation.
    pub const ALL: [Self; 10] = [
        Self::Keys(Model::Register),
        Self::Keys(Model::KvAppend),
        Self::Keys(Model::Counter),
        Self::Keys(Model::Catena),
        Self::Scan,
        Self::Watch,
        Self::Bank,
        Self::Pipeline,
        Self::Lock,
        Self::ListAppend,
    ];

    /// Returns the name used on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Keys(model) => model.name(),
            Self::Scan => "scan",
            Self::Watch => "watch",
            Self::Bank => "bank",
            Self::Pipeline => "pipeline",
            Self::Lock => "lock",
            Self::ListAppend => "list-append",
        }
    }

    /// Returns all names as a comma-separated list.
    #[must_use]
    pub fn names() -> String {
        Self::ALL.map(Self::name).join(", ")
    }

    /// Checks `history` against this specification.
    ///
    /// # Errors
    /// Fails if the history has an operation that the model does not support.
    pub fn check(self, history: &History, options: &Options) -> Result<CheckResult, ModelError> {
        match self {
            Self::Keys(model) => check_history(history, model, options).map(CheckResult::Keys),
            Self::Scan => Ok(CheckResult::Property(page::check(history))),
            Self::Watch => Ok(CheckResult::Property(watch::check_history(history))),
            Self::Bank => Ok(CheckResult::Property(bank::check(history))),
            Self::Pipeline => Ok(CheckResult::Property(pipeline::check(history))),
            Self::Lock => Ok(CheckResult::Property(lock::check(history))),
            Self::ListAppend => Ok(CheckResult::Property(list_append::check(
                &history.transactions,
            ))),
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
    /// Returns the verdict of the check: passed, violated or undecided.
    #[must_use]
    pub const fn verdict(&self) -> Verdict {
        match self {
            Self::Keys(report) => report.verdict(),
            Self::Property(report) => report.verdict(),
        }
    }

    /// Formats the verdict on the first line, followed by the details. Ends with a newline.
    #[must_use]
    pub fn to_text(&self) -> String {
        match self {
            Self::Keys(report) => report.to_text(),
            Self::Property(report) => report.to_text(),
        }
    }

    /// Returns the result as a JSON object.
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
