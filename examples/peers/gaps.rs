//! Failover time: the longest gap between acknowledged writes after one process is killed.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use catena_bench::{self as bench, Connection, Load, Window};
use rustix::process::{Pid, Signal, kill_process};

use crate::BoxError;
use crate::etcd::Etcd;
use crate::load::{AnyClient, Scenario, preload};
use crate::servers::{Servers, System};

/// Concurrent writers. A gap is a period in which none of them gets an acknowledgement.
const WRITERS: usize = 8;
/// Timeout of one write. A killed leader never responds, so writers must give up and retry.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);
const BEFORE_KILL: Duration = Duration::from_secs(1);
const AFTER_KILL: Duration = Duration::from_secs(6);

/// The process to kill.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Victim {
    /// The chain member at this position. In a new cluster, the chain is ordered by node ID.
    Member(usize),
    /// etcd's leader.
    Leader,
}

/// Starts `runs` clusters one after the other, kills one process in each, and returns the sorted
/// gaps.
pub(crate) async fn measure(
    system: System,
    binary: &Path,
    port: u16,
    victim: Victim,
    runs: usize,
) -> Result<Vec<Duration>, BoxError> {
    let mut gaps = Vec::new();
    for run in 0..runs {
        // A port that was just in use may not be free yet.
        let port = port + 20 * u16::try_from(run)?;
        let servers = Servers::start(system, binary, port)?;
        crate::preload_when_ready(&servers, 1_000).await?;
        gaps.push(gap_after_kill(&servers, victim).await?);
    }
    gaps.sort_unstable();
    Ok(gaps)
}

/// A client whose writes time out after [`WRITE_TIMEOUT`].
#[derive(Clone)]
struct WithTimeout(AnyClient);

impl Connection for WithTimeout {
    type Error = BoxError;

    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), BoxError> {
        tokio::time::timeout(WRITE_TIMEOUT, self.0.put(key, value)).await?
    }

    async fn get(&mut self, key: Bytes) -> Result<(), BoxError> {
        self.0.get(key).await
    }

    async fn scan(&mut self, from: Bytes, rows: u64) -> Result<(), BoxError> {
        self.0.scan(from, rows).await
    }
}

async fn gap_after_kill(servers: &Servers, victim: Victim) -> Result<Duration, BoxError> {
    preload(servers, 1_000).await?;
    let pid = match victim {
        Victim::Member(position) => servers.pids[position],
        Victim::Leader => etcd_leader(servers).await?,
    };
    let pid = Pid::from_raw(pid.try_into()?).ok_or("invalid PID")?;
    let load = Load {
        value: Bytes::from_static(b"v"),
        warm_up: Duration::ZERO,
        window: Window::Completed,
        error_backoff: Duration::from_millis(5),
        ..Scenario::puts(WRITERS, WRITERS as u64, BEFORE_KILL + AFTER_KILL).load()
    };
    let clients = [WithTimeout(AnyClient::connect(servers, 1).await?)];
    let kill = async {
        tokio::time::sleep(BEFORE_KILL).await;
        kill_process(pid, Signal::KILL)
    };
    let (result, killed) = tokio::join!(bench::measure(&clients, &load, &[]), kill);
    killed.map_err(|why| format!("cannot kill process {}: {why}", pid.as_raw_pid()))?;
    Ok(result?.totals.longest_gap)
}

/// Returns the PID of etcd's leader.
async fn etcd_leader(servers: &Servers) -> Result<u32, BoxError> {
    for (endpoint, pid) in servers.endpoints.iter().zip(&servers.pids) {
        if Etcd::new(std::slice::from_ref(endpoint))?
            .is_leader()
            .await?
        {
            return Ok(*pid);
        }
    }
    Err("etcd has no leader".into())
}
