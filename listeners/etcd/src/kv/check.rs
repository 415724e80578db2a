//! The checks of a request that need no data, in the order in which etcd makes them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use catena_proto::range::KeyRange;

use crate::call::Call;
use crate::error::{Error, Result};
use crate::limits::{KEY_BYTES_MAX, TXN_PARTS_MAX};
use crate::wire::range_request::{SortOrder, SortTarget};
use crate::wire::request_op::Request;
use crate::wire::{PutRequest, RangeRequest, RequestOp, TxnRequest, span};

/// The nesting of messages at which decoding fails anyway.
const DEPTH_MAX: usize = 100;

/// The possible effects of a transaction, on any of its paths.
#[derive(Debug, Default)]
pub(super) struct Reach<'a> {
    /// The single keys that it puts or deletes.
    pub(super) keys: Vec<&'a [u8]>,
    /// The leases to which it attaches keys.
    pub(super) leases: BTreeSet<i64>,
    pub(super) deletes_ranges: bool,
    pub(super) compares_ranges: bool,
}

/// The keys that a list of operations may change, each with the index of its operation.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeMap<&'a [u8], usize>,
    deletes: Vec<(KeyRange, usize)>,
}

pub(super) fn check_range(request: &RangeRequest) -> Result<()> {
    check_key(&request.key)?;
    SortOrder::try_from(request.sort_order).map_err(|_| Error::InvalidSortOption)?;
    SortTarget::try_from(request.sort_target).map_err(|_| Error::InvalidSortOption)?;
    Ok(())
}

pub(super) fn check_txn(request: &TxnRequest, ops_max: usize) -> Result<Reach<'_>> {
    let mut reach = Reach::default();
    check_level(request, ops_max, &mut reach)?;
    // A single write cannot clash with another, so a plain put is spared this check.
    if reach.keys.len() + usize::from(reach.deletes_ranges) > 1 {
        writes_of(&request.success)?;
        writes_of(&request.failure)?;
    }
    Ok(reach)
}

/// Checks the rights for both branches, so that a refusal reveals no data.
pub(super) fn authorize(call: &Call, request: &TxnRequest) -> Result<()> {
    for compare in &request.compare {
        call.check_read(&compare.key, &compare.range_end)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => call.check_read(&range.key, &range.range_end)?,
            Some(Request::RequestPut(put)) => {
                call.check_write(&put.key)?;
                // The previous value would otherwise reveal a key to a user who may only write it.
                if put.prev_kv {
                    call.check_read(&put.key, &Bytes::new())?;
                }
            }
            Some(Request::RequestDeleteRange(delete)) => {
                call.check_delete(&delete.key, &delete.range_end)?;
                if delete.prev_kv {
                    call.check_read(&delete.key, &delete.range_end)?;
                }
            }
            Some(Request::RequestTxn(nested)) => authorize(call, nested)?,
            None => {}
        }
    }
    // No check above has run, and the response still reveals the revision.
    if request.compare.is_empty() && request.success.is_empty() && request.failure.is_empty() {
        call.check_user()?;
    }
    Ok(())
}

fn check_level<'a>(request: &'a TxnRequest, ops_max: usize, reach: &mut Reach<'a>) -> Result<()> {
    let branch = request.success.len().max(request.failure.len());
    // As in etcd, a nested transaction gets only what its parent leaves of the limit.
    let nested_ops_max = ops_max.checked_sub(branch.max(request.compare.len()));
    let nested_ops_max = nested_ops_max.ok_or(Error::TooManyOps)?;
    for compare in &request.compare {
        check_key(&compare.key)?;
        reach.compares_ranges |= !compare.range_end.is_empty();
    }
    for op in request.success.iter().chain(&request.failure) {
        // etcd has no better error for an empty operation either.
        match op.request.as_ref().ok_or(Error::KeyNotFound)? {
            Request::RequestRange(range) => check_range(range)?,
            Request::RequestPut(put) => {
                check_put(put)?;
                reach.keys.push(&put.key);
                reach.leases.extend((put.lease != 0).then_some(put.lease));
            }
            Request::RequestDeleteRange(delete) => {
                check_key(&delete.key)?;
                if delete.range_end.is_empty() {
                    reach.keys.push(&delete.key);
                } else {
                    reach.deletes_ranges = true;
                }
            }
            Request::RequestTxn(nested) => check_level(nested, nested_ops_max, reach)?,
        }
    }
    Ok(())
}

const fn check_key(key: &[u8]) -> Result<()> {
    if key.is_empty() {
        Err(Error::EmptyKey)
    } else {
        Ok(())
    }
}

fn check_put(request: &PutRequest) -> Result<()> {
    check_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    if request.key.len() > KEY_BYTES_MAX {
        return Err(Error::KeyTooLarge(request.key.len()));
    }
    Ok(())
}

/// Returns the writes of a branch. Fails if a key that it puts is also changed by another operation.
/// Deletions may overlap, and so may the two branches of a nested transaction.
fn writes_of(ops: &[RequestOp]) -> Result<Writes<'_>> {
    let mut all = Writes::default();
    for (at, op) in ops.iter().enumerate() {
        let mut puts = Vec::new();
        match &op.request {
            Some(Request::RequestPut(put)) => puts.push(&put.key[..]),
            Some(Request::RequestDeleteRange(delete)) => {
                all.deletes.push((span(&delete.key, &delete.range_end), at));
            }
            Some(Request::RequestTxn(nested)) => {
                for branch in [writes_of(&nested.success)?, writes_of(&nested.failure)?] {
                    puts.extend(branch.puts.into_keys());
                    let deletes = branch.deletes.into_iter();
                    all.deletes.extend(deletes.map(|(span, _)| (span, at)));
                }
            }
            Some(Request::RequestRange(_)) | None => {}
        }
        for key in puts {
            if all.puts.insert(key, at).is_some_and(|other| other != at) {
                return Err(Error::DuplicateKey);
            }
        }
    }
    for (span, at) in &all.deletes {
        let from = (Bound::Included(&span.start[..]), Bound::Unbounded);
        let puts = all.puts.range::<[u8], _>(from);
        let mut within = puts.take_while(|(key, _)| span.contains(key));
        if within.any(|(_, other)| other != at) {
            return Err(Error::DuplicateKey);
        }
    }
    Ok(all)
}

/// Refuses an encoded `TxnRequest` with too many parts, before they take memory.
pub(crate) fn count_parts(request: &[u8], ops_max: usize) -> Result<()> {
    // The comparisons and both branches may each be as long as the setting allows.
    let mut left = TXN_PARTS_MAX.max(3 * ops_max);
    count_in(request, 0, &mut left)
}

/// Counts the parts of a `TxnRequest`, at an even depth, or of a `RequestOp`.
fn count_in(mut message: &[u8], depth: usize, left: &mut usize) -> Result<()> {
    while !message.is_empty() {
        let malformed = || Error::Invalid("the request is not a TxnRequest".into());
        let (number, contents) = next_field(&mut message).ok_or_else(malformed)?;
        let is_txn = depth.is_multiple_of(2);
        if is_txn {
            *left = left.checked_sub(1).ok_or(Error::TooManyOps)?;
        }
        // The fields `success` and `failure`, and `request_txn`.
        if matches!((is_txn, number), (true, 2 | 3) | (false, 4)) {
            // The client chooses the nesting, which must not overflow the stack.
            if depth == DEPTH_MAX {
                return Err(Error::TooManyOps);
            }
            count_in(contents, depth + 1, left)?;
        }
    }
    Ok(())
}

/// Takes one field from an encoded message, and returns its number and its contents.
fn next_field<'a>(message: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    let mut varint = || prost::decode_length_delimiter(&mut *message).ok();
    let tag = varint()?;
    let bytes = match tag & 7 {
        0 => varint().map(|_| 0)?,
        1 => 8,
        2 => varint()?,
        5 => 4,
        _ => return None,
    };
    Some((tag >> 3, message.split_off(..bytes)?))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::wire::DeleteRangeRequest;

    fn op(request: Request) -> RequestOp {
        let request = Some(request);
        RequestOp { request }
    }

    fn put(key: &'static str) -> RequestOp {
        op(Request::RequestPut(PutRequest {
            key: key.into(),
            ..Default::default()
        }))
    }

    fn delete(key: &'static str, range_end: &'static str) -> RequestOp {
        op(Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        }))
    }

    fn txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest {
            success,
            failure,
            ..Default::default()
        }
    }

    #[test]
    fn a_key_that_is_put_is_changed_by_no_other_operation_on_its_path() {
        let either = |one, other| op(Request::RequestTxn(txn(vec![one], vec![other])));
        for (ops, is_valid) in [
            (vec![put("b"), put("b")], false),
            (vec![put("b"), delete("b", "")], false),
            (vec![delete("a", "c"), put("b")], false),
            (vec![put("b"), delete("a", "\0")], false),
            (vec![put("b"), either(put("a"), delete("b", ""))], false),
            (vec![put("b"), delete("a", "b"), delete("c", "a")], true),
            (vec![delete("a", "c"), delete("b", "")], true),
            (vec![either(put("b"), put("b"))], true),
            (vec![either(put("b"), delete("a", "c"))], true),
            (vec![either(put("a"), delete("a", "c")), put("b")], false),
        ] {
            let request = txn(ops, vec![put("b")]);
            let expected = (!is_valid).then_some(Error::DuplicateKey);
            assert_eq!(check_txn(&request, 128).err(), expected, "{request:?}");
        }
    }

    #[test]
    fn parts_are_counted_through_all_levels_before_decoding() {
        let nested = |count| {
            let inner = op(Request::RequestTxn(txn(vec![put("k"); 63], Vec::new())));
            txn(vec![inner; count], Vec::new()).encode_to_vec()
        };
        assert_eq!(count_parts(&nested(TXN_PARTS_MAX / 64), 128), Ok(()));
        assert_eq!(
            count_parts(&nested(TXN_PARTS_MAX / 64 + 1), 128),
            Err(Error::TooManyOps)
        );
        assert!(matches!(
            count_parts(&[0x12, 9, 0], 128),
            Err(Error::Invalid(_))
        ));
    }
}
