//! Verifies a keyspace's list of tables before `lsm-tree` opens it.
//!
//! `lsm-tree` 3.1 writes a checksum of the list and never checks it. With a flipped bit it opens
//! without some tables and serves old rows, or aborts the process. Without the file `current` it
//! creates an empty tree.
//!
//! `current` holds, little-endian: the number `n` of the list file `v<n>` (u64), the list's
//! XXH3-128, and the kind of checksum (u8).

use std::io::ErrorKind;
use std::path::Path;

use bytes::Buf;
use xxhash_rust::xxh3::xxh3_128;

use super::ReadError;

const CURRENT_BYTES: usize = 8 + 16 + 1;
const KIND_XXH3: u8 = 0;

/// Checks the list of the keyspace in `dir`.
pub(super) fn check(dir: &Path) -> Result<(), ReadError> {
    let corrupt = |what| {
        let dir = dir.display();
        ReadError::corrupt(format!("the list of tables in {dir} {what}"))
    };
    let read = |name: &str| match std::fs::read(dir.join(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(corrupt("is missing")),
        read => Ok(read?),
    };
    let current = read("current")?;
    let mut current = current.as_slice();
    if current.len() != CURRENT_BYTES || current.last() != Some(&KIND_XXH3) {
        return Err(corrupt("has a corrupt pointer"));
    }
    let (number, checksum) = (current.get_u64_le(), current.get_u128_le());
    if xxh3_128(&read(&format!("v{number}"))?) != checksum {
        return Err(corrupt("does not match its checksum"));
    }
    Ok(())
}
