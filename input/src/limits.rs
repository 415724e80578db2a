//! The size limit of each kind of input. `docs/reference/input-formats.md` has the same table.

/// Bounds of one kind of input, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The longest line, as UTF-8.
    pub line_bytes_max: u64,
    /// The longest input, as it is stored.
    pub total_bytes_max: u64,
}

impl Limits {
    /// Limits of an input that may consist of a single line.
    #[must_use]
    pub const fn total(bytes_max: u64) -> Self {
        Self {
            line_bytes_max: bytes_max,
            total_bytes_max: bytes_max,
        }
    }
}

/// Daemon configs, settings files and ready files. Real ones have a few hundred bytes.
pub const CONFIG: Limits = Limits::total(1 << 20);

/// A batch holds 8 MiB, and a JSON escape takes up to six bytes for one.
pub const BATCH: Limits = Limits::total(48 << 20);

/// A row holds a key of 4 KiB and a value of 4 MiB, at up to six bytes for one. An import holds few
/// rows in memory at a time, so its total is that of the largest file on ext4.
pub const IMPORT: Limits = Limits {
    line_bytes_max: 25 << 20,
    total_bytes_max: 16 << 40,
};

/// An import from a pipe is copied to a temporary file, because it is checked before it is written.
pub const IMPORT_PIPE: Limits = Limits {
    total_bytes_max: 16 << 30,
    ..IMPORT
};

/// A CSV row, which may span lines. Quoting takes at most two bytes for one.
pub const CSV_ROW_BYTES_MAX: u64 = 9 << 20;

/// The checker holds a history in memory. One event may hold a batch or a scan.
pub const HISTORY: Limits = Limits {
    line_bytes_max: 64 << 20,
    total_bytes_max: 2 << 30,
};

/// A simulation script has one short line for each step.
pub const SCRIPT: Limits = Limits {
    line_bytes_max: 1 << 20,
    total_bytes_max: 64 << 20,
};

/// A backup of the masters' state: four times the largest config.
pub const BACKUP: Limits = Limits::total(256 << 20);
