//! The calls `Hash` and `HashKV`, with which tools compare the members of a cluster.
//!
//! The hash covers all that a listener keeps in its index, which is what can differ between
//! listeners. The values come from replicas, which the nodes compare by themselves.

use std::ops::ControlFlow;

use catena_proto::range::KeyRange;
use xxhash_rust::xxh3::Xxh3Default;

use super::range::check_revision;
use crate::call::Call;
use crate::error::Result;
use crate::index::{HistoryPoint, Key, Record};
use crate::wire::{HashKvRequest, HashKvResponse, HashResponse};

pub(crate) async fn hash(call: &Call) -> Result<HashResponse> {
    let HashKvResponse { header, hash, .. } = hash_kv(call, HashKvRequest::default()).await?;
    Ok(HashResponse { header, hash })
}

pub(crate) async fn hash_kv(call: &Call, request: HashKvRequest) -> Result<HashKvResponse> {
    call.check_span(&KeyRange::all())?;
    let store = &*call.store;
    store.refresh_state().await?;
    let current = store.current_revision().await?;
    let revision = Some(request.revision).filter(|revision| *revision > 0);
    revision.map_or(Ok(()), |revision| check_revision(store, revision, current))?;
    let revision = revision.unwrap_or(current);
    // Its cost is that of a scan of the keys, which must not delay light connections.
    let key_bytes = store.index()?.memory_bytes();
    let _slot = call.enter(key_bytes).await?;
    let mut hasher = Xxh3Default::new();
    let add = |key: &Key, record: &Record| {
        let sizes = [key.len() as i64, record.value_bytes.into()];
        let numbers = [
            record.created,
            record.modified,
            record.version,
            record.lease,
        ];
        for number in sizes.into_iter().chain(numbers) {
            hasher.update(&number.to_le_bytes());
        }
        hasher.update(key);
        ControlFlow::Continue(())
    };
    let at = HistoryPoint::after(revision);
    store.walk(KeyRange::all(), at, add).await?;
    let compacted = store.index()?.compaction().revision;
    Ok(HashKvResponse {
        header: store.header(current),
        hash: hasher.digest() as u32,
        compact_revision: if compacted > 0 { compacted } else { -1 },
        hash_revision: revision,
    })
}
