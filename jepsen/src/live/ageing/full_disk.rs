//! The phases of an ageing run that fill disks.
//!
//! Writers write until the cluster refuses them, and keep trying for a while. They then delete
//! their keys while the disk is still full, and writes must resume without an operator. Only the
//! first shard is written, so that each of its members gets all the data.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use catena_proto::rng::Rng;
use futures::future::try_join_all;

use super::load::{SHARDS, Writer};
use super::model::Ttl;
use super::store::{RETRY_PAUSE, Store, Via};
use super::verdict::{Measurement, millis};
use super::{Abort, Cluster, Phase, Plan, checkpoint};
use crate::live::testbed::Member;

/// The name of the file that fills a node's disk, as if another program had written it.
const FOREIGN_FILE: &str = "foreign-file";
/// The minimum time for which disks stay full. The actual time is a sixtieth of the run, up to
/// `HOLD_MAX`, which allows for several flushes and for a spare to take over.
const HOLD_MIN: Duration = Duration::from_secs(1);
const HOLD_MAX: Duration = Duration::from_secs(20);
/// The timeout for filling a disk. If no write has been refused by then, the run is undecided.
const FILL_TIME_MAX: Duration = Duration::from_secs(300);

/// Runs one of the phases that fill a disk; see [`Phase::fills_a_disk`].
pub(super) async fn run(
    cluster: &Cluster<'_>,
    store: &Store<'_>,
    plan: &Plan,
    rng: &mut Rng,
    phase: Phase,
) -> Result<Measurement, Abort> {
    let is_foreign = matches!(phase, Phase::ForeignFillsOne | Phase::ForeignFillsAll);
    let is_one = matches!(phase, Phase::ForeignFillsOne | Phase::DataFillsOne);
    let victims = if is_one {
        let chains = checkpoint::complete_chains(cluster, plan.replicas).await?;
        let first = chains.iter().find(|chain| chain.start.is_empty());
        Vec::from_iter(first.and_then(|chain| rng.pick(&chain.members)))
    } else {
        cluster.nodes()
    };
    resize_disks(cluster, &victims, plan.disk_bytes)?;

    let mut writers = Writer::all(store, plan, rng, &SHARDS[..1], "full");
    let mut foreign_files = Vec::new();
    if is_foreign {
        // Write data that can be deleted while the disk is full.
        let bytes = plan.disk_bytes / 16 / plan.writers;
        try_join_all(writers.iter_mut().map(|writer| writer.fill(bytes))).await?;
        let directories = victims.iter().filter_map(|v| cluster.directories.get(v));
        foreign_files.extend(directories.map(|directory| directory.join(FOREIGN_FILE)));
    }
    for_each_file(&foreign_files, take_free_space).await?;

    let filling = Filling {
        bytes_left: Cell::new(plan.disk_bytes),
        began: Instant::now(),
        first_refusal: Cell::new(None),
        hold: (plan.length / 60).clamp(HOLD_MIN, HOLD_MAX),
    };
    try_join_all(writers.iter_mut().map(|w| filling.write(store, w))).await?;
    // A spare may replace a single victim before any write is refused.
    let outgrown = is_one && filling.bytes_left.get() == 0;
    let filled = filling.first_refusal.get().is_some() || outgrown;

    let deletes = writers.iter();
    try_join_all(deletes.map(|writer| store.delete_prefix(&writer.prefix, |_| false))).await?;
    for_each_file(&foreign_files, |path| std::fs::remove_file(path)).await?;

    let freed = Instant::now();
    for shard in SHARDS {
        let put = store.put(format!("{shard}/resumed"), 256 << 10, Ttl::None);
        store.write(Via::Load, &[put]).await?;
    }
    let resumed_ms = millis(freed.elapsed());
    Ok(Measurement::FullDisk { filled, resumed_ms })
}

/// The progress of all writers towards a full disk.
struct Filling {
    /// The bytes of values that may still be written; initially the size of the disk to fill.
    bytes_left: Cell<u64>,
    began: Instant,
    first_refusal: Cell<Option<Instant>>,
    /// The time for which writers keep trying after the first refusal.
    hold: Duration,
}

impl Filling {
    fn is_over(&self) -> bool {
        let timed_out = match self.first_refusal.get() {
            Some(refused) => refused.elapsed() > self.hold,
            None => self.began.elapsed() > FILL_TIME_MAX,
        };
        timed_out || self.bytes_left.get() == 0
    }

    async fn write(&self, store: &Store<'_>, writer: &mut Writer<'_>) -> Result<(), Abort> {
        while !self.is_over() {
            let (changes, bytes) = writer.bulk();
            if store.write_unless_full(&changes).await? {
                self.bytes_left.update(|left| left.saturating_sub(bytes));
            } else {
                let first = self.first_refusal.get().unwrap_or_else(Instant::now);
                self.first_refusal.set(Some(first));
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        Ok(())
    }
}

/// Resizes the disks of `victims` to `bytes`, and all other disks to three times that, so that only
/// the victims' disks fill.
fn resize_disks(cluster: &Cluster<'_>, victims: &[Member], bytes: u64) -> Result<(), Abort> {
    for (node, disk) in &cluster.disks {
        let factor = if victims.contains(node) { 1 } else { 3 };
        let resized = disk.resize(factor * bytes);
        resized.map_err(|why| Abort::Harness(format!("resizing the disk of {node}: {why}")))?;
    }
    Ok(())
}

/// Runs `action` for each path, on a blocking thread.
async fn for_each_file(
    paths: &[PathBuf],
    action: fn(&Path) -> io::Result<()>,
) -> Result<(), Abort> {
    for path in paths {
        let owned = path.clone();
        let done = tokio::task::spawn_blocking(move || action(&owned)).await;
        let done = done.map_err(io::Error::other).flatten();
        done.map_err(|why| Abort::Harness(format!("{}: {why}", path.display())))?;
    }
    Ok(())
}

/// Grows a new file until its file system has no byte left.
fn take_free_space(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    let zeros = vec![0; 1 << 20];
    loop {
        match file.write_all(&zeros) {
            Err(why) if why.kind() == io::ErrorKind::StorageFull => return Ok(()),
            written => written?,
        }
    }
}
