//! The groups `large` and `kvrocks`, which share one cluster with many keys.
//!
//! All gets come before the puts, so that both groups read the data as it was loaded.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use catena_bench::{Distribution, Keys, Workload};

use super::Run;
use crate::BoxError;
use crate::args::Group;
use crate::load::{Connections, Scenario};
use crate::report::loads;
use crate::systems::System;
use crate::systems::servers::Servers;

/// The prefix of the rows of Redis's database 0. Rows that the SDK loads under it are also the
/// listener's keys.
const LISTENER_PREFIX: &[u8] = b"resp/0/";
/// Time of uniform gets per key that fills a system's caches after the load: 20 s for ten million.
const CACHE_FILL_PER_KEY: Duration = Duration::from_micros(2);
/// The longest wait for one system's compaction before the other is measured.
const SETTLE_LIMIT: Duration = Duration::from_secs(3);

fn rows(count: u64, distribution: Distribution) -> Keys {
    Keys::new(count, false, distribution).under(LISTENER_PREFIX)
}

pub(super) async fn measure(run: &mut Run<'_>) -> Result<(), BoxError> {
    let args = run.args;
    let Some(catena) = args.binary(System::Catena) else {
        return Ok(());
    };
    let kvrocks = args
        .binary(System::Kvrocks)
        .filter(|_| args.includes(Group::Kvrocks));
    if kvrocks.is_none() && !args.includes(Group::Large) {
        return Ok(());
    }
    let large = start(System::Catena, catena, args.large_memory_mib).await?;
    fill(run, &large, rows(args.large_keys, Distribution::Uniform)).await?;
    if args.includes(Group::Large) {
        let small = start(System::Catena, catena, args.large_memory_mib).await?;
        fill(run, &small, rows(args.keys, Distribution::Uniform)).await?;
        against_small(run, &large, &small).await?;
    }
    if let Some(binary) = kvrocks {
        let kvrocks = start(System::Kvrocks, binary, args.large_memory_mib).await?;
        let keys = Keys::new(args.large_keys, false, Distribution::Uniform);
        fill(run, &kvrocks, keys.clone()).await?;
        against_kvrocks(run, &large, &kvrocks, &keys).await?;
    }
    Ok(())
}

/// Starts Catena or Kvrocks, with `memory_mib` for each node.
async fn start(
    system: System,
    binary: &Path,
    memory_mib: Option<u64>,
) -> Result<Servers, BoxError> {
    let flags = match memory_mib {
        None => String::new(),
        // `catena dev` divides its budget among the three nodes.
        Some(mib) if system == System::Catena => format!("--memory-budget {}MiB", 3 * mib),
        // The memtables are those of Catena, and the block cache gets all the rest.
        Some(mib) => {
            let memtable_mib = (mib / 16).min(64);
            format!(
                "--rocksdb.write_buffer_size {memtable_mib} --rocksdb.max_write_buffer_number 2 \
                 --rocksdb.block_cache_size {}",
                mib - 2 * memtable_mib
            )
        }
    };
    Servers::start(system, binary, &Vec::from_iter(flags.split_whitespace())).await
}

/// Loads the keys, and fills the page cache and the servers' caches.
async fn fill(run: &mut Run<'_>, servers: &Servers, keys: Keys) -> Result<(), BoxError> {
    run.preload(servers, &keys, false).await?;
    read_files(servers.dir())?;
    let duration = CACHE_FILL_PER_KEY
        .mul_f64(keys.count() as f64)
        .max(run.args.seconds);
    run.progress(&format!("filling the caches for {duration:.0?}"));
    run.sample(servers, &Scenario::new(Workload::Get, keys, duration))
        .await?;
    Ok(())
}

/// Reads all files under `path`. The kernel may have evicted them during the load, and random gets
/// would take minutes to bring them back.
fn read_files(path: &Path) -> io::Result<()> {
    let read = || {
        if path.is_file() {
            io::copy(&mut fs::File::open(path)?, &mut io::sink())?;
        } else if path.is_dir() {
            fs::read_dir(path)?.try_for_each(|entry| read_files(&entry?.path()))?;
        }
        Ok(())
    };
    read().or_else(|error: io::Error| match error.kind() {
        // A running server removes files.
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    })
}

async fn against_small(
    run: &mut Run<'_>,
    large: &Servers,
    small: &Servers,
) -> Result<(), BoxError> {
    let args = run.args;
    let steps = |distribution, small_name, large_name| {
        let gets = |count| Scenario::new(Workload::Get, rows(count, distribution), args.seconds);
        [
            (small_name, small, gets(args.keys)),
            (large_name, large, gets(args.large_keys)),
        ]
    };
    let uniform = steps(
        Distribution::Uniform,
        loads::SMALL_UNIFORM,
        loads::LARGE_UNIFORM,
    );
    run.rounds(&uniform, Duration::ZERO).await?;
    // Uniform gets evict the hot keys, so the distributions do not alternate.
    let zipf = steps(Distribution::Zipf, loads::SMALL_ZIPF, loads::LARGE_ZIPF);
    run.sample(large, &zipf[1].2).await?;
    run.rounds(&zipf, Duration::ZERO).await
}

async fn against_kvrocks(
    run: &mut Run<'_>,
    catena: &Servers,
    kvrocks: &Servers,
    keys: &Keys,
) -> Result<(), BoxError> {
    for (name, workload) in [
        (loads::LISTENER_GET, Workload::Get),
        (loads::LISTENER_PUT, Workload::Put),
    ] {
        let scenario = Scenario {
            connections: Connections::Resp,
            ..Scenario::new(workload, keys.clone(), run.args.seconds)
        };
        let steps = [(name, catena, scenario.clone()), (name, kvrocks, scenario)];
        run.rounds(&steps, SETTLE_LIMIT).await?;
    }
    Ok(())
}
