//! A recorded run in memory: operations in the order of their calls.
//!
//! Every format parser and every in-process recorder (the simulation) builds
//! its history through [`History::invoke`] and [`History::complete`], so the
//! rules of a well-formed history are kept in one place: a process has one
//! operation in flight; an answer fits its request; what is still open at the
//! end is *unknown*. A process may go on after an unknown outcome.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use catena_proto::ids::Seq;

use super::operation::{EventIndex, Op, Operation, Outcome, Process, Response};
use super::scan::{CompletedScan, Row, Scan};
use super::watch::WatchRecord;

#[doc(hidden)]
pub use crate::compat::check_history::*;

/// Most events that one history may hold: positions are 32-bit.
pub const EVENTS_MAX: u32 = u32::MAX - 1;

/// Clocks may be wrong by one part in so many (ρ, DESIGN §3.5).
const CLOCK_ERROR_PART: u64 = 1_000;

/// Why an event cannot follow the ones before it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// A process called while its last operation was open.
    #[error(
        "process {0} calls an operation while its last one is open: record `ok`, `fail` or `info` for that one first"
    )]
    StillOpen(u64),
    /// A process ended an operation that it had not called.
    #[error("process {0} ends an operation that it did not call: record its `invoke` first")]
    NotOpen(u64),
    /// The answer belongs to another kind of request.
    #[error("process {process} was answered something that is no answer to `{op}`")]
    WrongAnswer {
        /// The process.
        process: u64,
        /// The open operation's name.
        op: &'static str,
    },
    /// There is no room for another position.
    #[error("the history has more than {EVENTS_MAX} events: split it by key, and check each part")]
    TooLong,
}

/// A recorded run.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    /// The index of each process's open operation.
    open: BTreeMap<Process, usize>,
    moments: u32,
    scans: Vec<CompletedScan>,
    open_scans: BTreeMap<Process, (Scan, EventIndex)>,
    watches: Vec<WatchRecord>,
    /// The operations that each open batch consists of.
    open_batches: BTreeMap<Process, Range<usize>>,
    /// Values whose time will be over, by when that can be at the earliest, in nanoseconds.
    expiring: BTreeMap<(u64, usize), Expiring>,
    reads_not_checked: u64,
}

/// A value that was written with a time to live.
#[derive(Clone, Debug)]
struct Expiring {
    process: Process,
    key: Bytes,
    value: Bytes,
}

/// How a batch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// All changes were made, perhaps with this version.
    Written(Option<Seq>),
    /// A condition did not hold, so nothing was changed. Which one, and the version that its key had, if that is known.
    Mismatch(Option<usize>, Option<Seq>),
    /// Nothing was done and nothing will be.
    Failed,
    /// It may be done at any later time, whole, or never.
    Unknown,
}

impl History {
    /// An empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records that `process` calls `op` now; the recorder must do so *before* the request leaves.
    ///
    /// # Errors
    /// When the process has an operation in flight, or the history is full.
    pub fn invoke(
        &mut self,
        process: Process,
        key: Bytes,
        op: Op,
        time_ns: Option<u64>,
    ) -> Result<(), HistoryError> {
        self.expire(time_ns)?;
        let call = self.call(process)?;
        self.open.insert(process, self.operations.len());
        self.operations.push(Operation {
            process,
            key,
            op,
            call,
            end: None,
            outcome: Outcome::Unknown,
            call_time_ns: time_ns,
            end_time_ns: None,
        });
        Ok(())
    }

    /// Records how the operation in flight of `process` ended; the recorder must do so *after* the answer came.
    ///
    /// # Errors
    /// When the process has none in flight, the answer is no answer to it, or the history is full.
    pub fn complete(
        &mut self,
        process: Process,
        outcome: Outcome,
        time_ns: Option<u64>,
    ) -> Result<(), HistoryError> {
        let Some(&index) = self.open.get(&process) else {
            return Err(HistoryError::NotOpen(process.get()));
        };
        self.expire(time_ns)?;
        let end = self.next_moment()?;
        let Some(operation) = self.operations.get_mut(index) else {
            return Err(HistoryError::NotOpen(process.get()));
        };
        if let Outcome::Ok(answer) = &outcome
            && !answer.is_valid_for(&operation.op)
        {
            return Err(HistoryError::WrongAnswer {
                process: process.get(),
                op: operation.op.name(),
            });
        }
        operation.end = Some(end);
        operation.outcome = outcome;
        operation.end_time_ns = time_ns;
        self.open.remove(&process);
        Ok(())
    }

    /// The request that `process` has in flight.
    #[must_use]
    pub fn in_flight(&self, process: Process) -> Option<&Operation> {
        self.operations.get(*self.open.get(&process)?)
    }

    /// Records that `process` asks for several changes at once now: an operation for each key, with its condition.
    ///
    /// Each key is linearizable by itself if the batch is; that all changes are made together is
    /// another property ([`super::bank`]).
    ///
    /// # Errors
    /// As [`History::invoke`].
    pub fn invoke_batch(
        &mut self,
        process: Process,
        changes: Vec<(Bytes, Op)>,
        time_ns: Option<u64>,
    ) -> Result<(), HistoryError> {
        self.expire(time_ns)?;
        let call = self.call(process)?;
        let first = self.operations.len();
        self.operations
            .extend(changes.into_iter().map(|(key, op)| Operation {
                process,
                key,
                op,
                call,
                end: None,
                outcome: Outcome::Unknown,
                call_time_ns: time_ns,
                end_time_ns: None,
            }));
        let batch = first..self.operations.len();
        self.open_batches.insert(process, batch);
        Ok(())
    }

    /// Records how the batch of `process` ended.
    ///
    /// # Errors
    /// When the process has no batch in flight, or the history is full.
    pub fn complete_batch(
        &mut self,
        process: Process,
        end: BatchOutcome,
        time_ns: Option<u64>,
    ) -> Result<(), HistoryError> {
        self.expire(time_ns)?;
        let batch = self.open_batches.remove(&process);
        let batch = batch.ok_or(HistoryError::NotOpen(process.get()))?;
        let moment = self.next_moment()?;
        let operations = self.operations.get_mut(batch).unwrap_or_default();
        for (at, operation) in operations.iter_mut().enumerate() {
            operation.end = Some(moment);
            operation.end_time_ns = time_ns;
            let has_condition = matches!(operation.op, Op::Cas { .. });
            operation.outcome = match end {
                BatchOutcome::Written(version) => Outcome::Ok(match operation.op {
                    Op::Delete => Response::Deleted {
                        existed: None,
                        version: None,
                    },
                    Op::Incr { .. } => Response::Counted {
                        value: None,
                        version,
                    },
                    _ => Response::Written { version },
                }),
                BatchOutcome::Mismatch(Some(which), version) if which == at && has_condition => {
                    Outcome::Ok(Response::Mismatch { version })
                }
                BatchOutcome::Mismatch(..) | BatchOutcome::Failed => Outcome::Failed,
                BatchOutcome::Unknown => Outcome::Unknown,
            };
        }
        Ok(())
    }

    /// Records that the value which `process` is about to write at `time_ns` has a time to live.
    ///
    /// The store counts that time by its log, which is never faster than a clock. So from then on the key may
    /// be removed at any moment, if it still has the value: an operation that nobody is told about. Without
    /// a time in the history that may be at once.
    pub fn record_ttl(
        &mut self,
        process: Process,
        key: Bytes,
        value: Bytes,
        time_ns: Option<u64>,
        ttl_ms: u64,
    ) {
        let ttl_ns = ttl_ms.saturating_mul(1_000_000);
        let due = time_ns
            .unwrap_or(0)
            .saturating_add(ttl_ns - ttl_ns / CLOCK_ERROR_PART);
        let due = if time_ns.is_some() { due } else { 0 };
        let expiring = Expiring {
            process,
            key,
            value,
        };
        self.expiring.insert((due, self.operations.len()), expiring);
    }

    /// Adds the removals that have become possible by now.
    fn expire(&mut self, now_ns: Option<u64>) -> Result<(), HistoryError> {
        while let Some(next) = self.expiring.first_entry() {
            // Without times everything may have happened.
            if now_ns.is_some_and(|now| next.key().0 > now) {
                break;
            }
            let Expiring {
                process,
                key,
                value,
            } = next.remove();
            let call = self.next_moment()?;
            self.operations.push(Operation {
                process,
                key,
                op: Op::Expire { value },
                call,
                end: None,
                outcome: Outcome::Unknown,
                call_time_ns: now_ns,
                end_time_ns: None,
            });
        }
        Ok(())
    }

    /// Records that `process` begins a scan now.
    ///
    /// # Errors
    /// As [`History::invoke`].
    pub fn invoke_scan(&mut self, process: Process, scan: Scan) -> Result<(), HistoryError> {
        let call = self.call(process)?;
        self.open_scans.insert(process, (scan, call));
        Ok(())
    }

    /// Records the pages that the scan of `process` brought; `None` if it failed, or if they are not known.
    ///
    /// # Errors
    /// When the process scans nothing, or the history is full.
    pub fn complete_scan(
        &mut self,
        process: Process,
        pages: Option<Vec<Vec<Row>>>,
    ) -> Result<(), HistoryError> {
        let open = self.open_scans.remove(&process);
        let (scan, call) = open.ok_or(HistoryError::NotOpen(process.get()))?;
        let end = self.next_moment()?;
        match pages {
            None => self.reads_not_checked += 1,
            Some(pages) => self.scans.push(CompletedScan {
                process,
                scan,
                call,
                end,
                pages,
            }),
        }
        Ok(())
    }

    /// All scans that were answered, in the order of their ends.
    #[must_use]
    pub fn scans(&self) -> &[CompletedScan] {
        &self.scans
    }

    /// Records what a watch told, once it is over. It is no operation: whoever watches may do other things meanwhile.
    pub fn add_watch(&mut self, watched: WatchRecord) {
        self.watches.push(watched);
    }

    /// What watches told, in the order of their ends.
    #[must_use]
    pub fn watches(&self) -> &[WatchRecord] {
        &self.watches
    }

    /// The part of a history that is about keys with this prefix, for a verdict of its own.
    #[must_use]
    pub fn with_prefix(&self, prefix: &[u8]) -> Self {
        let operations = self.operations.iter();
        let scans = self.scans.iter();
        Self {
            operations: operations
                .filter(|operation| operation.key.starts_with(prefix))
                .cloned()
                .collect(),
            scans: scans
                .filter(|scanned| scanned.scan.from.starts_with(prefix))
                .cloned()
                .collect(),
            watches: self
                .watches
                .iter()
                .filter(|watched| watched.prefix.starts_with(prefix))
                .cloned()
                .collect(),
            moments: self.moments,
            ..Self::default()
        }
    }

    /// Counts a read that no checker understands, so that the report can say so.
    pub fn count_unchecked_read(&mut self) {
        self.reads_not_checked += 1;
    }

    /// How many reads [`History::count_unchecked_read`] counted.
    #[must_use]
    pub const fn reads_not_checked(&self) -> u64 {
        self.reads_not_checked
    }

    /// All operations in the order of their calls.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The operations of each key, in the order of their calls.
    #[must_use]
    pub fn by_key(&self) -> BTreeMap<&Bytes, Vec<&Operation>> {
        let mut keys: BTreeMap<&Bytes, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            keys.entry(&operation.key).or_default().push(operation);
        }
        keys
    }

    /// The moment of a call of `process`, which must have nothing in flight.
    fn call(&mut self, process: Process) -> Result<EventIndex, HistoryError> {
        let is_open = self.open.contains_key(&process)
            || self.open_scans.contains_key(&process)
            || self.open_batches.contains_key(&process);
        if is_open {
            return Err(HistoryError::StillOpen(process.get()));
        }
        self.next_moment()
    }

    fn next_moment(&mut self) -> Result<EventIndex, HistoryError> {
        if self.moments >= EVENTS_MAX {
            return Err(HistoryError::TooLong);
        }
        let moment = EventIndex::new(self.moments);
        self.moments += 1;
        Ok(moment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Bytes {
        Bytes::from_static(b"k")
    }

    #[test]
    fn a_process_has_one_operation_in_flight() {
        let p = Process::new(1);
        let mut history = History::new();
        history.invoke(p, key(), Op::Get, None).expect("first call");
        assert_eq!(
            history.invoke(p, key(), Op::Get, None),
            Err(HistoryError::StillOpen(1))
        );
        history
            .complete(p, Outcome::Unknown, None)
            .expect("its end");
        history
            .invoke(p, key(), Op::Get, None)
            .expect("goes on after an unknown outcome");
    }

    #[test]
    fn what_is_still_open_at_the_end_is_unknown() {
        let mut history = History::new();
        history
            .invoke(Process::new(1), key(), Op::Delete, None)
            .expect("call");
        assert_eq!(history.operations()[0].outcome, Outcome::Unknown);
        assert_eq!(history.operations()[0].end, None);
    }

    #[test]
    fn a_value_may_be_gone_once_its_time_is_over_and_not_before() {
        let p = Process::new(1);
        let second = |s: u64| Some(s * 1_000_000_000);
        let mut history = History::new();
        let value = Bytes::from_static(b"v");
        history.record_ttl(p, key(), value.clone(), second(1), 3_000);
        let put = Op::Put {
            value: value.clone(),
        };
        history.invoke(p, key(), put, second(1)).expect("call");
        let written = Outcome::Ok(Response::Written { version: None });
        history.complete(p, written, second(2)).expect("its end");
        assert_eq!(history.operations().len(), 1);
        history.invoke(p, key(), Op::Get, second(4)).expect("call");
        let ops: Vec<&Op> = history.operations().iter().map(|it| &it.op).collect();
        assert_eq!(ops[1..], [&Op::Expire { value }, &Op::Get]);
    }

    #[test]
    fn an_answer_of_another_kind_is_refused() {
        let p = Process::new(1);
        let mut history = History::new();
        history.invoke(p, key(), Op::Get, None).expect("call");
        let written = Outcome::Ok(Response::Written { version: None });
        assert_eq!(
            history.complete(p, written, None),
            Err(HistoryError::WrongAnswer {
                process: 1,
                op: "get"
            })
        );
        assert_eq!(
            history.complete(Process::new(2), Outcome::Failed, None),
            Err(HistoryError::NotOpen(2))
        );
    }
}
