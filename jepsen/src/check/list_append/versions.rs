//! Infers the order of each key's appends from its longest read, and from that order the
//! dependencies between transactions. Reports the anomalies that need no cycle.
//!
//! A transaction with an unknown outcome has committed if one of its appends was read. Otherwise
//! it is left out, which is the choice with the fewest dependencies.

use std::collections::BTreeMap;

use super::anomaly::{Anomaly, Findings};
use super::graph::{Dependency, Graph};
use super::transactions::{Name, Status, Step, Transaction, Transactions};
use crate::check::fixed_map::{FixedMap, FixedSet};

#[derive(Clone, Copy)]
struct Append {
    writer: usize,
    /// The writer's previous element for this key.
    previous: Option<Name>,
    /// True for the writer's last append to this key.
    is_last: bool,
}

/// The state of a key before a committed transaction, as that transaction read it.
struct Read<'a> {
    reader: usize,
    list: &'a [Name],
    /// True if the reader also appends to the key.
    is_update: bool,
}

#[derive(Default)]
struct Key<'a> {
    appends: BTreeMap<Name, Append>,
    reads: Vec<Read<'a>>,
    /// The longest list that was read, and its reader.
    order: &'a [Name],
    order_reader: usize,
}

/// A transaction's own knowledge of a key.
#[derive(Default)]
struct View<'a> {
    before: Option<&'a [Name]>,
    appended: Vec<Name>,
}

/// Returns the graph of the ww, wr and rw dependencies.
pub(super) fn dependencies(history: &Transactions, findings: &mut Findings<'_>) -> Graph {
    let all = history.all();
    let mut keys = BTreeMap::new();
    for (index, transaction) in all.iter().enumerate() {
        collect(index, transaction, &mut keys, findings);
    }
    let mut is_committed: Vec<bool> = all.iter().map(|t| t.status == Status::Ok).collect();
    // A key whose order is itself wrong would add only misleading cycles.
    keys.retain(|name, key| key.check_order(*name, history, findings));
    for key in keys.values() {
        for element in key.order {
            is_committed[key.appends[element].writer] = true;
        }
    }
    let mut graph = Graph::new(all.len());
    for (name, key) in &mut keys {
        key.check_reads(*name, findings);
        key.add_observed(*name, &mut graph);
        let writers = key.unobserved_writers(*name, all, &is_committed, findings);
        key.add_unobserved(*name, &writers, &mut graph);
    }
    graph
}

/// Adds the appends and reads of a transaction to `keys`, and checks them against each other.
fn collect<'a>(
    index: usize,
    transaction: &'a Transaction,
    keys: &mut BTreeMap<Name, Key<'a>>,
    findings: &mut Findings<'_>,
) {
    let mut views: BTreeMap<Name, View<'a>> = BTreeMap::new();
    for step in &transaction.steps {
        match step {
            Step::Append { key, element } => views.entry(*key).or_default().appended.push(*element),
            Step::Read { key, list } if transaction.status == Status::Ok => {
                let view = views.entry(*key).or_default();
                let before = list.strip_suffix(view.appended.as_slice());
                if before.is_none() || view.before.is_some_and(|first| Some(first) != before) {
                    let summary = "a read contradicts the transaction's earlier operations";
                    findings.add(Anomaly::Internal, *key, summary, &[index]);
                    continue;
                }
                view.before = before;
                let key = keys.entry(*key).or_default();
                if list.len() > key.order.len() {
                    (key.order, key.order_reader) = (list, index);
                }
            }
            Step::Read { .. } => {}
        }
    }
    for (name, view) in views {
        let key = keys.entry(name).or_default();
        for (at, element) in view.appended.iter().enumerate() {
            let append = Append {
                writer: index,
                previous: view.appended[..at].last().copied(),
                is_last: at + 1 == view.appended.len(),
            };
            key.appends.insert(*element, append);
        }
        let Some(list) = view.before else { continue };
        if view.appended.first().is_some_and(|own| list.contains(own)) {
            let summary = "a read has an element that the transaction appends later";
            findings.add(Anomaly::Internal, name, summary, &[index]);
            continue;
        }
        key.reads.push(Read {
            reader: index,
            list,
            is_update: !view.appended.is_empty(),
        });
    }
}

impl Key<'_> {
    /// Returns true if appends that may have committed explain the longest read.
    fn check_order(&self, name: Name, history: &Transactions, findings: &mut Findings<'_>) -> bool {
        let (mut seen, reader) = (FixedSet::default(), self.order_reader);
        for (at, element) in self.order.iter().enumerate() {
            let text = history.text(*element);
            let Some(append) = self.appends.get(element) else {
                let summary = format!("nobody appended {text}");
                findings.add(Anomaly::Garbage, name, &summary, &[reader]);
                return false;
            };
            let (anomaly, problem) = if !seen.insert(*element) {
                (Anomaly::Duplicate, "was appended once and read twice")
            } else if history.all()[append.writer].status == Status::Failed {
                (Anomaly::AbortedRead, "was read, but its append failed")
            } else if append.previous.is_some()
                && append.previous.as_ref() != self.order[..at].last()
            {
                let problem = "does not directly follow its transaction's previous append";
                (Anomaly::TornAppends, problem)
            } else {
                continue;
            };
            let summary = format!("{text} {problem}");
            findings.add(anomaly, name, &summary, &[append.writer, reader]);
            return false;
        }
        true
    }

    /// Reports and removes the reads that no state between two transactions explains.
    fn check_reads(&mut self, name: Name, findings: &mut Findings<'_>) {
        let mut updaters = FixedMap::default();
        for read in self.reads.iter().filter(|read| read.is_update) {
            if let Some(other) = updaters.insert(read.list, read.reader) {
                let summary = "both transactions read the same list, and appended to it";
                findings.add(Anomaly::LostUpdate, name, summary, &[other, read.reader]);
            }
        }
        self.reads.retain(|read| {
            if !self.order.starts_with(read.list) {
                let summary = "neither list is a prefix of the other";
                let involved = [read.reader, self.order_reader];
                findings.add(Anomaly::IncompatibleOrder, name, summary, &involved);
                return false;
            }
            let last = read.list.last().map(|element| self.appends[element]);
            let Some(append) = last.filter(|append| !append.is_last) else {
                return true;
            };
            let summary = "the second transaction read only some appends of the first";
            let involved = [append.writer, read.reader];
            findings.add(Anomaly::IntermediateRead, name, summary, &involved);
            false
        });
    }

    fn writer(&self, element: Option<&Name>) -> Option<usize> {
        element.map(|element| self.appends[element].writer)
    }

    /// Adds the dependencies on appends that were read.
    fn add_observed(&self, name: Name, graph: &mut Graph) {
        for pair in self.order.windows(2) {
            let [earlier, later] = [0, 1].map(|at| self.appends[&pair[at]].writer);
            graph.add(earlier, later, Dependency::WriteWrite(name));
        }
        for read in &self.reads {
            if let Some(writer) = self.writer(read.list.last()) {
                graph.add(writer, read.reader, Dependency::WriteRead(name));
            }
            if let Some(writer) = self.writer(self.order.get(read.list.len())) {
                graph.add(read.reader, writer, Dependency::ReadWrite(name));
            }
        }
    }

    /// Returns, in ascending order, the committed transactions with an append that nobody read.
    /// Reports and omits those that were acknowledged before a read began.
    fn unobserved_writers(
        &self,
        name: Name,
        all: &[Transaction],
        is_committed: &[bool],
        findings: &mut Findings<'_>,
    ) -> Vec<usize> {
        let observed: FixedSet<Name> = self.order.iter().copied().collect();
        let unobserved = self.appends.iter().filter(|(element, append)| {
            append.is_last && is_committed[append.writer] && !observed.contains(*element)
        });
        let mut writers: Vec<usize> = unobserved.map(|(_, append)| append.writer).collect();
        writers.sort_unstable();
        // Reads are in invocation order.
        if let Some(latest) = self.reads.last() {
            writers.retain(|writer| {
                let end = all[*writer].acknowledged();
                let is_lost = end.is_some_and(|end| end < all[latest.reader].call);
                if is_lost {
                    let summary = "an append was acknowledged, but no later read has it";
                    let involved = [*writer, latest.reader];
                    findings.add(Anomaly::LostAppend, name, summary, &involved);
                }
                !is_lost
            });
        }
        writers
    }

    /// Adds the dependencies on `writers`, which follow the whole order and all its readers.
    fn add_unobserved(&self, name: Name, writers: &[usize], graph: &mut Graph) {
        if writers.is_empty() {
            return;
        }
        let junction = graph.add_junction();
        for writer in writers {
            if let Some(last) = self.writer(self.order.last()) {
                graph.add(last, *writer, Dependency::WriteWrite(name));
            }
            graph.add(junction, *writer, Dependency::ReadWrite(name));
        }
        let complete = |read: &&Read<'_>| read.list.len() == self.order.len();
        let (updates, others): (Vec<&Read<'_>>, Vec<&Read<'_>>) =
            (self.reads.iter().filter(complete)).partition(|read| read.is_update);
        for read in others {
            graph.add(read.reader, junction, Dependency::ReadWrite(name));
        }
        // The junction would lead an updater back to itself. A second one is a lost update, which
        // has been reported.
        if let Some(read) = updates.first() {
            for writer in writers {
                graph.add(read.reader, *writer, Dependency::ReadWrite(name));
            }
        }
    }
}
