//! The node's alarms, as listed in its reports and its status.

use std::sync::atomic::Ordering;

use catena_backup::ship::Shipper;
use catena_proto::report::{DISK_FULL, DISK_LOW};
use catena_security::Security;

use crate::runtime::storage::corruption::{Alarm, CorruptRows};
use crate::runtime::storage::disk_space::{SpaceLevel, SpaceState};

/// The alarm of a fenced replica (C2, L2).
pub(crate) const FENCED: &str = "REPLICA_FENCED";

/// Returns the alarms that are not about a single replica's protocol state.
///
/// The disk, security and backup alarms come first, so that the limit on alarms in a report never
/// drops them.
pub(crate) fn node_alarms(
    space: &SpaceState,
    security: &Security,
    backup: Option<&Shipper>,
    corruption: &CorruptRows,
) -> Vec<Alarm> {
    let disk = disk(space).into_iter();
    let security = security.alarms().into_iter().map(|alarm| Alarm {
        name: alarm.name,
        since_ms: alarm.since_ms,
        detail: alarm.detail,
    });
    let backup = backup.into_iter().flat_map(crate::runtime::backup::alarms);
    disk.chain(security)
        .chain(backup)
        .chain(corruption.alarms())
        .collect()
}

fn disk(state: &SpaceState) -> Option<Alarm> {
    let space = state.measured();
    let (free, total) = (space.free_bytes >> 20, space.total_bytes >> 20);
    let (name, detail) = match space.level {
        SpaceLevel::Ok => return None,
        SpaceLevel::Low => (
            DISK_LOW,
            format!(
                "the disk is almost full ({free} of {total} MiB free): free space or delete keys \
                 before writes are refused"
            ),
        ),
        SpaceLevel::Full => (
            DISK_FULL,
            format!(
                "the disk is full ({free} of {total} MiB free) and writes are refused: free space \
                 or delete keys"
            ),
        ),
    };
    Some(Alarm {
        name,
        since_ms: state.level_since_ms.load(Ordering::Relaxed),
        detail,
    })
}
