//! Free space on the file system of the data directory.

/// Severity of a shortage of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceLevel {
    /// Free space is above the warning threshold.
    #[default]
    Ok,
    /// Free space is below the warning threshold. All writes are accepted.
    Low,
    /// Writes that add data are refused.
    Full,
}

/// The latest measurement of the disk. All zero before the first one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    /// Space available to this process.
    pub(crate) free_bytes: u64,
    /// Size of the file system.
    pub(crate) total_bytes: u64,
    pub(crate) level: SpaceLevel,
}
