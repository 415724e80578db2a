//! The thread that preallocates the log's next segment, so that no append waits for a new file.

use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_proto::time::Mono;
use catena_wal::{DiskError, LogOptions, RealDisk};

use super::Storage;
use crate::runtime::base::clock;
use crate::runtime::state::lifecycle::{Fatal, Lifecycle};
use crate::space::disk::runtime::shared::SpaceState;

pub(crate) const SPARE_NAME: &str = "spare.new";

/// Interval between checks for a missing spare, which is also the retry interval on a full disk.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// The check interval once no segment has been needed for [`IDLE_AFTER`]. Filling a segment takes
/// far longer.
const CHECK_EVERY_IDLE: Duration = Duration::from_millis(500);

const IDLE_AFTER: Duration = Duration::from_secs(10);

/// If a segment fills in less than this time, the next spare is allocated without zeroing. Under
/// such a load, large groups amortize the slower fsync, and the zeros would be a third of all disk
/// writes.
const SKIP_ZEROING_WITHIN: Duration = Duration::from_secs(1);

/// Keeps a spare file ready to become the next segment, until the node stops.
pub(crate) fn run(
    lifecycle: &Lifecycle,
    storage: &Storage,
    space: &SpaceState,
    options: LogOptions,
) {
    let dir = storage.data_dir.log_dir();
    let (Ok(reserving), Ok(filling)) = (RealDisk::open(&dir), RealDisk::open(&dir)) else {
        return;
    };
    let (mut reserving, mut filling) = (reserving, filling.with_zero_fill());
    // The time at which the latest spare was completed.
    let mut ready_at: Option<Mono> = None;
    while !lifecycle.is_stopping() {
        let disk = match ready_at {
            Some(at) if clock::now().since(at) < SKIP_ZEROING_WITHIN => &mut reserving,
            _ => &mut filling,
        };
        let made = if space.plan().log_may_grow {
            catena_wal::make_spare(disk, SPARE_NAME, options.segment_bytes)
        } else {
            Ok(false)
        };
        let full = matches!(made, Err(DiskError::Full { .. }));
        space.spare_failed.store(full, Ordering::Relaxed);
        match made {
            Ok(true) => ready_at = Some(clock::now()),
            Ok(false) | Err(DiskError::Full { .. }) => {}
            Err(why) => {
                tracing::error!(%why, "cannot create the next log segment; exiting with status 4");
                lifecycle.fail(Fatal::Disk);
                return;
            }
        }
        let is_idle = clock::now().since(ready_at.unwrap_or(lifecycle.started)) >= IDLE_AFTER;
        std::thread::sleep(if is_idle && !full {
            CHECK_EVERY_IDLE
        } else {
            CHECK_EVERY
        });
    }
}
