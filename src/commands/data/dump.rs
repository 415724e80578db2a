//! The file of `catena export`: JSON lines, those of `catena scan` between a first and a last one.
//!
//! The last line counts the rows and has a checksum over them, so a file that was cut or changed is found out.

use serde::{Deserialize, Serialize};

use crate::cli::output::JsonBytes;

/// The version of the format.
pub(super) const FORMAT: u32 = 1;

/// The first line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FirstLine {
    /// [`FORMAT`].
    pub(super) catena_export: u32,
    /// Where the rows come from.
    pub(super) cluster_id: String,
}

/// One key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowLine {
    pub(super) key: JsonBytes,
    pub(super) value: JsonBytes,
    pub(super) version: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ttl_ms: Option<u64>,
}

/// The last line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastLine {
    /// How many lines there are between the first and this one.
    pub(super) rows: u64,
    /// Over all of them, their ends of line included.
    pub(super) crc32: u32,
}

/// Counts lines and draws their checksum.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    rows: u64,
    crc: crc32fast::Hasher,
}

impl Tally {
    /// Takes in a row's line, without its end.
    pub(super) fn add(&mut self, line: &[u8]) {
        self.rows += 1;
        self.crc.update(line);
        self.crc.update(b"\n");
    }

    /// How many there were.
    pub(super) const fn rows(&self) -> u64 {
        self.rows
    }

    /// The last line that fits them.
    pub(super) fn last_line(&self) -> LastLine {
        LastLine {
            rows: self.rows,
            crc32: self.crc.clone().finalize(),
        }
    }
}
