//! Recognizes the RDB files of Redis and Valkey, so that an import can say what to do with one.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::cli::exit::Failure;

/// The length of the magic word, the version and the first opcode.
const START_BYTES: u64 = 10;

/// The error for an input that is an RDB file.
#[derive(Debug, thiserror::Error)]
#[error("this is an RDB file, which only Redis or Valkey can read")]
pub(crate) struct RdbFile;

impl RdbFile {
    /// Returns true if an RDB file begins with `start`. Its first opcode is not valid in UTF-8.
    pub(crate) fn begins_with(start: &[u8]) -> bool {
        let has_magic = start.starts_with(b"REDIS0") || start.starts_with(b"VALKEY");
        has_magic && matches!(start.get(START_BYTES as usize - 1), Some(0xf5..))
    }

    /// Returns true if there is an RDB file at `path`.
    pub(crate) fn is_at(path: &Path) -> bool {
        let mut start = Vec::new();
        let read = |file: File| file.take(START_BYTES).read_to_end(&mut start);
        // Opening a named pipe could wait forever.
        path.is_file() && File::open(path).and_then(read).is_ok() && Self::begins_with(&start)
    }

    pub(crate) fn failure(what: &str) -> Failure {
        let help = "serve it from a temporary Redis, with `redis-server --bind 127.0.0.1 --port 6390 \
                    --save '' --dir DIRECTORY --dbfilename NAME`, and run `catena import-redis \
                    redis://127.0.0.1:6390`";
        Failure::usage(what, Self.to_string(), help)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_passes_as_an_rdb_file() {
        for start in [
            &b"REDIS0010\xfa\x09redis-ver"[..],
            b"REDIS0003\xfe\0",
            b"VALKEY080\xfa",
        ] {
            assert!(RdbFile::begins_with(start));
        }
        for text in ["REDIS0010", "REDIS0010,key,value\n", "VALKEY080ä"] {
            assert!(!RdbFile::begins_with(text.as_bytes()));
        }
    }
}
