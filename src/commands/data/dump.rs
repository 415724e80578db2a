//! The export file format: a header line, one JSON line per key as in `catena scan`, and a trailer.
//!
//! The trailer has a row count and a checksum, so that a truncated or modified file is detected.

use serde::{Deserialize, Serialize};

use crate::cli::output::JsonBytes;

/// The version of the format.
pub(super) const FORMAT: u32 = 1;

/// The first line of an export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    /// The format version, [`FORMAT`].
    pub(super) catena_export: u32,
    /// The cluster that the rows were exported from.
    pub(super) cluster_id: String,
}

/// The line of one exported key, with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowLine {
    pub(super) key: JsonBytes,
    pub(super) value: JsonBytes,
    pub(super) version: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ttl_ms: Option<u64>,
}

/// The last line of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Trailer {
    /// The number of lines between header and trailer.
    pub(super) rows: u64,
    /// The CRC-32 of those lines, including their newlines.
    pub(super) crc32: u32,
}

/// A running count and checksum of rows.
#[derive(Clone, Debug, Default)]
pub(super) struct RowChecksum {
    rows: u64,
    crc: crc32fast::Hasher,
}

impl RowChecksum {
    /// Adds a row's line, given without its newline.
    pub(super) fn add(&mut self, line: &[u8]) {
        self.rows += 1;
        self.crc.update(line);
        self.crc.update(b"\n");
    }

    /// Returns the number of rows added.
    pub(super) const fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the trailer for the rows added.
    pub(super) fn trailer(&self) -> Trailer {
        Trailer {
            rows: self.rows,
            crc32: self.crc.clone().finalize(),
        }
    }
}
