//! Errors of the store's files, and their meaning for the node.

use std::io::{self, ErrorKind};

use bytes::Bytes;
use rustix::io::Errno;

use super::super::error::OPEN_FILE;
use super::super::store::Space;
use super::super::{EngineError, open};

/// A failure to read or write a table or the manifest.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// The disk is full.
    #[error("the disk is full")]
    Full,
    /// The process or the system has reached its limit of open files. Like [`Self::Full`], it loses
    /// nothing, and the call can be repeated.
    #[error("no file descriptor is free: raise the limit on open files")]
    NoDescriptor,
    /// The disk or the operating system failed.
    #[error(transparent)]
    Disk(io::Error),
    /// A file does not hold what was written to it.
    #[error("{0}")]
    Corrupt(String),
    /// The manifest is intact, and has this unknown format.
    #[error("the manifest has format {0}")]
    Format(u32),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Self::Full,
            _ if matches!(
                Errno::from_io_error(&error),
                Some(Errno::MFILE | Errno::NFILE)
            ) =>
            {
                Self::NoDescriptor
            }
            _ if open::is_disk_error(&error) => Self::Disk(error),
            _ => Self::Corrupt(error.to_string()),
        }
    }
}

impl Error {
    /// Converts the error of an operation that is not a read.
    pub(super) fn during(self, what: &'static str) -> EngineError {
        let (engine, why) = ("lsm", self.to_string());
        match self {
            Self::Full => EngineError::Full { engine, what },
            Self::NoDescriptor if what == "open" => EngineError::Failed { engine, what, why },
            Self::NoDescriptor => EngineError::Full {
                engine,
                what: OPEN_FILE,
            },
            Self::Format(found) => EngineError::Format {
                engine,
                found,
                known: super::manifest::FORMAT,
            },
            Self::Corrupt(_) if what == "open" => EngineError::Unusable { engine, why },
            Self::Corrupt(_) if what == "compact" => corrupt_files(&why, None),
            Self::Corrupt(_) | Self::Disk(_) => EngineError::Failed { engine, what, why },
        }
    }

    /// Converts the error of a read at or after `key`. Corruption can be repaired from a peer.
    pub(super) fn reading(self, space: Space, key: &[u8]) -> EngineError {
        match self {
            Self::Corrupt(_) => space.corrupt(key),
            other => other.during("read"),
        }
    }
}

/// Returns the error for corrupt files whose first row, if known, is at or after `row`.
pub(super) fn corrupt_files(why: &str, row: Option<Bytes>) -> EngineError {
    let key = format!("the engine's files ({why})");
    EngineError::Damaged { key, row }
}

impl EngineError {
    /// Converts the error of a write beside the engine's files, as if it were one of the engine.
    pub(crate) fn of_io(why: io::Error, what: &'static str) -> Self {
        Error::from(why).during(what)
    }
}
