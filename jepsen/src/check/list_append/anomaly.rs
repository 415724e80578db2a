//! The names of anomalies, and their descriptions.

use std::collections::BTreeMap;

use super::graph::{Cycle, Dependency};
use super::transactions::{Name, Status, Transactions};
use crate::check::property::PropertyReport;

/// Number of elements that a description shows of each list.
const ELEMENTS_SHOWN: usize = 8;

/// A violation of strict serializability. Reports list them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Anomaly {
    LostUpdate,
    LostAppend,
    AbortedRead,
    IntermediateRead,
    Duplicate,
    Garbage,
    Internal,
    TornAppends,
    IncompatibleOrder,
    WriteCycle,
    CircularFlow,
    ReadSkew,
    WriteSkew,
    LongFork,
    StaleRead,
    RealTime,
}

impl Anomaly {
    /// Returns the common name, and Adya's if there is one.
    const fn name(self) -> &'static str {
        match self {
            Self::LostUpdate => "lost update",
            Self::LostAppend => "lost append",
            Self::AbortedRead => "aborted read (G1a)",
            Self::IntermediateRead => "intermediate read (G1b)",
            Self::Duplicate => "duplicate element",
            Self::Garbage => "garbage read",
            Self::Internal => "internal inconsistency",
            Self::TornAppends => "torn appends",
            Self::IncompatibleOrder => "incompatible order",
            Self::WriteCycle => "write cycle (G0)",
            Self::CircularFlow => "circular information flow (G1c)",
            Self::ReadSkew => "read skew (G-single)",
            Self::WriteSkew => "write skew (G2-item)",
            Self::LongFork => "long fork (G-nonadjacent)",
            Self::StaleRead => "stale read",
            Self::RealTime => "real-time violation",
        }
    }

    fn of(cycle: &Cycle) -> Self {
        use Dependency::{ReadWrite, RealTime, WriteRead, WriteWrite};
        let edges: Vec<Dependency> = cycle.iter().map(|(_, edge)| *edge).collect();
        let is_miss = |at: usize| matches!(edges[at % edges.len()], ReadWrite(_));
        let misses = (0..edges.len()).filter(|at| is_miss(*at)).count();
        match (edges.contains(&RealTime), misses) {
            (true, 0) => Self::RealTime,
            (true, _) => Self::StaleRead,
            (false, 0) if edges.iter().any(|edge| matches!(edge, WriteRead(_))) => {
                Self::CircularFlow
            }
            (false, 0) => Self::WriteCycle,
            (false, 1) => match edges[..] {
                [ReadWrite(a), WriteWrite(b)] | [WriteWrite(a), ReadWrite(b)] if a == b => {
                    Self::LostUpdate
                }
                _ => Self::ReadSkew,
            },
            _ if (0..edges.len()).any(|at| is_miss(at) && is_miss(at + 1)) => Self::WriteSkew,
            _ => Self::LongFork,
        }
    }
}

/// The first description of each kind of anomaly, and the number of further ones.
pub(super) struct Findings<'a> {
    history: &'a Transactions,
    first: BTreeMap<Anomaly, String>,
    further: u64,
}

impl<'a> Findings<'a> {
    pub(super) const fn new(history: &'a Transactions) -> Self {
        Self {
            history,
            first: BTreeMap::new(),
            further: 0,
        }
    }

    /// Adds an anomaly of one key. `summary` may refer to the transactions `involved` in order.
    pub(super) fn add(&mut self, anomaly: Anomaly, key: Name, summary: &str, involved: &[usize]) {
        let history = self.history;
        self.describe(anomaly, || {
            let lines: String = involved.iter().map(|at| line(history, *at)).collect();
            format!("key {}: {summary}\n{lines}", history.text(key))
        });
    }

    pub(super) fn add_cycle(&mut self, cycle: &Cycle) {
        let history = self.history;
        self.describe(Anomaly::of(cycle), || {
            let mut text = "each of these transactions must precede the next\n".to_owned();
            for (from, _) in cycle {
                text += &line(history, *from);
            }
            for ((from, edge), (to, _)) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
                let reason = match *edge {
                    Dependency::WriteWrite(key) => {
                        format!("ww: T{to} appended to {} after T{from}", history.text(key))
                    }
                    Dependency::WriteRead(key) => {
                        format!("wr: T{to} read T{from}'s append to {}", history.text(key))
                    }
                    Dependency::ReadWrite(key) => {
                        format!("rw: T{from} missed T{to}'s append to {}", history.text(key))
                    }
                    Dependency::RealTime => format!("rt: T{from} ended before T{to} began"),
                };
                text += &format!("  T{from} -> T{to}  {reason}\n");
            }
            text
        });
    }

    fn describe(&mut self, anomaly: Anomaly, text: impl FnOnce() -> String) {
        self.further += u64::from(self.first.contains_key(&anomaly));
        self.first.entry(anomaly).or_insert_with(text);
    }

    pub(super) fn add_to(self, report: &mut PropertyReport) {
        for (anomaly, text) in self.first {
            report.add(format!("{}: {text}", anomaly.name()));
        }
        report.not_shown += self.further;
    }
}

fn line(history: &Transactions, index: usize) -> String {
    let transaction = &history.all()[index];
    let elements_max = (transaction.status == Status::Ok).then_some(ELEMENTS_SHOWN);
    format!(
        "  T{index}  p{}  {}  {}\n",
        transaction.process,
        transaction.status.event_type(),
        history.steps_text(&transaction.steps, elements_max)
    )
}
