//! Conversion of [`ReplicaData`]. Nodes and masters before catena 0.6 have no field for it, and use
//! fixed texts in the report's `why`.

use crate::replica_data::ReplicaData;
use crate::report::{RANGE_CEDED, STATE_INCOMPLETE};
use crate::wire;

/// Returns the fields `data` and `why`, which every master reads alike.
pub(super) fn encode(data: ReplicaData, why: String) -> (wire::ReplicaData, String) {
    let field = match data {
        ReplicaData::Complete => wire::ReplicaData::Complete,
        ReplicaData::Incomplete => wire::ReplicaData::Incomplete,
        ReplicaData::Ceded => wire::ReplicaData::Ceded,
    };
    (field, data.why().map_or(why, str::to_owned))
}

pub(super) fn parse(report: &wire::ReplicaReport) -> ReplicaData {
    match report.data() {
        wire::ReplicaData::Complete => ReplicaData::Complete,
        wire::ReplicaData::Incomplete => ReplicaData::Incomplete,
        wire::ReplicaData::Ceded => ReplicaData::Ceded,
        wire::ReplicaData::Unspecified if report.why == STATE_INCOMPLETE => ReplicaData::Incomplete,
        wire::ReplicaData::Unspecified if report.why == RANGE_CEDED => ReplicaData::Ceded,
        wire::ReplicaData::Unspecified => ReplicaData::Complete,
    }
}
