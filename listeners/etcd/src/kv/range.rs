//! Reads of a range. The index knows the size of a response before any value is read, so one in key
//! order is sent page by page, whatever its size.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use catena_proto::range::{KeyRange, key_after};
use catena_shares::{Party, REQUEST_COST, Share};
use futures::StreamExt;
use prost::{Message, length_delimiter_len};
use tokio::time::timeout;

use super::READ_ATTEMPTS_MAX;
use super::check::check_range;
use super::values::first_by_value;
use crate::budget::{Charge, Chunk};
use crate::call::{Call, Reply};
use crate::error::{Error, Result};
use crate::index::{HistoryPoint, Key, Record};
use crate::limits::{PAGE_BYTES, PIN_WAIT, WAIT_TIMEOUT};
use crate::store::{Entry, Pin, Store};
use crate::wire::range_request::{SortOrder, SortTarget};
use crate::wire::{KeyValue, RangeRequest, RangeResponse, put_fields, put_prefix, span};

/// The memory of a key on its way into a response, beside its encoding.
pub(super) const ENTRY_BYTES: usize = 256;
/// The most keys of a small range. It is selected without a wait, since it takes next to no time or
/// memory.
const SMALL_KEYS_MAX: i64 = 64;
/// The cost of visiting a key in the index.
const VISIT_COST: usize = REQUEST_COST / 32;
/// The largest message that a gRPC client can accept.
pub(crate) const GRPC_BYTES_MAX: usize = i32::MAX as usize;

/// The keys that a request returns in key order.
#[derive(Debug, Default)]
struct Selection {
    /// The first selected keys, up to one page.
    page: Vec<(Key, Record)>,
    /// The number of selected keys, and the size of their encoding.
    keys: usize,
    bytes: usize,
    count: i64,
    more: bool,
}

/// Handles a call of `Range`.
pub(crate) async fn range(call: Call, request: RangeRequest) -> Result<Reply> {
    check_range(&request)?;
    let grants = call.grants_version();
    call.check_read(&request.key, &request.range_end)?;
    let store = &*call.store;
    if request.serializable {
        // Any other read begins with a get, which its shard counts.
        let load = &store.namespace.config.load;
        load.record_shared(&store.rows().revision, false, 1);
    }
    let mut attempts = 1;
    // It also covers the revisions of later attempts, which no purge can have passed (K19).
    let mut pin = None;
    loop {
        let slot = call.enter(0).await?;
        let revision = if request.serializable {
            store.local_revision().await?
        } else {
            store.current_revision().await?
        };
        drop(slot);
        // A grant may have been revoked during those waits.
        if call.grants_version() != grants {
            call.check_read(&request.key, &request.range_end)?;
        }
        if request.revision > 0 {
            // A compaction is no revision, so the wait for the index would not cover one that
            // another listener has just acknowledged.
            if !request.serializable {
                store.refresh_state().await?;
            }
            check_revision(store, request.revision, revision)?;
        }
        let at = point_of(&request, HistoryPoint::after(revision));
        let (mut charge, header) = (call.charge(), store.header(revision));
        match read_first(store, &request, at, &mut charge).await {
            Ok(Found::All(response)) => {
                return Ok(Reply::of(&RangeResponse { header, ..response }, charge));
            }
            Ok(Found::Large(selection)) => {
                let pin = match pin.take() {
                    Some(earlier) => earlier,
                    None => {
                        // K19: the pin comes before the check, so either a purge sees the pin or
                        // this read sees the compaction. Once the response has begun, it cannot
                        // turn into an error.
                        let new = Box::pin(store.pin(at.revision)).await;
                        if Box::pin(is_compacted(store, at.revision)).await? {
                            pin = Some(new);
                            continue;
                        }
                        new
                    }
                };
                return stream(call, request, at, revision, &selection, pin);
            }
            // A purge has overtaken the read. A client that named no revision must not be told
            // "compacted".
            Err(Error::Purged) if attempts < READ_ATTEMPTS_MAX => attempts += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Returns true if a purge of `revision` may have begun, and so have missed a new pin.
async fn is_compacted(store: &Store, revision: i64) -> Result<bool> {
    // A serializable read needs no other node, so it makes do with what the index knows.
    if store.is_fed() {
        let _ = timeout(PIN_WAIT, store.refresh_state()).await;
    }
    Ok(revision < store.index()?.compaction().revision)
}

/// Checks a requested revision against the current one and the compaction that the index knows.
pub(super) fn check_revision(store: &Store, requested: i64, current: i64) -> Result<()> {
    if requested > current {
        return Err(Error::FutureRevision);
    }
    if requested < store.index()?.compaction().revision {
        return Err(Error::Compacted);
    }
    Ok(())
}

/// Returns the point in the history that a request reads.
pub(super) const fn point_of(request: &RangeRequest, current: HistoryPoint) -> HistoryPoint {
    match request.revision {
        ..=0 => current,
        revision => HistoryPoint::after(revision),
    }
}

/// Reads a range into memory. The response has no header.
pub(super) async fn read(
    store: &Store,
    request: &RangeRequest,
    at: HistoryPoint,
    charge: &mut Charge,
) -> Result<RangeResponse> {
    let selection = match read_first(store, request, at, charge).await? {
        Found::All(response) => return Ok(response),
        Found::Large(selection) => selection,
    };
    charge.add(selection.memory_bytes()).await?;
    let span = span(&request.key, &request.range_end);
    let records = page(store, request, span, at, selection.keys, usize::MAX).await?;
    Ok(selection.response(key_values(store, charge.party, request, records).await?))
}

enum Found {
    All(RangeResponse),
    /// More than a page, in key order. No value has been read.
    Large(Selection),
}

async fn read_first(
    store: &Store,
    request: &RangeRequest,
    at: HistoryPoint,
    charge: &mut Charge,
) -> Result<Found> {
    // K4: one key can often be read without waiting for the index. Only the index knows a point
    // within a revision.
    if request.range_end.is_empty() && at == HistoryPoint::after(at.revision) {
        let expected = store.expected_bytes(&request.key, at.revision)?;
        charge.add(expected).await?;
        let _slot = if expected > REQUEST_COST {
            Some(store.namespace.throttle.enter(charge.party, expected).await)
        } else {
            None
        };
        let entry = store.entry_at(&request.key, at.revision).await?;
        let actual = entry.as_ref().map_or(0, |entry| entry.value.len());
        charge.add(actual.saturating_sub(expected)).await?;
        return Ok(Found::All(of_one_key(request, entry)));
    }
    let is_key_order = request.sort_target() == SortTarget::Key && !is_descending(request);
    if !is_key_order && !request.count_only {
        return Box::pin(read_sorted(store, request, at, charge))
            .await
            .map(Found::All);
    }
    Box::pin(async move {
        let (mut selection, permit) =
            select(store, charge.party, request, at, request.limit).await?;
        let records = std::mem::take(&mut selection.page);
        if records.len() < selection.keys {
            return Ok(Found::Large(selection));
        }
        charge.add(selection.memory_bytes()).await?;
        drop(permit);
        Ok(Found::All(selection.response(
            key_values(store, charge.party, request, records).await?,
        )))
    })
    .await
}

fn of_one_key(request: &RangeRequest, entry: Option<Entry>) -> RangeResponse {
    let count = entry.is_some().into();
    let mut entry = entry.filter(|entry| !request.count_only && matches(request, &entry.record));
    if let Some(entry) = entry.as_mut().filter(|_| request.keys_only) {
        entry.value.clear();
    }
    RangeResponse {
        kvs: entry.map(Entry::key_value).into_iter().collect(),
        count,
        ..RangeResponse::default()
    }
}

/// Selects the keys of a request. The permit covers their first page until that is charged.
async fn select(
    store: &Store,
    party: Party,
    request: &RangeRequest,
    at: HistoryPoint,
    limit: i64,
) -> Result<(Selection, Option<Share>)> {
    let small = select_among(store, request, at, limit, SMALL_KEYS_MAX).await?;
    if small.count <= SMALL_KEYS_MAX {
        return Ok((small, None));
    }
    drop(small);
    let throttle = &store.namespace.throttle;
    let _slot = throttle.enter_unmeasured(party).await;
    let Ok(Ok(permit)) = timeout(WAIT_TIMEOUT, store.selections.take(party, 1)).await else {
        return Err(Error::TooManyRequests);
    };
    let selection = select_among(store, request, at, limit, i64::MAX).await?;
    throttle.record(party, selection.count as usize * VISIT_COST);
    Ok((selection, Some(permit)))
}

/// Selects keys until it has counted more than `count_max`.
async fn select_among(
    store: &Store,
    request: &RangeRequest,
    at: HistoryPoint,
    limit: i64,
    count_max: i64,
) -> Result<Selection> {
    let mut selection = Selection::default();
    let visit = |key: &Key, record: &Record| {
        // As in etcd, the count ignores the limit and the filters.
        selection.count += 1;
        if selection.count > count_max {
            return ControlFlow::Break(());
        }
        if request.count_only || !matches(request, record) {
            return ControlFlow::Continue(());
        }
        if limit > 0 && selection.keys as u64 == limit.cast_unsigned() {
            selection.more = true;
            return ControlFlow::Continue(());
        }
        if selection.memory_bytes() < PAGE_BYTES {
            selection.page.push((key.clone(), *record));
        }
        selection.keys += 1;
        selection.bytes += encoded_bytes(key, record, request.keys_only);
        ControlFlow::Continue(())
    };
    store
        .walk(span(&request.key, &request.range_end), at, visit)
        .await?;
    Ok(selection)
}

/// Returns the first keys of `span` that the request selects. It stops after `keys_max`, or once
/// they take `bytes_max`.
pub(super) async fn page(
    store: &Store,
    request: &RangeRequest,
    span: KeyRange,
    at: HistoryPoint,
    keys_max: usize,
    bytes_max: usize,
) -> Result<Vec<(Key, Record)>> {
    let mut records = Vec::new();
    let mut bytes = 0;
    let visit = |key: &Key, record: &Record| {
        if records.len() == keys_max || bytes >= bytes_max {
            return ControlFlow::Break(());
        }
        if matches(request, record) {
            records.push((key.clone(), *record));
            bytes += ENTRY_BYTES + encoded_bytes(key, record, request.keys_only);
        }
        ControlFlow::Continue(())
    };
    store.walk(span, at, visit).await?;
    Ok(records)
}

/// Returns a response as a head and pages. Protocol Buffers merge them into one message.
fn stream(
    call: Call,
    request: RangeRequest,
    at: HistoryPoint,
    revision: i64,
    selection: &Selection,
    pin: Pin,
) -> Result<Reply> {
    let head = RangeResponse {
        header: call.store.header(revision),
        ..selection.response(Vec::new())
    };
    let bytes = head.encoded_len() + selection.bytes;
    if bytes > GRPC_BYTES_MAX {
        return Err(Error::RangeTooLarge);
    }
    let mut first = Vec::new();
    put_prefix(bytes, &mut first);
    put_fields(&head, &mut first);
    let first = futures::stream::iter([Ok(call.charge().holding(first))]);
    let pages = Pages {
        span: span(&request.key, &request.range_end),
        keys_left: selection.keys,
        call,
        request,
        at,
        pin,
    };
    let pages = futures::stream::try_unfold(pages, |mut pages| async move {
        Ok(pages.next().await?.map(|chunk| (chunk, pages)))
    });
    Ok(Reply::Stream(first.chain(pages).boxed()))
}

/// The rest of a large response.
struct Pages {
    call: Call,
    request: RangeRequest,
    at: HistoryPoint,
    span: KeyRange,
    keys_left: usize,
    pin: Pin,
}

impl Pages {
    async fn next(&mut self) -> Result<Option<Chunk>> {
        if self.keys_left == 0 {
            return Ok(None);
        }
        let (store, request) = (&*self.call.store, &self.request);
        // A large response can take long, and a revocation must stop the rest of it.
        self.call.check_read(&request.key, &request.range_end)?;
        self.pin.renew().await;
        let mut charge = self.call.charge().patient();
        // The last key may exceed the page by one value. Reserving that too saves a second wait.
        charge
            .add(PAGE_BYTES + store.namespace.config.request_bytes_max)
            .await?;
        let span = self.span.clone();
        let records = page(store, request, span, self.at, self.keys_left, PAGE_BYTES).await?;
        self.span.start = key_after(&records.last().ok_or(Error::Purged)?.0);
        self.keys_left -= records.len();
        let response = RangeResponse {
            kvs: key_values(store, charge.party, request, records).await?,
            ..RangeResponse::default()
        };
        Ok(Some(charge.holding(response.encode_to_vec())))
    }
}

async fn read_sorted(
    store: &Store,
    request: &RangeRequest,
    at: HistoryPoint,
    charge: &mut Charge,
) -> Result<RangeResponse> {
    let (mut selection, _) = select(store, charge.party, request, at, 0).await?;
    selection.page = Vec::new();
    let limit = usize::try_from(request.limit)
        .ok()
        .filter(|limit| *limit > 0);
    let limit = limit.map_or(selection.keys, |limit| limit.min(selection.keys));
    selection.more = limit < selection.keys;
    if request.sort_target() == SortTarget::Value {
        let _slot = store
            .namespace
            .throttle
            .enter(charge.party, selection.memory_bytes())
            .await;
        let mut entries = first_by_value(store, request, at, limit, charge).await?;
        if request.keys_only {
            entries.iter_mut().for_each(|entry| entry.value.clear());
        }
        return Ok(selection.response(entries.into_iter().map(Entry::key_value).collect()));
    }
    // Without values, the first keys can be picked whenever twice as many have gathered.
    charge.add(limit * ENTRY_BYTES).await?;
    let order = |one: &(Key, Record), other: &(Key, Record)| {
        compare(request, (&one.0, &one.1, &[]), (&other.0, &other.1, &[]))
    };
    let mut records = Vec::new();
    let visit = |key: &Key, record: &Record| {
        if matches(request, record) {
            records.push((key.clone(), *record));
        }
        if records.len() > 2 * limit {
            records.select_nth_unstable_by(limit, order);
            records.truncate(limit);
        }
        ControlFlow::Continue(())
    };
    store
        .walk(span(&request.key, &request.range_end), at, visit)
        .await?;
    records.sort_unstable_by(order);
    records.truncate(limit);
    let bytes = records
        .iter()
        .map(|(key, record)| encoded_bytes(key, record, request.keys_only));
    charge.add(bytes.sum()).await?;
    Ok(selection.response(key_values(store, charge.party, request, records).await?))
}

type Sorted<'a> = (&'a [u8], &'a Record, &'a [u8]);

/// Compares two keys, each with its record and value, in the order of a request.
pub(super) fn compare(request: &RangeRequest, one: Sorted<'_>, other: Sorted<'_>) -> Ordering {
    let order = match request.sort_target() {
        SortTarget::Key => one.0.cmp(other.0),
        SortTarget::Version => one.1.version.cmp(&other.1.version),
        SortTarget::Create => one.1.created.cmp(&other.1.created),
        SortTarget::Mod => one.1.modified.cmp(&other.1.modified),
        SortTarget::Value => one.2.cmp(other.2),
    };
    let order = if is_descending(request) {
        order.reverse()
    } else {
        order
    };
    // The sorts are unstable, so equal entries would otherwise come in any order.
    order.then_with(|| one.0.cmp(other.0))
}

fn is_descending(request: &RangeRequest) -> bool {
    request.sort_order() == SortOrder::Descend
}

/// Applies the bounds on revisions.
const fn matches(request: &RangeRequest, record: &Record) -> bool {
    const fn is_within(revision: i64, min: i64, max: i64) -> bool {
        revision >= min && (max == 0 || revision <= max)
    }
    is_within(
        record.modified,
        request.min_mod_revision,
        request.max_mod_revision,
    ) && is_within(
        record.created,
        request.min_create_revision,
        request.max_create_revision,
    )
}

async fn key_values(
    store: &Store,
    party: Party,
    request: &RangeRequest,
    records: Vec<(Key, Record)>,
) -> Result<Vec<KeyValue>> {
    let value_bytes = |record: &Record| {
        if request.keys_only {
            0
        } else {
            record.value_bytes as usize
        }
    };
    let costs = records
        .iter()
        .map(|(_, record)| ENTRY_BYTES + value_bytes(record));
    let cost = costs.sum();
    let _slot = store.namespace.throttle.enter(party, cost).await;
    if request.keys_only {
        let bare = |(key, record): (Key, Record)| {
            record.key_value(Bytes::copy_from_slice(&key), Bytes::new())
        };
        return Ok(records.into_iter().map(bare).collect());
    }
    let entries = store.entries(records).await?;
    Ok(entries.into_iter().map(Entry::key_value).collect())
}

/// Returns the size of one element of `kvs`.
pub(crate) fn encoded_bytes(key: &[u8], record: &Record, keys_only: bool) -> usize {
    let field = |bytes: usize| match bytes {
        // Protocol Buffers leave out an empty field. The size must be exact, because a response in
        // pages announces its length first.
        0 => 0,
        _ => 1 + length_delimiter_len(bytes) + bytes,
    };
    let numbers = record.key_value(Bytes::new(), Bytes::new()).encoded_len();
    let value_bytes = if keys_only {
        0
    } else {
        record.value_bytes as usize
    };
    field(numbers + field(key.len()) + field(value_bytes))
}

impl Selection {
    const fn memory_bytes(&self) -> usize {
        self.keys * ENTRY_BYTES + self.bytes
    }

    const fn response(&self, kvs: Vec<KeyValue>) -> RangeResponse {
        RangeResponse {
            header: None,
            kvs,
            more: self.more,
            count: self.count,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_announced_size_is_that_of_the_encoding(
            key_bytes in 1..300usize,
            value_bytes in prop_oneof![0..200u32, 16_200..16_400u32],
            modified in 1..i64::MAX,
            lease in prop_oneof![Just(0), any::<i64>()],
        ) {
            let record = Record { modified, version: 1, lease, value_bytes, ..Record::default() };
            let (key, value) = (vec![1; key_bytes], vec![2; value_bytes as usize]);
            let kvs = vec![record.key_value(key.clone().into(), value.into())];
            let response = RangeResponse { kvs, ..RangeResponse::default() };
            prop_assert_eq!(encoded_bytes(&key, &record, false), response.encoded_len());
        }
    }
}
