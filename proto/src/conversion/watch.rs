//! Conversion of watch requests and responses (`kv.proto`).

use super::kv::{bound, header};
use super::write::{found_row, parse_found_row};
use super::{ParseError, counted, each, key, value};
use crate::config::KeyRange;
use crate::ids::{Epoch, Seq, ShardId};
use crate::watch::{KeyChange, WatchBatch, WatchCall, WatchChange, WatchFrom, WatchPosition};
use crate::{limits, wire};

impl From<WatchPosition> for wire::WatchPosition {
    fn from(position: WatchPosition) -> Self {
        Self {
            shard_id: position.shard.get(),
            seq: position.seq.get(),
            recovered_epoch: position.recovered.map(Epoch::get),
        }
    }
}

impl From<wire::WatchPosition> for WatchPosition {
    fn from(from: wire::WatchPosition) -> Self {
        Self {
            shard: ShardId::new(from.shard_id),
            seq: Seq::new(from.seq),
            recovered: from.recovered_epoch.map(Epoch::new),
        }
    }
}

impl From<WatchCall> for wire::WatchRequest {
    fn from(call: WatchCall) -> Self {
        let (after, after_seq) = match call.from {
            WatchFrom::Positions(after) => (after, None),
            WatchFrom::Seq(seq) => (Vec::new(), Some(seq.get())),
        };
        Self {
            header: Some(call.header.into()),
            start_key: call.range.start,
            end_key: call.range.end,
            after: after.into_iter().map(wire::WatchPosition::from).collect(),
            after_seq,
            previous_wanted: call.previous_wanted,
            appends_known: call.appends_known,
            allow_partial: false,
        }
    }
}

impl TryFrom<wire::WatchRequest> for WatchCall {
    type Error = ParseError;

    fn try_from(from: wire::WatchRequest) -> Result<Self, ParseError> {
        let after = counted("after", from.after, limits::SHARDS_MAX)?;
        let begin = match from.after_seq {
            Some(_) if !after.is_empty() => {
                return Err(ParseError::Invalid {
                    field: "after_seq",
                    why: "it cannot be combined with `after`".into(),
                });
            }
            Some(seq) => WatchFrom::Seq(Seq::new(seq)),
            None => WatchFrom::Positions(after.into_iter().map(WatchPosition::from).collect()),
        };
        Ok(Self {
            header: header(from.header)?,
            range: KeyRange {
                start: bound("start_key", from.start_key)?,
                end: from.end_key.map(|end| bound("end_key", end)).transpose()?,
            },
            from: begin,
            previous_wanted: from.previous_wanted,
            appends_known: from.appends_known,
        })
    }
}

impl From<WatchChange> for wire::WatchChange {
    fn from(change: WatchChange) -> Self {
        use wire::WatchChangeKind as Kind;
        let (kind, value, base) = match change.now {
            KeyChange::Put(value) => (Kind::Put, value, 0),
            KeyChange::Longer { base, suffix } => (Kind::Append, suffix, base.get()),
            KeyChange::Deleted => (Kind::Delete, bytes::Bytes::new(), 0),
            KeyChange::Expired => (Kind::Expire, bytes::Bytes::new(), 0),
        };
        Self {
            kind: kind.into(),
            seq: change.seq.get(),
            key: change.key,
            value,
            base_version: base,
            previous: change.previous.map(found_row),
        }
    }
}

impl TryFrom<wire::WatchChange> for WatchChange {
    type Error = ParseError;

    fn try_from(from: wire::WatchChange) -> Result<Self, ParseError> {
        use wire::WatchChangeKind as Kind;
        let now = match Kind::try_from(from.kind) {
            Ok(Kind::Put) => KeyChange::Put(value("value", from.value)?),
            Ok(Kind::Append) => KeyChange::Longer {
                base: Seq::new(from.base_version),
                suffix: value("value", from.value)?,
            },
            Ok(Kind::Delete) => KeyChange::Deleted,
            Ok(Kind::Expire) => KeyChange::Expired,
            Ok(Kind::Unspecified) | Err(_) => return Err(ParseError::Missing("kind")),
        };
        Ok(Self {
            seq: Seq::new(from.seq),
            key: key(from.key)?,
            now,
            previous: from.previous.map(parse_found_row).transpose()?,
        })
    }
}

impl From<WatchBatch> for wire::WatchResponse {
    fn from(batch: WatchBatch) -> Self {
        let changes = batch.changes.into_iter().map(wire::WatchChange::from);
        Self {
            position: Some(batch.position.into()),
            changes: changes.collect(),
            partial: false,
            merge: None,
        }
    }
}

impl TryFrom<wire::WatchResponse> for WatchBatch {
    type Error = ParseError;

    fn try_from(from: wire::WatchResponse) -> Result<Self, ParseError> {
        let position = from.position.ok_or(ParseError::Missing("position"))?;
        Ok(Self {
            position: position.into(),
            changes: each(from.changes)?,
        })
    }
}
