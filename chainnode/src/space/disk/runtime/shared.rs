//! The latest measurement of the disk and the plan for it, which the monitor shares with the threads
//! that write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::space::disk::Plan;
pub(crate) use crate::space::disk::SpaceLevel;

/// The latest measurement of the disk. All zero before the first one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    /// Space available to this process.
    pub(crate) free_bytes: u64,
    /// Size of the file system.
    pub(crate) total_bytes: u64,
    pub(crate) level: SpaceLevel,
}

/// The log's use of the disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogSpace {
    /// Size of the log's segments and spare segments, in bytes.
    pub(crate) bytes: u64,
    /// Bytes that the log can append without creating a file.
    pub(crate) room_bytes: u64,
}

/// State that the monitor shares with the threads that write.
#[derive(Debug)]
pub(crate) struct SpaceState {
    pub(super) latest: Mutex<(DiskSpace, Plan)>,
    /// Unix time in milliseconds at which the level last changed.
    pub(crate) level_since_ms: AtomicU64,
    /// The count of bytes ever added to the apply backlog from which the reserve is spent.
    pub(super) reserve_spent_at: AtomicU64,
    /// See [`Plan::head_bytes_max`].
    pub(super) head_bytes_max: AtomicU64,
    pub(crate) log: Mutex<LogSpace>,
    /// The size of the history that was copied from peers.
    pub(crate) history_bytes: AtomicU64,
    /// The size to which that history may grow before the log must give up records.
    pub(crate) history_bytes_max: AtomicU64,
    /// True while an append to the log is waiting for space.
    pub(crate) log_stalled: AtomicBool,
    /// True if the latest attempt to create a spare segment found no space.
    pub(crate) spare_failed: AtomicBool,
    /// True if the latest flush of the engine found no space.
    pub(crate) flush_failed: AtomicBool,
    /// True if the disk counts as full because a flush found no file descriptor.
    pub(crate) lacks_descriptors: AtomicBool,
}

impl Default for SpaceState {
    fn default() -> Self {
        Self {
            latest: Mutex::new((DiskSpace::default(), Plan::UNLIMITED)),
            level_since_ms: AtomicU64::new(0),
            reserve_spent_at: AtomicU64::new(u64::MAX),
            head_bytes_max: AtomicU64::new(u64::MAX),
            log: Mutex::default(),
            history_bytes: AtomicU64::new(0),
            history_bytes_max: AtomicU64::new(u64::MAX),
            log_stalled: AtomicBool::new(false),
            spare_failed: AtomicBool::new(false),
            flush_failed: AtomicBool::new(false),
            lacks_descriptors: AtomicBool::new(false),
        }
    }
}

impl SpaceState {
    pub(crate) fn measured(&self) -> DiskSpace {
        self.latest.lock().0
    }

    pub(crate) fn plan(&self) -> Plan {
        self.latest.lock().1
    }

    /// Returns each head node's share of the room in the reserve of a full disk (D1). It counts the
    /// records since the last measurement, because a client can write more than the entire reserve
    /// before the next. `added_bytes` is the apply backlog's current count.
    pub(crate) fn reserve_room_bytes(&self, added_bytes: u64) -> u64 {
        let spent_at = self.reserve_spent_at.load(Ordering::SeqCst);
        let bytes = spent_at.saturating_sub(added_bytes);
        let share = bytes.min(self.head_bytes_max.load(Ordering::SeqCst));
        // Rounded down by up to an eighth, so that the replicas are not told of every record.
        let rounded_bits = share.checked_ilog2().unwrap_or(0).saturating_sub(3);
        share >> rounded_bits << rounded_bits
    }

    /// Returns true if the log depends on prompt flushes and trims for its space.
    pub(crate) fn is_tight(&self) -> bool {
        let plan = self.plan();
        plan.level == SpaceLevel::Full || plan.log_full || !plan.log_may_grow
    }
}
