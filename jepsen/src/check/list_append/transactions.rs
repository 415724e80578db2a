//! The transactions of a history, in invocation order.

use crate::check::fixed_map::{FixedMap, FixedSet};
use crate::check::history::HistoryError;
use crate::check::parse::LineError;

/// A key or an element: the index of its text in [`Transactions`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Name(u32);

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Append {
        key: Name,
        element: Name,
    },
    /// The list means nothing unless the transaction is [`Status::Ok`].
    Read {
        key: Name,
        list: Vec<Name>,
    },
}

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Ok,
    Failed,
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Transaction {
    pub(super) process: u64,
    pub(super) steps: Vec<Step>,
    pub(super) status: Status,
    /// The positions of the invocation and the completion among the events.
    pub(super) call: usize,
    pub(super) end: Option<usize>,
}

impl Transaction {
    /// Returns the key and element of each append.
    pub(super) fn appends(&self) -> impl Iterator<Item = (Name, Name)> {
        appends(&self.steps)
    }

    /// Returns the position of the completion, if that proves a commit.
    pub(super) fn acknowledged(&self) -> Option<usize> {
        self.end.filter(|_| self.status == Status::Ok)
    }
}

fn appends(steps: &[Step]) -> impl Iterator<Item = (Name, Name)> {
    steps.iter().filter_map(|step| match step {
        Step::Append { key, element } => Some((*key, *element)),
        Step::Read { .. } => None,
    })
}

/// The transactions of a history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transactions {
    all: Vec<Transaction>,
    /// The index of the transaction that each process has in flight.
    open: FixedMap<u64, usize>,
    appended: FixedSet<(Name, Name)>,
    /// Each name as EDN.
    texts: Vec<String>,
    names: FixedMap<String, Name>,
    events: usize,
}

impl Transactions {
    pub(super) fn all(&self) -> &[Transaction] {
        &self.all
    }

    pub(super) fn text(&self, name: Name) -> &str {
        &self.texts[name.0 as usize]
    }

    /// Returns the name of the key or element whose EDN is `text`.
    pub(super) fn name(&mut self, text: String) -> Result<Name, LineError> {
        if let Some(name) = self.names.get(&text) {
            return Ok(*name);
        }
        let name = Name(u32::try_from(self.texts.len()).map_err(|_| HistoryError::TooLong)?);
        self.texts.push(text.clone());
        self.names.insert(text, name);
        Ok(name)
    }

    /// Returns the number of keys that transactions append to.
    pub(crate) fn key_count(&self) -> usize {
        let keys: FixedSet<Name> = self.appended.iter().map(|(key, _)| *key).collect();
        keys.len()
    }

    pub(super) fn invoke(&mut self, process: u64, steps: Vec<Step>) -> Result<(), LineError> {
        if self.open.contains_key(&process) {
            return Err(HistoryError::StillOpen(process).into());
        }
        for (key, element) in appends(&steps) {
            if !self.appended.insert((key, element)) {
                return Err(LineError::Syntax(format!(
                    "{} is appended to {} again; use a new element for every append",
                    self.text(element),
                    self.text(key)
                )));
            }
        }
        self.open.insert(process, self.all.len());
        self.all.push(Transaction {
            process,
            steps,
            status: Status::Unknown,
            call: self.events,
            end: None,
        });
        self.events += 1;
        Ok(())
    }

    /// Completes the transaction of `process`. The `result` of a commit replaces its steps.
    pub(super) fn complete(
        &mut self,
        process: u64,
        status: Status,
        result: Option<Vec<Step>>,
    ) -> Result<(), LineError> {
        let index = self.open.remove(&process);
        let transaction = &mut self.all[index.ok_or(HistoryError::NotOpen(process))?];
        if let Some(steps) = result {
            if !appends(&steps).eq(transaction.appends()) {
                let why = "the appends of an `ok` must be those of its `invoke`";
                return Err(LineError::Syntax(why.into()));
            }
            transaction.steps = steps;
        }
        (transaction.status, transaction.end) = (status, Some(self.events));
        self.events += 1;
        Ok(())
    }
}
