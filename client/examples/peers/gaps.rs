//! The longest time without an acknowledged write after one process was killed.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::Failed;
use crate::etcd::Etcd;
use crate::load::{Line, preload};
use crate::servers::{Servers, System};

/// Writers; the gap counts only while none of them has an acknowledgement.
const WRITERS: usize = 8;
/// A writer gives an operation up after this and tries again: a dead leader answers nobody.
const PATIENCE: Duration = Duration::from_millis(250);
const BEFORE: Duration = Duration::from_secs(1);
const AFTER: Duration = Duration::from_secs(6);

/// Who is killed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Victim {
    /// The member at this position of the chain; a new cluster's nodes are in the order of their ids.
    Member(usize),
    /// etcd's leader.
    Leader,
}

/// The gaps of so many new clusters, each of which loses one process.
pub(crate) async fn all(
    system: System,
    binary: &Path,
    port: u16,
    victim: Victim,
    runs: usize,
) -> Result<Vec<Duration>, Failed> {
    let mut gaps = Vec::new();
    for run in 0..runs {
        // A port that was just in use may not be free yet.
        let port = port + 20 * u16::try_from(run)?;
        let servers = Servers::start(system, binary, port)?;
        crate::until_it_serves(&servers, 1_000).await?;
        gaps.push(after_kill(&servers, victim).await?);
    }
    gaps.sort_unstable();
    Ok(gaps)
}

async fn after_kill(servers: &Servers, victim: Victim) -> Result<Duration, Failed> {
    preload(servers, 1_000, 100).await?;
    let pid = match victim {
        Victim::Member(at) => servers.pids[at],
        Victim::Leader => leader(servers).await?,
    };
    let end = Instant::now() + BEFORE + AFTER;
    // The last acknowledgement, and the longest time between two.
    let seen = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
    let mut writers = tokio::task::JoinSet::new();
    let shared = Line::open(servers, 1).await?;
    for writer in 0..WRITERS {
        let (mut line, seen) = (shared.clone(), Arc::clone(&seen));
        writers.spawn(async move {
            let (key, value) = (
                Bytes::from(format!("gap{writer}")),
                Bytes::from_static(b"v"),
            );
            while Instant::now() < end {
                let put = tokio::time::timeout(PATIENCE, line.put(key.clone(), &value));
                if matches!(put.await, Ok(Ok(()))) {
                    let now = Instant::now();
                    let (last, longest) = &mut *seen.lock();
                    *longest = now.saturating_duration_since(*last).max(*longest);
                    *last = now;
                } else {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        });
    }
    tokio::time::sleep(BEFORE).await;
    let killed = Command::new("kill")
        .args(["-9", &pid.to_string()])
        .status()?;
    if !killed.success() {
        return Err(format!("process {pid} could not be killed").into());
    }
    while writers.join_next().await.is_some() {}
    let (last, longest) = *seen.lock();
    Ok(longest.max(end.saturating_duration_since(last)))
}

/// etcd's leader: the member that names itself.
async fn leader(servers: &Servers) -> Result<u32, Failed> {
    for (endpoint, pid) in servers.endpoints.iter().zip(&servers.pids) {
        if Etcd::new(std::slice::from_ref(endpoint))?.leads().await? {
            return Ok(*pid);
        }
    }
    Err("no member of etcd says that it leads".into())
}
