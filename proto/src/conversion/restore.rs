//! Conversion of the requests of the `Restore` service (`kv.proto`).

use super::batch::ttl;
use super::kv::{header, request};
use super::{ParseError, counted};
use crate::ids::{Seq, ShardId};
use crate::restore::{LoadRowsCall, RaiseVersionsCall, RestoredRow, check_rows};
use crate::{limits, wire};

impl From<RaiseVersionsCall> for wire::RaiseVersionsRequest {
    fn from(call: RaiseVersionsCall) -> Self {
        Self {
            header: Some(call.header.into()),
            shard_id: call.shard.get(),
            floor: call.floor.get(),
            end_key: call.end_key,
        }
    }
}

impl TryFrom<wire::RaiseVersionsRequest> for RaiseVersionsCall {
    type Error = ParseError;

    fn try_from(from: wire::RaiseVersionsRequest) -> Result<Self, ParseError> {
        Ok(Self {
            header: header(from.header)?,
            shard: ShardId::new(from.shard_id),
            floor: Seq::new(from.floor),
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
        let field = "rows";
        let row = |row: wire::RestoredRow| RestoredRow {
            key: row.key,
            value: row.value,
            version: Seq::new(row.version),
            ttl: ttl(row.ttl_ms),
        };
        let rows = counted(field, from.rows, limits::BATCH_OPS_MAX)?;
        let rows: Vec<RestoredRow> = rows.into_iter().map(row).collect();
        let invalid = |why| ParseError::Invalid { field, why };
        if rows.is_empty() {
            return Err(invalid("it is empty".into()));
        }
        check_rows(&rows).map_err(|why| invalid(why.to_string()))?;
        let bytes = rows.iter().map(RestoredRow::bytes).sum();
        let max = limits::BATCH_BYTES_MAX;
        if bytes > max {
            return Err(ParseError::TooLong { field, bytes, max });
        }
        Ok(Self {
            header: header(from.header)?,
            request: request(from.session)?,
            rows,
        })
    }
}
