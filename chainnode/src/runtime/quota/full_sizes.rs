//! The file with the sizes from which the margins of full prefixes count. Without it, they would
//! count from the current size after each restart, and so grow without bound. Every function blocks.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use catena_daemon::atomic_file::replace;
use catena_daemon::data_dir::read_if_exists;

use crate::quota::FullSize;
use crate::runtime::storage::data_dir::DataDir;

const NAME: &str = "quota-margins.json";

/// Returns the sizes by prefix. If the file is unusable, the other nodes still know them.
pub(super) fn read(data_dir: &DataDir) -> BTreeMap<Bytes, FullSize> {
    let json = read_if_exists(data_dir.root(), NAME).ok().flatten();
    let sizes = json.and_then(|json| serde_json::from_slice::<Vec<_>>(&json).ok());
    sizes.into_iter().flatten().collect()
}

pub(super) fn write(data_dir: &DataDir, sizes: &BTreeMap<Bytes, FullSize>) -> io::Result<()> {
    let json = serde_json::to_vec(&Vec::from_iter(sizes))?;
    let write = || replace(data_dir.root(), NAME, &json);
    data_dir.reserve().lend_to_file(write)
}
