//! The size limit of each kind of input. `docs/reference/input-formats.md` has the same table.

/// The size limits of one kind of input, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum length of a line in bytes, after decoding to UTF-8.
    pub line_bytes_max: u64,
    /// Maximum size of the whole input in bytes, before decoding.
    pub total_bytes_max: u64,
}

impl Limits {
    /// Returns limits under which a single line may take up all `bytes_max` bytes of the input.
    #[must_use]
    pub const fn total(bytes_max: u64) -> Self {
        Self {
            line_bytes_max: bytes_max,
            total_bytes_max: bytes_max,
        }
    }
}

/// Limits of daemon configs, settings files and ready files, which typically have a few hundred
/// bytes.
pub const CONFIG: Limits = Limits::total(1 << 20);

/// Limits of a batch file. A batch holds 8 MiB, and JSON escaping expands a byte to at most six.
pub const BATCH: Limits = Limits::total(48 << 20);

/// Limits of an import file. A line holds a key of 4 KiB and a value of 4 MiB, and JSON escaping
/// expands a byte to at most six. An import holds few rows in memory at a time, so the total limit
/// is the maximum file size of ext4.
pub const IMPORT: Limits = Limits {
    line_bytes_max: 25 << 20,
    total_bytes_max: 16 << 40,
};

/// Limits of an import from a pipe. The total is lower than for a file, because the input is copied
/// to a temporary file and validated before any row is written.
pub const IMPORT_PIPE: Limits = Limits {
    total_bytes_max: 16 << 30,
    ..IMPORT
};

/// Maximum size of a CSV row in bytes. A row may span lines, and quoting at most doubles its size.
pub const CSV_ROW_BYTES_MAX: u64 = 9 << 20;

/// Limits of an operation history, which the consistency checker holds in memory. One line may
/// contain a whole batch or scan.
pub const HISTORY: Limits = Limits {
    line_bytes_max: 64 << 20,
    total_bytes_max: 2 << 30,
};

/// Limits of a simulation script, which has one short line for each step.
pub const SCRIPT: Limits = Limits {
    line_bytes_max: 1 << 20,
    total_bytes_max: 64 << 20,
};

/// Limits of a backup of the masters' state: four times the size of the largest cluster config.
pub const BACKUP: Limits = Limits::total(256 << 20);
