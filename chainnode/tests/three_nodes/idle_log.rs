//! Corruption at the end of a log that has received no further writes.

use std::fs;
use std::path::Path;

use catena_chainnode::engine::EngineKind;
use catena_proto::ids::DiskId;
use catena_testkit::eventually;
use catena_wal::{Log, LogOptions, RealDisk};

use crate::nodes::{Nodes, SHARD};

const SECTOR_BYTES: usize = 512;
const VALUE_BYTES: usize = 4 * SECTOR_BYTES;

/// Copies a log, zeroes one sector of the value, and returns true if recovery reports corruption.
fn is_lost_sector_detected(log_dir: &Path, disk: DiskId) -> bool {
    let copy = tempfile::tempdir().expect("a directory");
    for entry in fs::read_dir(log_dir).expect("a log").flatten() {
        if !entry.file_name().to_string_lossy().starts_with("segment-") {
            continue;
        }
        let mut bytes = fs::read(entry.path()).expect("a segment");
        let mut sectors = bytes.as_chunks_mut().0.iter_mut();
        if let Some(sector) = sectors.find(|sector| **sector == [b'x'; SECTOR_BYTES]) {
            sector.fill(0);
        }
        fs::write(copy.path().join(entry.file_name()), bytes).expect("copied");
    }
    let copy = RealDisk::open(copy.path()).expect("a disk");
    let (_, recovered) = Log::open(copy, LogOptions::new(disk.get())).expect("recovered");
    recovered.shards[&SHARD].damage.is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_sector_of_the_last_write_is_corruption_and_not_a_torn_write() {
    let cluster = Nodes::serving(EngineKind::Fjall).await;
    let value = "x".repeat(VALUE_BYTES);
    cluster.pipe(1).await.put("a", &value).await;
    let log_dir = cluster.dir(1).join("log");
    eventually(
        "the log records that its last write is synced",
        async || is_lost_sector_detected(&log_dir, cluster.disk(1)),
    )
    .await;
}
