//! The service `KV`. Puts and deletions run as transactions of one operation.

mod attempt;
mod check;
mod compare;
mod delete;
mod hash;
mod range;
mod record;
mod txn;
mod values;

pub(crate) use self::check::count_parts;
pub(crate) use self::delete::delete_range;
pub(crate) use self::hash::{hash, hash_kv};
pub(crate) use self::range::{GRPC_BYTES_MAX, encoded_bytes, range};
pub(crate) use self::record::Deletions;
pub(crate) use self::txn::txn;
use crate::budget::Charge;
use crate::call::Call;
use crate::error::{Error, Result};
use crate::upkeep::purge;
use crate::wire::request_op::Request;
use crate::wire::response_op::Response;
use crate::wire::{
    CompactionRequest, CompactionResponse, PutRequest, PutResponse, RequestOp, ResponseHeader,
    TxnRequest,
};

/// Attempts of a read that compactions overtake.
pub(crate) const READ_ATTEMPTS_MAX: usize = 3;

pub(crate) async fn put(
    call: &Call,
    request: PutRequest,
    charge: &mut Charge,
) -> Result<PutResponse> {
    let lease = request.lease;
    match alone(call, Request::RequestPut(request), charge).await {
        Ok((header, Some(Response::ResponsePut(response)))) => {
            Ok(PutResponse { header, ..response })
        }
        Ok(_) => Err(Error::Internal("a put has no response".into())),
        // Outside a transaction, etcd reports a missing lease before a missing key.
        Err(Error::KeyNotFound) if lease != 0 => {
            let row = call.store.client.get(call.store.rows().lease(lease));
            let row = Box::pin(row).await?;
            Err(row.map_or(Error::LeaseNotFound, |_| Error::KeyNotFound))
        }
        Err(error) => Err(error),
    }
}

pub(crate) async fn compact(call: &Call, request: CompactionRequest) -> Result<CompactionResponse> {
    // A compaction takes the history of every key, and ends other users' watches.
    call.check_owner()?;
    let compacted = call.store.compact(request.revision).await?;
    if request.physical {
        let purging = purge(&call.store, compacted, std::time::Duration::ZERO);
        // The compaction has committed, even if its purge fails.
        purging.await.map_err(Error::after_effect)?;
    }
    let header = call.store.newest_header();
    Ok(CompactionResponse { header })
}

/// Runs one operation as a transaction.
async fn alone(
    call: &Call,
    request: Request,
    charge: &mut Charge,
) -> Result<(Option<ResponseHeader>, Option<Response>)> {
    let request = Some(request);
    let request = TxnRequest {
        success: vec![RequestOp { request }],
        ..TxnRequest::default()
    };
    let mut response = txn(call, &request, charge).await?;
    let only = response.responses.pop().and_then(|op| op.response);
    Ok((response.header, only))
}
