//! An in-memory history: the operations of a run in invocation order.
//!
//! All parsers and the simulation build histories through [`History::invoke`] and
//! [`History::complete`], so well-formedness is enforced in one place: a process has at most one
//! operation in flight, a response must match its request, and an operation that never completes
//! has an unknown outcome. A process may continue after an unknown outcome.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use catena_proto::ids::Seq;

use super::list_append::transactions::Transactions;
use super::operation::{EventIndex, Op, Operation, Outcome, Process, Response};
use super::workload::lock::{LockOp, LockOperation, LockResponse};
use super::workload::scan::{CompletedScan, Row, Scan};
use super::workload::watch::WatchRecord;

/// The maximum number of events in a history; event indices have 32 bits.
pub const EVENTS_MAX: u32 = u32::MAX - 1;

/// The reciprocal of the clock drift bound ρ: clock rates differ by at most 1 in 1,000.
const CLOCK_DRIFT_DIVISOR: u64 = 1_000;

/// A reason why an event is inconsistent with the events before it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// A process invoked an operation while its previous one was in flight.
    #[error(
        "process {0} invokes an operation while its previous one is open: record `ok`, `fail` \
         or `info` for that one first"
    )]
    StillOpen(u64),
    /// A process completed an operation that it had not invoked.
    #[error("process {0} completes an operation that it did not invoke: record its `invoke` first")]
    NotOpen(u64),
    /// The response is for a different kind of request.
    #[error("the response to process {process} is not valid for `{op}`")]
    WrongAnswer {
        /// The number of the process that received the response.
        process: u64,
        /// The name of the operation in flight.
        op: &'static str,
    },
    /// The history already has [`EVENTS_MAX`] events.
    #[error("the history has more than {EVENTS_MAX} events: split it by key, and check each part")]
    TooLong,
}

/// The operations, scans and watches that clients recorded during a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    /// The index in `operations` of the operation that each process has in flight.
    open: BTreeMap<Process, usize>,
    event_count: u32,
    scans: Vec<CompletedScan>,
    open_scans: BTreeMap<Process, (Scan, EventIndex)>,
    watches: Vec<WatchRecord>,
    /// The range of `operations` that belongs to the batch that each process has in flight.
    open_batches: BTreeMap<Process, Range<usize>>,
    /// Values with a TTL, by the earliest time at which they can expire, in nanoseconds.
    expiring: BTreeMap<(u64, usize), Expiring>,
    reads_not_checked: u64,
    pipelined: Vec<(EventIndex, EventIndex)>,
    lock_operations: Vec<LockOperation>,
    /// The index in `lock_operations` of the operation that each process has in flight.
    open_locks: BTreeMap<Process, usize>,
    pub(crate) transactions: Transactions,
}

/// A value that was written with a TTL.
#[derive(Clone, Debug)]
struct Expiring {
    process: Process,
    key: Bytes,
    value: Bytes,
}

/// The outcome of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchCompletion {
    /// All changes were applied, with this version if it is known.
    Written(Option<Seq>),
    /// A condition failed, so nothing changed. Holds the index of the change with that condition
    /// and the version of its key, if known.
    Mismatch(Option<usize>, Option<Seq>),
    /// The batch was not applied and never will be.
    Failed,
    /// The batch may be applied atomically at any later time, or never.
    Unknown,
}

impl History {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records that `process` invokes `op`. Must be called *before* the request is sent.
    ///
    /// # Errors
    /// Fails if the process has an operation in flight, or the history is full.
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

    /// Records the outcome of the operation that `process` has in flight. Must be called *after*
    /// the response has arrived.
    ///
    /// # Errors
    /// Fails if the process has no operation in flight, the response does not match the request, or
    /// the history is full.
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
        let end = self.next_event()?;
        let Some(operation) = self.operations.get_mut(index) else {
            return Err(HistoryError::NotOpen(process.get()));
        };
        if let Outcome::Ok(response) = &outcome
            && !response.is_valid_for(&operation.op)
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

    /// Returns the single-key operation that `process` has in flight.
    #[must_use]
    pub fn in_flight(&self, process: Process) -> Option<&Operation> {
        self.operations.get(*self.open.get(&process)?)
    }

    /// Records that the operation of `later` was sent behind that of `earlier`, on one connection.
    /// Returns false unless both are in flight and were invoked in that order.
    pub(super) fn record_behind(&mut self, earlier: Process, later: Process) -> bool {
        let call = |process| Some(self.in_flight(process)?.call);
        let calls = call(earlier).zip(call(later)).filter(|(a, b)| a < b);
        self.pipelined.extend(calls);
        calls.is_some()
    }

    /// Returns the invocations of each two operations that followed each other on a connection.
    pub(super) fn pipelined(&self) -> &[(EventIndex, EventIndex)] {
        &self.pipelined
    }

    /// Records that `process` invokes a batch, as one operation per key with that key's condition.
    ///
    /// If the batch is linearizable, so is each key. [`super::workload::bank`] checks atomicity.
    ///
    /// # Errors
    /// See [`History::invoke`].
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

    /// Records the outcome of the batch that `process` has in flight.
    ///
    /// # Errors
    /// Fails if the process has no batch in flight, or the history is full.
    pub fn complete_batch(
        &mut self,
        process: Process,
        end: BatchCompletion,
        time_ns: Option<u64>,
    ) -> Result<(), HistoryError> {
        self.expire(time_ns)?;
        let batch = self.open_batches.remove(&process);
        let batch = batch.ok_or(HistoryError::NotOpen(process.get()))?;
        let event_no = self.next_event()?;
        let operations = self.operations.get_mut(batch).unwrap_or_default();
        for (at, operation) in operations.iter_mut().enumerate() {
            operation.end = Some(event_no);
            operation.end_time_ns = time_ns;
            let has_condition = matches!(operation.op, Op::Cas { .. });
            operation.outcome = match end {
                BatchCompletion::Written(version) => Outcome::Ok(match operation.op {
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
                BatchCompletion::Mismatch(Some(which), version) if which == at && has_condition => {
                    Outcome::Ok(Response::Mismatch { version })
                }
                BatchCompletion::Mismatch(..) | BatchCompletion::Failed => Outcome::Failed,
                BatchCompletion::Unknown => Outcome::Unknown,
            };
        }
        Ok(())
    }

    /// Records that the value which `process` is about to write at `time_ns` has a TTL.
    ///
    /// The store measures a TTL in log time, which never runs faster than a clock. Once the TTL has
    /// passed, the store may therefore delete the key at any time if it still has this value; the
    /// history gets an [`Op::Expire`] with an unknown outcome. Without `time_ns` the key may expire
    /// immediately.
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
            .saturating_add(ttl_ns - ttl_ns / CLOCK_DRIFT_DIVISOR);
        let due = if time_ns.is_some() { due } else { 0 };
        let expiring = Expiring {
            process,
            key,
            value,
        };
        self.expiring.insert((due, self.operations.len()), expiring);
    }

    /// Adds an [`Op::Expire`] for each TTL that may have passed by `now_ns`.
    fn expire(&mut self, now_ns: Option<u64>) -> Result<(), HistoryError> {
        while let Some(next) = self.expiring.first_entry() {
            // Without a timestamp, any TTL may have passed.
            if now_ns.is_some_and(|now| next.key().0 > now) {
                break;
            }
            let Expiring {
                process,
                key,
                value,
            } = next.remove();
            let call = self.next_event()?;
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

    /// Records that `process` invokes a scan.
    ///
    /// # Errors
    /// See [`History::invoke`].
    pub fn invoke_scan(&mut self, process: Process, scan: Scan) -> Result<(), HistoryError> {
        let call = self.call(process)?;
        self.open_scans.insert(process, (scan, call));
        Ok(())
    }

    /// Records the pages that the scan of `process` returned; `None` if it failed or they are
    /// unknown.
    ///
    /// # Errors
    /// Fails if the process has no scan in flight, or the history is full.
    pub fn complete_scan(
        &mut self,
        process: Process,
        pages: Option<Vec<Vec<Row>>>,
    ) -> Result<(), HistoryError> {
        let open = self.open_scans.remove(&process);
        let (scan, call) = open.ok_or(HistoryError::NotOpen(process.get()))?;
        let end = self.next_event()?;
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

    /// Returns the scans that returned pages, in completion order.
    #[must_use]
    pub fn scans(&self) -> &[CompletedScan] {
        &self.scans
    }

    /// Records the changes that a finished watch delivered. A watch is not an operation, so its
    /// process may run operations meanwhile.
    pub fn add_watch(&mut self, watched: WatchRecord) {
        self.watches.push(watched);
    }

    /// Returns the recorded watches, in completion order.
    #[must_use]
    pub fn watches(&self) -> &[WatchRecord] {
        &self.watches
    }

    /// Records that `process` invokes an operation on the lock `key`.
    pub(super) fn invoke_lock(
        &mut self,
        process: Process,
        key: Bytes,
        op: LockOp,
        ttl_ms: Option<u64>,
        time_ns: Option<u64>,
    ) -> Result<(), HistoryError> {
        let call = self.call(process)?;
        self.open_locks.insert(process, self.lock_operations.len());
        self.lock_operations.push(LockOperation {
            process,
            key,
            op,
            ttl_ms,
            call,
            call_time_ns: time_ns,
            end_time_ns: None,
            end: None,
        });
        Ok(())
    }

    /// Records the end of the `op` that `process` has in flight; without a response if it failed.
    pub(super) fn complete_lock(
        &mut self,
        process: Process,
        op: LockOp,
        response: Option<LockResponse>,
        time_ns: Option<u64>,
    ) -> Result<(), HistoryError> {
        let end = self.next_event()?;
        let open = self.open_locks.remove(&process);
        let open = open.and_then(|at| self.lock_operations.get_mut(at));
        let open = open.filter(|operation| operation.op == op);
        let operation = open.ok_or(HistoryError::NotOpen(process.get()))?;
        operation.end = response.map(|response| (end, response));
        operation.end_time_ns = time_ns;
        Ok(())
    }

    /// Returns the operations on locks in invocation order.
    pub(crate) fn lock_operations(&self) -> &[LockOperation] {
        &self.lock_operations
    }

    /// Returns the operations, scans and watches on keys with `prefix`, to be checked separately.
    #[must_use]
    pub fn with_prefix(&self, prefix: &[u8]) -> Self {
        let operations = self.operations.iter();
        let (scans, locks) = (self.scans.iter(), self.lock_operations.iter());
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
            event_count: self.event_count,
            pipelined: self.pipelined.clone(),
            lock_operations: locks
                .filter(|operation| operation.key.starts_with(prefix))
                .cloned()
                .collect(),
            ..Self::default()
        }
    }

    /// Counts a read that no checker can verify, so that the report can mention it.
    pub fn count_unchecked_read(&mut self) {
        self.reads_not_checked += 1;
    }

    /// Returns the number of reads that no checker can verify.
    #[must_use]
    pub const fn reads_not_checked(&self) -> u64 {
        self.reads_not_checked
    }

    /// Returns all operations in invocation order.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Returns the operations of each key in invocation order.
    #[must_use]
    pub fn by_key(&self) -> BTreeMap<&Bytes, Vec<&Operation>> {
        let mut keys: BTreeMap<&Bytes, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            keys.entry(&operation.key).or_default().push(operation);
        }
        keys
    }

    /// Allocates the event index for an invocation by `process`, which must be idle.
    fn call(&mut self, process: Process) -> Result<EventIndex, HistoryError> {
        let is_open = self.open.contains_key(&process)
            || self.open_scans.contains_key(&process)
            || self.open_locks.contains_key(&process)
            || self.open_batches.contains_key(&process);
        if is_open {
            return Err(HistoryError::StillOpen(process.get()));
        }
        self.next_event()
    }

    fn next_event(&mut self) -> Result<EventIndex, HistoryError> {
        if self.event_count >= EVENTS_MAX {
            return Err(HistoryError::TooLong);
        }
        let event_no = EventIndex::new(self.event_count);
        self.event_count += 1;
        Ok(event_no)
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
            .expect("a completion");
        history
            .invoke(p, key(), Op::Get, None)
            .expect("a process may continue after an unknown outcome");
    }

    #[test]
    fn an_operation_without_a_completion_is_unknown() {
        let mut history = History::new();
        history
            .invoke(Process::new(1), key(), Op::Delete, None)
            .expect("call");
        assert_eq!(history.operations()[0].outcome, Outcome::Unknown);
        assert_eq!(history.operations()[0].end, None);
    }

    #[test]
    fn a_value_may_expire_only_after_its_ttl() {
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
        history
            .complete(p, written, second(2))
            .expect("a completion");
        assert_eq!(history.operations().len(), 1);
        history.invoke(p, key(), Op::Get, second(4)).expect("call");
        let ops: Vec<&Op> = history
            .operations()
            .iter()
            .map(|operation| &operation.op)
            .collect();
        assert_eq!(ops[1..], [&Op::Expire { value }, &Op::Get]);
    }

    #[test]
    fn a_response_of_another_kind_is_rejected() {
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
