//! Transactions (K5): decide on what was read, commit on the condition that it still holds, and
//! decide again after a conflict.
//!
//! The first attempt reads each key's row by itself, since the conditions check them together. A
//! result without a commit has no such check, so it counts only if it was read at one revision.
//! After a conflict, the next attempt has a turn at the head, which delivers the rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use catena_client::Value;
use catena_client::internal::{Claim, Contender, Turn};
use futures::future::{BoxFuture, try_join_all};
use tokio::time::{Instant, timeout};

use super::check::{Reach, authorize, check_txn};
use super::compare::{holds, holds_without_keys, needs_value};
use super::{READ_ATTEMPTS_MAX, range};
use crate::budget::Charge;
use crate::call::Call;
use crate::error::{Error, Result};
use crate::index::{Key, Moment, Record};
use crate::lease;
use crate::limits::{KEY_BYTES_MAX, WRITE_TIMEOUT};
use crate::store::{Changes, Commit, Entry, Store};
use crate::wire::request_op::Request;
use crate::wire::response_op::Response;
use crate::wire::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse,
    RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, span,
};

/// The path that a transaction takes, with all results but those of its reads.
struct Path<'r> {
    succeeded: bool,
    /// Each step with the number of changes up to its end.
    steps: Vec<(Step<'r>, u16)>,
}

enum Step<'r> {
    Range(&'r RangeRequest),
    Put(Option<KeyValue>),
    Delete(DeleteRangeResponse),
    Txn(Path<'r>),
}

/// One decision on a transaction.
struct Attempt<'s, 'a> {
    store: &'s Store,
    charge: &'a mut Charge,
    /// The revision that is read, or `None` to read each key's latest row.
    revision: Option<i64>,
    /// The turn whose rows stand for the latest ones.
    turn: Option<&'a Turn>,
    /// The single keys that were read.
    keys: BTreeMap<Bytes, Option<Entry>>,
    deleted: BTreeSet<Bytes>,
    changes: Changes<'s>,
    /// The revisions that the reads on the path name.
    named_revisions: Vec<i64>,
}

pub(crate) async fn txn(
    call: &Call,
    request: &TxnRequest,
    charge: &mut Charge,
) -> Result<TxnResponse> {
    let reach = check_txn(request)?;
    authorize(call, request)?;
    for id in &reach.leases {
        Box::pin(lease::check_holder(call, *id)).await?;
    }
    let store = &*call.store;
    let mut attempts = 1;
    loop {
        let deciding = timeout(WRITE_TIMEOUT, decide(call, request, &reach, charge));
        let (path, revision, is_written) = deciding.await.map_err(|_| Error::TimedOut)??;
        // The reads of a write follow its commit, and need no condition (K6).
        match respond(store, path, revision, is_written, charge).await {
            Ok(response) => {
                let header = store.header(revision);
                return Ok(TxnResponse { header, ..response });
            }
            Err(error) if is_written => return Err(Error::Incomplete(error.to_string())),
            Err(Error::Purged) if attempts < READ_ATTEMPTS_MAX => attempts += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Returns the path and the revision of a transaction, and true if it has written that revision.
async fn decide<'r>(
    call: &Call,
    request: &'r TxnRequest,
    reach: &Reach<'_>,
    charge: &mut Charge,
) -> Result<(Path<'r>, i64, bool)> {
    let store = &*call.store;
    let may_write = reach.deletes_ranges || !reach.keys.is_empty();
    let is_ranged = may_write && (reach.deletes_ranges || reach.compares_ranges);
    let writing = store.writers.begin(&reach.keys);
    let since = Instant::now();
    let (mut contender, deadline) = (Contender::new(since), since + WRITE_TIMEOUT);
    // The rows for the next attempt's turn, and the time that it will need.
    let mut wanted = (writing.has_rival && !is_ranged).then(|| {
        let keys = || reach.keys.iter().copied();
        (claim_of_keys(store, keys(), keys()), Duration::ZERO)
    });
    let mut is_at_revision = is_ranged || !may_write;
    let mut ended_leases = BTreeSet::new();
    loop {
        *charge = call.charge();
        let mut turn = None;
        if let Some((claim, work)) = wanted.take() {
            turn = Box::pin(contender.take_turn(&store.client, &claim, work, deadline)).await;
            if is_ranged && turn.is_some() {
                store.namespace.counters.gates.inc();
            }
        }
        let began = Instant::now();
        let revision = if is_at_revision {
            Some(store.current_revision().await?)
        } else {
            None
        };
        let mut attempt = Attempt::new(store, charge, revision, turn.as_ref());
        let decided = attempt.run(request).await;
        let is_full = decided.is_ok() && attempt.changes.has_puts() && store.is_full()?;
        let path = match (decided, revision) {
            // The rows of a turn may never be committed, so no error may rest on them.
            (decided, None) if turn.is_some() && (is_full || decided.is_err()) => {
                is_at_revision = true;
                continue;
            }
            (Ok(path), _) if attempt.changes.count() > 0 => path,
            (Ok(path), Some(revision)) => return Ok((path, revision, false)),
            (Err(Error::Purged), _)
            | (Ok(_) | Err(Error::KeyNotFound | Error::Compacted | Error::FutureRevision), None) => {
                is_at_revision = true;
                continue;
            }
            (Err(error), _) => return Err(error),
        };
        if is_full {
            return Err(Error::NoSpace);
        }
        store.create().await?;
        let Attempt {
            mut changes, keys, ..
        } = attempt;
        match revision.filter(|_| is_ranged) {
            Some(revision) => changes.require_revision(revision),
            None => {
                for (key, entry) in &keys {
                    changes.require_key(key, entry.as_ref().map(|entry| entry.record.modified));
                }
            }
        }
        let work = began.elapsed();
        match changes.commit(turn).await? {
            Commit::Done(revision) => return Ok((path, revision, true)),
            Commit::Conflict if is_ranged => wanted = Some((claim_of_namespace(store), work)),
            Commit::Conflict => {
                let (written, read) = (reach.keys.iter().copied(), keys.keys().map(|key| &key[..]));
                wanted = Some((claim_of_keys(store, written, read), work));
            }
            Commit::LeaseEnded(id) => {
                Box::pin(lease::finish(store, id)).await?;
                // The decision may have rested on a key of that lease, which is gone now.
                if !ended_leases.insert(id) {
                    return Err(Error::LeaseNotFound);
                }
            }
        }
        is_at_revision = is_ranged;
    }
}

/// Returns the claim for a transaction of single keys.
fn claim_of_keys<'k>(
    store: &Store,
    written: impl Iterator<Item = &'k [u8]>,
    read: impl Iterator<Item = &'k [u8]>,
) -> Claim {
    // No row can have a longer name.
    let row = |key: &[u8]| (key.len() <= KEY_BYTES_MAX).then(|| store.rows().key(key));
    Claim {
        writes: written.filter_map(row).collect(),
        reads: read.filter_map(row).collect(),
        ranges: Vec::new(),
    }
}

/// K7: returns the claim for a transaction that depends on a range. Every write puts this row.
fn claim_of_namespace(store: &Store) -> Claim {
    Claim {
        writes: [store.rows().revision.clone()].into(),
        ..Claim::default()
    }
}

impl<'s, 'a> Attempt<'s, 'a> {
    fn new(
        store: &'s Store,
        charge: &'a mut Charge,
        revision: Option<i64>,
        turn: Option<&'a Turn>,
    ) -> Self {
        Self {
            store,
            charge,
            revision,
            turn,
            keys: BTreeMap::new(),
            deleted: BTreeSet::new(),
            changes: Changes::new(store),
            named_revisions: Vec::new(),
        }
    }

    async fn run<'r>(&mut self, request: &'r TxnRequest) -> Result<Path<'r>> {
        let path = self.follow(request).await;
        let checked = match path {
            Ok(path) if self.named_revisions.is_empty() => return Ok(path),
            Ok(path) => Box::pin(self.check_named_revisions()).await.map(|()| path),
            failed => failed,
        };
        // etcd reports a missing lease of an earlier put first.
        if self.revision.is_some()
            && let Err(Error::KeyNotFound | Error::Compacted | Error::FutureRevision) = checked
        {
            for id in self.changes.leases() {
                let lease = self.store.client.get(self.store.rows().lease(*id)).await?;
                lease.ok_or(Error::LeaseNotFound)?;
            }
        }
        checked
    }

    async fn check_named_revisions(&self) -> Result<()> {
        let current = match self.revision {
            Some(revision) => revision,
            None => self.store.current_revision().await?,
        };
        self.store.refresh_state().await?;
        let mut named = self.named_revisions.iter();
        named.try_for_each(|named| range::check_revision(self.store, *named, current))
    }

    fn follow<'f, 'r: 'f>(
        &'f mut self,
        request: &'r TxnRequest,
    ) -> BoxFuture<'f, Result<Path<'r>>> {
        Box::pin(async move {
            let compared = request.compare.iter();
            let compared = compared.filter(|compare| compare.range_end.is_empty());
            self.load(compared.map(|compare| &compare.key).collect())
                .await?;
            let mut succeeded = true;
            for compare in &request.compare {
                succeeded = succeeded && self.holds(compare).await?;
            }
            let ops = if succeeded {
                &request.success
            } else {
                &request.failure
            };
            let ops = ops.iter().filter_map(|op| op.request.as_ref());
            self.load(ops.clone().filter_map(written_key).collect())
                .await?;
            let mut steps = Vec::new();
            for op in ops {
                let step = match op {
                    Request::RequestRange(range) => {
                        self.named_revisions
                            .extend((range.revision > 0).then_some(range.revision));
                        Step::Range(range)
                    }
                    Request::RequestPut(put) => Step::Put(self.put(put)?),
                    Request::RequestDeleteRange(delete) => Step::Delete(self.delete(delete).await?),
                    Request::RequestTxn(nested) => Step::Txn(self.follow(nested).await?),
                };
                steps.push((step, self.changes.count()));
            }
            Ok(Path { succeeded, steps })
        })
    }

    /// Reads the keys that have not been read yet.
    async fn load(&mut self, mut keys: Vec<&Bytes>) -> Result<()> {
        let (store, revision, turn) = (self.store, self.revision, self.turn);
        keys.retain(|key| !self.keys.contains_key(*key));
        keys.sort_unstable();
        keys.dedup();
        let bytes = keys
            .iter()
            .map(|key| store.expected_bytes(key, revision.unwrap_or(i64::MAX)));
        let expected = bytes.sum::<Result<usize>>()?;
        self.charge.add(expected).await?;
        let read = |key| async move {
            let delivered = turn.and_then(|turn| delivered_row(store, turn, key));
            match (revision, delivered) {
                (Some(revision), _) => Box::pin(store.entry_at(key, revision)).await,
                (None, Some(row)) => store.entry_of(key, row.clone()),
                (None, None) => store.latest(key).await,
            }
        };
        let entries = try_join_all(Vec::from_iter(keys.iter().copied().map(read))).await?;
        let actual: usize = entries
            .iter()
            .flatten()
            .map(|entry| entry.value.len())
            .sum();
        self.charge.add(actual.saturating_sub(expected)).await?;
        self.keys.extend(keys.into_iter().cloned().zip(entries));
        Ok(())
    }

    fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.keys.get(key)?.as_ref()
    }

    /// Returns the point that a range is read at. A transaction with one always has a revision.
    fn moment(&self) -> Result<Moment> {
        let missing = || Error::Internal("a range is read without a revision".into());
        self.revision.map(Moment::after).ok_or_else(missing)
    }

    async fn holds(&mut self, compare: &Compare) -> Result<bool> {
        if !compare.range_end.is_empty() {
            return Box::pin(self.holds_on_range(compare)).await;
        }
        Ok(match self.entry(&compare.key) {
            Some(entry) => holds(compare, &entry.record, &entry.value),
            None => holds_without_keys(compare),
        })
    }

    async fn holds_on_range(&mut self, compare: &Compare) -> Result<bool> {
        let mut result = None;
        if needs_value(compare) {
            let request = RangeRequest {
                key: compare.key.clone(),
                range_end: compare.range_end.clone(),
                ..RangeRequest::default()
            };
            let mut charge = self.store.namespace.responses.charge();
            let kvs = range::read(self.store, &request, self.moment()?, &mut charge)
                .await?
                .kvs;
            let results = kvs
                .iter()
                .map(|kv| holds(compare, &Record::default(), &kv.value));
            result = results.reduce(|all, one| all && one);
        } else {
            let visit = |_: &Key, record: &Record| {
                if *result.insert(holds(compare, record, &[])) {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            };
            let span = span(&compare.key, &compare.range_end);
            self.store.walk(span, self.moment()?, visit).await?;
        }
        Ok(result.unwrap_or_else(|| holds_without_keys(compare)))
    }

    /// Adds a put, and returns the previous value if it is requested.
    fn put(&mut self, request: &PutRequest) -> Result<Option<KeyValue>> {
        let old = self.keys.get(&request.key).and_then(Option::as_ref);
        let mut value = request.value.clone();
        let mut lease = request.lease;
        if request.ignore_value {
            value = old.ok_or(Error::KeyNotFound)?.value.clone();
        }
        if request.ignore_lease {
            lease = old.ok_or(Error::KeyNotFound)?.record.lease;
        }
        self.changes.put(&request.key, old, value, lease)?;
        Ok(old
            .filter(|_| request.prev_kv)
            .cloned()
            .map(Entry::key_value))
    }

    async fn delete(&mut self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        let entries = if request.range_end.is_empty() {
            Vec::from_iter(self.entry(&request.key).cloned())
        } else {
            Box::pin(self.entries_to_delete(request)).await?
        };
        let mut response = DeleteRangeResponse::default();
        for entry in entries {
            if self.deleted.insert(entry.key.clone()) {
                self.changes.delete(&entry)?;
                response.deleted += 1;
                response
                    .prev_kvs
                    .extend(request.prev_kv.then(|| entry.key_value()));
            }
        }
        Ok(response)
    }

    /// Reads the keys of a range that are not deleted yet, if they fit into this revision.
    async fn entries_to_delete(&mut self, request: &DeleteRangeRequest) -> Result<Vec<Entry>> {
        let before = self.changes.footprint();
        let mut footprint = before;
        let mut records = Vec::new();
        let mut fits = true;
        let visit = |key: &Key, record: &Record| {
            if !self.deleted.contains(&key[..]) {
                fits = footprint.add(key, record.value_bytes as usize);
                records.push((key.clone(), *record));
            }
            if fits {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let span = span(&request.key, &request.range_end);
        self.store.walk(span, self.moment()?, visit).await?;
        if !fits {
            return Err(Error::RequestTooLarge);
        }
        self.charge.add(footprint.bytes - before.bytes).await?;
        self.store.entries(records).await
    }
}

fn delivered_row<'t>(store: &Store, turn: &'t Turn, key: &Bytes) -> Option<&'t Option<Value>> {
    turn.rows().get(&store.rows().key(key))
}

fn written_key(op: &Request) -> Option<&Bytes> {
    match op {
        Request::RequestPut(put) => Some(&put.key),
        Request::RequestDeleteRange(delete) if delete.range_end.is_empty() => Some(&delete.key),
        _ => None,
    }
}

/// Runs the reads of a path, and returns its response with an empty header.
fn respond<'a>(
    store: &'a Store,
    path: Path<'a>,
    revision: i64,
    is_written: bool,
    charge: &'a mut Charge,
) -> BoxFuture<'a, Result<TxnResponse>> {
    Box::pin(async move {
        let mut responses = Vec::with_capacity(path.steps.len());
        for (step, changes) in path.steps {
            let at = match (is_written, changes) {
                (false, _) => Moment::after(revision),
                // The position before a revision has the state of the previous one.
                (true, 0) => Moment::after(revision - 1),
                (true, _) => Moment { revision, changes },
            };
            let header = Some(ResponseHeader {
                revision: at.revision,
                ..ResponseHeader::default()
            });
            let response = Some(match step {
                Step::Range(request) => {
                    let at = range::moment_of(request, at);
                    let response = Box::pin(range::read(store, request, at, charge)).await?;
                    Response::ResponseRange(RangeResponse { header, ..response })
                }
                Step::Put(prev_kv) => Response::ResponsePut(PutResponse { header, prev_kv }),
                Step::Delete(response) => {
                    Response::ResponseDeleteRange(DeleteRangeResponse { header, ..response })
                }
                Step::Txn(path) => {
                    Response::ResponseTxn(respond(store, path, revision, is_written, charge).await?)
                }
            });
            responses.push(ResponseOp { response });
        }
        Ok(TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: path.succeeded,
            responses,
        })
    })
}
