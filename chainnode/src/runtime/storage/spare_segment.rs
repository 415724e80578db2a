//! The thread that preallocates the log's next segment, so that no append waits for a new file.

use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_proto::time::Mono;
use catena_wal::{DiskError, LogOptions, RealDisk};

use super::Storage;
use super::disk_space::SpaceState;
use crate::runtime::base::clock;
use crate::runtime::state::lifecycle::{Fatal, Lifecycle};

pub(crate) const SPARE_NAME: &str = "spare.new";

/// A full disk is looked at again after this long.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// The same while nobody has needed a new segment for some time: far less than it takes to fill one.
const CHECK_EVERY_IDLE: Duration = Duration::from_millis(500);

const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Where segments last no longer than this, large groups make them, each of which hides what its sync costs; the zeros
/// of a filled one would be a third of all that the disk has to write.
const SKIP_ZEROING_WITHIN: Duration = Duration::from_secs(1);

/// Keeps a file ready to become the next segment, so that no append waits for one to be made.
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
    // When the latest one was there.
    let mut ready_at: Option<Mono> = None;
    while !lifecycle.is_stopping() {
        let disk = match ready_at {
            Some(at) if clock::now().since(at) < SKIP_ZEROING_WITHIN => &mut reserving,
            _ => &mut filling,
        };
        let made = match space.plan().log_may_grow {
            true => catena_wal::make_spare(disk, SPARE_NAME, options.segment_bytes),
            false => Ok(false),
        };
        let full = matches!(made, Err(DiskError::Full { .. }));
        space.spare_failed.store(full, Ordering::Relaxed);
        match made {
            Ok(true) => ready_at = Some(clock::now()),
            Ok(false) | Err(DiskError::Full { .. }) => {}
            Err(why) => {
                tracing::error!(%why, "the log's next segment cannot be made; the process ends with status 4");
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
