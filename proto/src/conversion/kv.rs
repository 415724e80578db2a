//! Conversion of the unary calls for reads, scans, range deletions, sessions and routes
//! (`kv.proto`).

use std::time::Duration;

use bytes::Bytes;

use super::batch::{left, left_ms, ttl};
use super::{ParseError, bounded, counted, each, elements, id_bytes, invalid, key, value};
use crate::call::{
    CloseSessionCall, DeleteRangeCall, Freshness, GetCall, GetResponse, Header, OpenSessionCall,
    RoutesCall, RoutesPage, SEEN_ALL, ScanCall, ScanPage, ScanRow, StaleBound,
};
use crate::config::KeyRange;
use crate::ids::{ClusterId, RequestNo, Seq, SessionId, ShardId, SlotNo};
use crate::limits::SHARD_STARTS_MAX;
use crate::op::{RequestId, Row};
use crate::restore::{
    InvalidRow, LoadRowsCall, Mirror, MirrorRowsCall, MirroredRow, Raise, RaiseVersionsCall,
    RestoredRow, check_mirrored_rows, check_rows,
};
use crate::{limits, wire};

impl From<Header> for wire::RequestHeader {
    fn from(header: Header) -> Self {
        Self {
            cluster_id: header
                .cluster
                .map_or_else(Bytes::new, |cluster| id_bytes(cluster.to_bytes())),
            hops: header.forwarded.into(),
        }
    }
}

/// Parses the cluster ID of a request. Clients may leave it empty.
///
/// # Errors
/// The ID is neither empty nor 16 bytes long.
pub fn cluster_id(bytes: &[u8]) -> Result<Option<ClusterId>, ParseError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    ClusterId::from_slice(bytes).map(Some).map_err(|_| {
        let count = bytes.len();
        let why = format!("it has {count} bytes; send the 16 bytes from `Routes`, or none");
        invalid("cluster_id", why)
    })
}

pub(super) fn header(from: Option<wire::RequestHeader>) -> Result<Header, ParseError> {
    let Some(from) = from else {
        return Ok(Header::default());
    };
    if from.hops > 1 {
        let why = format!("it is {}; send 0, or 1 to disable forwarding", from.hops);
        return Err(invalid("header.hops", why));
    }
    Ok(Header {
        cluster: cluster_id(&from.cluster_id)?,
        forwarded: from.hops == 1,
    })
}

impl From<RequestId> for wire::SessionRef {
    fn from(request: RequestId) -> Self {
        Self {
            session_id: request.session.get(),
            slot: request.slot.get().into(),
            request_no: request.no.get(),
            shard_id: 0,
        }
    }
}

impl TryFrom<wire::SessionRef> for RequestId {
    type Error = ParseError;

    fn try_from(from: wire::SessionRef) -> Result<Self, ParseError> {
        let slot = u16::try_from(from.slot)
            .ok()
            .filter(|slot| *slot < limits::SESSION_SLOTS_MAX)
            .ok_or_else(|| {
                let (slot, last) = (from.slot, limits::SESSION_SLOTS_MAX - 1);
                invalid("session.slot", format!("it is {slot}; use 0 to {last}"))
            })?;
        if from.session_id == 0 {
            let why = "it is 0; send the ID from `OpenSession`, or no `session`";
            return Err(invalid("session.session_id", why));
        }
        if from.request_no == 0 {
            let why = "it is 0; send at least 1, and a higher number for each new write";
            return Err(invalid("session.request_no", why));
        }
        Ok(Self {
            session: SessionId::new(from.session_id),
            slot: SlotNo::new(slot),
            no: RequestNo::new(from.request_no),
        })
    }
}

pub(super) fn request(from: Option<wire::SessionRef>) -> Result<Option<RequestId>, ParseError> {
    from.map(RequestId::try_from).transpose()
}

impl From<StaleBound> for wire::Stale {
    fn from(stale: StaleBound) -> Self {
        Self {
            lag_ms_max: stale.lag_ms_max.unwrap_or(0),
            seen_seq: stale.seen.get(),
        }
    }
}

/// Parses the bound of a read. Only a linearizable read is sure to follow a write without a position.
pub(super) fn stale_bound(from: Option<wire::Stale>) -> Option<StaleBound> {
    let bounded = from.filter(|stale| stale.seen_seq != SEEN_ALL);
    bounded.map(StaleBound::from)
}

impl From<wire::Stale> for StaleBound {
    fn from(from: wire::Stale) -> Self {
        Self {
            lag_ms_max: (from.lag_ms_max > 0).then_some(from.lag_ms_max),
            seen: Seq::new(from.seen_seq),
        }
    }
}

impl From<GetCall> for wire::GetRequest {
    fn from(call: GetCall) -> Self {
        Self {
            header: Some(call.header.into()),
            key: call.key,
            stale: call.stale.map(wire::Stale::from),
        }
    }
}

impl TryFrom<wire::GetRequest> for GetCall {
    type Error = ParseError;

    fn try_from(from: wire::GetRequest) -> Result<Self, ParseError> {
        Ok(Self {
            header: header(from.header)?,
            key: key(from.key)?,
            stale: stale_bound(from.stale),
        })
    }
}

impl From<GetResponse> for wire::GetResponse {
    fn from(response: GetResponse) -> Self {
        let found = response.row.is_some();
        let row = response.row.unwrap_or(Row {
            value: Bytes::new(),
            version: Seq::ZERO,
            ttl: None,
        });
        Self {
            found,
            value: row.value,
            version: row.version.get(),
            ttl_ms: left_ms(row.ttl),
            shard_id: response.shard.get(),
            applied_seq: response.freshness.applied.get(),
            lag_ms: response.freshness.lag_ms,
        }
    }
}

impl TryFrom<wire::GetResponse> for GetResponse {
    type Error = ParseError;

    fn try_from(from: wire::GetResponse) -> Result<Self, ParseError> {
        let row = Row {
            value: value("value", from.value)?,
            version: Seq::new(from.version),
            ttl: left(from.ttl_ms),
        };
        Ok(Self {
            shard: ShardId::new(from.shard_id),
            row: from.found.then_some(row),
            freshness: Freshness {
                applied: Seq::new(from.applied_seq),
                lag_ms: from.lag_ms,
            },
        })
    }
}

impl From<ScanCall> for wire::ScanRequest {
    fn from(call: ScanCall) -> Self {
        Self {
            header: Some(call.header.into()),
            start_key: call.range.start,
            end_key: call.range.end,
            limit: call.limit.unwrap_or(0),
            reverse: call.reverse,
            stale: call.stale.map(wire::Stale::from),
            keys_only: call.keys_only,
            one_moment: call.one_moment,
            consistent: false,
        }
    }
}

impl TryFrom<wire::ScanRequest> for ScanCall {
    type Error = ParseError;

    fn try_from(from: wire::ScanRequest) -> Result<Self, ParseError> {
        Ok(Self {
            header: header(from.header)?,
            range: KeyRange {
                start: bound("start_key", from.start_key)?,
                end: from.end_key.map(|end| bound("end_key", end)).transpose()?,
            },
            limit: (from.limit > 0).then_some(from.limit),
            reverse: from.reverse,
            stale: stale_bound(from.stale),
            keys_only: from.keys_only,
            one_moment: from.one_moment,
        })
    }
}

impl TryFrom<wire::DeleteRangeRequest> for DeleteRangeCall {
    type Error = ParseError;

    fn try_from(from: wire::DeleteRangeRequest) -> Result<Self, ParseError> {
        let range = KeyRange {
            start: bound("start_key", from.start_key)?,
            end: from.end_key.map(|end| bound("end_key", end)).transpose()?,
        };
        if range == KeyRange::all() && !from.every_key {
            return Err(ParseError::Invalid {
                field: "start_key",
                why: "without `start_key` or `end_key` the range covers all keys; set `every_key` to confirm".into(),
            });
        }
        Ok(Self {
            header: header(from.header)?,
            range,
        })
    }
}

/// Splits a `GetMany` request into one read per key.
///
/// # Errors
/// A key or the header is invalid, or there are too many keys.
pub fn get_calls(from: wire::GetManyRequest) -> Result<Vec<GetCall>, ParseError> {
    let header = header(from.header)?;
    let stale = stale_bound(from.stale);
    elements("keys", from.keys, limits::GET_MANY_KEYS_MAX, |name| {
        Ok(GetCall {
            header,
            key: key(name)?,
            stale,
        })
    })
}

/// Checks a range bound. It may be one byte longer than a key, to express "just after this key".
pub(super) fn bound(field: &'static str, key: Bytes) -> Result<Bytes, ParseError> {
    bounded(field, key, limits::KEY_BYTES_MAX + 1)
}

impl From<ScanPage> for wire::ScanResponse {
    fn from(page: ScanPage) -> Self {
        Self {
            rows: page
                .rows
                .into_iter()
                .map(|row| wire::ScanRow {
                    key: row.key,
                    value: row.row.value,
                    version: row.row.version.get(),
                    ttl_ms: left_ms(row.row.ttl),
                })
                .collect(),
            shard_id: page.shard.get(),
            as_asked: true,
            consistent: false,
            applied_seq: page.freshness.applied.get(),
            lag_ms: page.freshness.lag_ms,
        }
    }
}

impl TryFrom<wire::ScanResponse> for ScanPage {
    type Error = ParseError;

    fn try_from(from: wire::ScanResponse) -> Result<Self, ParseError> {
        let rows = counted("rows", from.rows, limits::SCAN_PAGE_ROWS_MAX)?
            .into_iter()
            .map(|row| {
                Ok(ScanRow {
                    key: key(row.key)?,
                    row: Row {
                        value: value("value", row.value)?,
                        version: Seq::new(row.version),
                        ttl: left(row.ttl_ms),
                    },
                })
            })
            .collect::<Result<_, ParseError>>()?;
        Ok(Self {
            shard: ShardId::new(from.shard_id),
            rows,
            freshness: Freshness {
                applied: Seq::new(from.applied_seq),
                lag_ms: from.lag_ms,
            },
        })
    }
}

impl From<OpenSessionCall> for wire::OpenSessionRequest {
    fn from(call: OpenSessionCall) -> Self {
        Self {
            header: Some(call.header.into()),
            shard_id: call.shard.get(),
            key: Bytes::new(),
        }
    }
}

/// Returns the key by which an `OpenSession` request selects its shard, or `None` if it names the
/// shard.
///
/// # Errors
/// The request has both or neither, or the key is too long.
pub fn session_key(from: &wire::OpenSessionRequest) -> Result<Option<Bytes>, ParseError> {
    match (from.key.is_empty(), from.shard_id) {
        (true, 0) => Err(invalid(
            "key",
            "it is empty; set either `key` or `shard_id`",
        )),
        (true, _) => Ok(None),
        (false, 0) => key(from.key.clone()).map(Some),
        (false, _) => Err(invalid("key", "it cannot be combined with `shard_id`")),
    }
}

impl TryFrom<wire::OpenSessionRequest> for OpenSessionCall {
    type Error = ParseError;

    fn try_from(from: wire::OpenSessionRequest) -> Result<Self, ParseError> {
        Ok(Self {
            header: header(from.header)?,
            shard: ShardId::new(from.shard_id),
        })
    }
}

impl From<CloseSessionCall> for wire::CloseSessionRequest {
    fn from(call: CloseSessionCall) -> Self {
        Self {
            header: Some(call.header.into()),
            shard_id: call.shard.get(),
            session_id: call.session.get(),
        }
    }
}

impl TryFrom<wire::CloseSessionRequest> for CloseSessionCall {
    type Error = ParseError;

    fn try_from(from: wire::CloseSessionRequest) -> Result<Self, ParseError> {
        Ok(Self {
            header: header(from.header)?,
            shard: ShardId::new(from.shard_id),
            session: SessionId::new(from.session_id),
        })
    }
}

impl From<RoutesCall> for wire::RoutesRequest {
    fn from(call: RoutesCall) -> Self {
        Self {
            header: Some(call.header.into()),
            start_key: call.start,
            chains_max: call
                .chains_max
                .map_or(0, |max| u32::try_from(max).unwrap_or(u32::MAX)),
            shard_ids: Vec::new(),
        }
    }
}

impl TryFrom<wire::RoutesRequest> for RoutesCall {
    type Error = ParseError;

    fn try_from(from: wire::RoutesRequest) -> Result<Self, ParseError> {
        counted("shard_ids", from.shard_ids, SHARD_STARTS_MAX)?;
        Ok(Self {
            header: header(from.header)?,
            start: bound("start_key", from.start_key)?,
            chains_max: (from.chains_max > 0)
                .then(|| usize::try_from(from.chains_max).unwrap_or(usize::MAX)),
        })
    }
}

impl From<&RoutesPage> for wire::RoutesResponse {
    fn from(page: &RoutesPage) -> Self {
        Self {
            cluster_id: id_bytes(page.cluster.to_bytes()),
            chains: page.chains.iter().map(wire::ChainConfig::from).collect(),
            nodes: page.nodes.iter().map(wire::NodeInfo::from).collect(),
            next_key: page.next.clone(),
            shard_starts: Vec::new(),
        }
    }
}

impl TryFrom<wire::RoutesResponse> for RoutesPage {
    type Error = ParseError;

    fn try_from(from: wire::RoutesResponse) -> Result<Self, ParseError> {
        let nodes_max = limits::ROUTES_PAGE_CHAINS_MAX * limits::CHAIN_MEMBERS_MAX;
        Ok(Self {
            cluster: ClusterId::from_slice(&from.cluster_id)?,
            chains: each(counted(
                "chains",
                from.chains,
                limits::ROUTES_PAGE_CHAINS_MAX,
            )?)?,
            nodes: each(counted("nodes", from.nodes, nodes_max)?)?,
            next: from
                .next_key
                .map(|next| bound("next_key", next))
                .transpose()?,
        })
    }
}

impl From<RaiseVersionsCall> for wire::RaiseVersionsRequest {
    fn from(call: RaiseVersionsCall) -> Self {
        Self {
            header: Some(call.header.into()),
            shard_id: call.shard.get(),
            floor: call.raise.floor.get(),
            elapsed_ms: call.raise.elapsed_ms,
            end_key: call.end_key,
        }
    }
}

impl TryFrom<wire::RaiseVersionsRequest> for RaiseVersionsCall {
    type Error = ParseError;

    fn try_from(from: wire::RaiseVersionsRequest) -> Result<Self, ParseError> {
        if Duration::from_millis(from.elapsed_ms) > limits::TTL_MAX {
            let (field, why) = ("elapsed_ms", "it exceeds 100 years".into());
            return Err(ParseError::Invalid { field, why });
        }
        Ok(Self {
            header: header(from.header)?,
            shard: ShardId::new(from.shard_id),
            raise: Raise {
                floor: Seq::new(from.floor),
                elapsed_ms: from.elapsed_ms,
            },
            end_key: from.end_key,
        })
    }
}

impl From<LoadRowsCall> for wire::LoadRowsRequest {
    fn from(call: LoadRowsCall) -> Self {
        let row = |row: RestoredRow| wire::RestoredRow {
            ttl_ms: row.ttl_ms().unwrap_or(0),
            key: row.key,
            value: row.value,
            version: row.version.get(),
        };
        Self {
            header: Some(call.header.into()),
            session: call.request.map(wire::SessionRef::from),
            rows: call.rows.into_iter().map(row).collect(),
        }
    }
}

impl TryFrom<wire::LoadRowsRequest> for LoadRowsCall {
    type Error = ParseError;

    fn try_from(from: wire::LoadRowsRequest) -> Result<Self, ParseError> {
        let row = |row: wire::RestoredRow| RestoredRow {
            key: row.key,
            value: row.value,
            version: Seq::new(row.version),
            ttl: ttl(row.ttl_ms),
        };
        Ok(Self {
            rows: record_of(from.rows, row, check_rows)?,
            header: header(from.header)?,
            request: request(from.session)?,
        })
    }
}

/// Converts and checks the rows of one record.
fn record_of<T>(
    rows: Vec<wire::RestoredRow>,
    convert: impl Fn(wire::RestoredRow) -> T,
    check: fn(&[T]) -> Result<(), InvalidRow>,
) -> Result<Vec<T>, ParseError> {
    let (field, max) = ("rows", limits::BATCH_BYTES_MAX);
    let invalid = |why| ParseError::Invalid { field, why };
    let rows = counted(field, rows, limits::BATCH_OPS_MAX)?;
    if rows.is_empty() {
        return Err(invalid("it is empty".into()));
    }
    let bytes = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
    let rows = Vec::from_iter(rows.into_iter().map(convert));
    check(&rows).map_err(|why| invalid(why.to_string()))?;
    if bytes > max {
        return Err(ParseError::TooLong { field, bytes, max });
    }
    Ok(rows)
}

impl From<MirroredRow> for wire::RestoredRow {
    fn from(change: MirroredRow) -> Self {
        let ttl_ms = change.ttl_ms().unwrap_or(0);
        let row = change.row.map(|row| (row.value, row.version.get()));
        let (value, version) = row.unwrap_or_default();
        Self {
            key: change.key,
            value,
            version,
            ttl_ms,
        }
    }
}

impl From<wire::RestoredRow> for MirroredRow {
    fn from(from: wire::RestoredRow) -> Self {
        Self {
            key: from.key,
            row: (from.version > 0).then(|| Row {
                value: from.value,
                version: Seq::new(from.version),
                ttl: ttl(from.ttl_ms),
            }),
        }
    }
}

impl From<MirrorRowsCall> for wire::MirrorRowsRequest {
    fn from(call: MirrorRowsCall) -> Self {
        Self {
            header: Some(call.header.into()),
            session: call.request.map(wire::SessionRef::from),
            rows: call.mirror.rows.into_iter().map(Into::into).collect(),
            limit: call.mirror.limit.get(),
        }
    }
}

impl TryFrom<wire::MirrorRowsRequest> for MirrorRowsCall {
    type Error = ParseError;

    fn try_from(from: wire::MirrorRowsRequest) -> Result<Self, ParseError> {
        Ok(Self {
            mirror: Mirror {
                rows: record_of(from.rows, MirroredRow::from, check_mirrored_rows)?,
                limit: Seq::new(from.limit),
            },
            header: header(from.header)?,
            request: request(from.session)?,
        })
    }
}
