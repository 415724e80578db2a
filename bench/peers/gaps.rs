//! Failover time: the longest gap between acknowledged writes after one process is killed.

use std::time::Duration;

use bytes::Bytes;
use catena_bench::{self as bench, Connection, Load, Window, Workload};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::BoxError;
use crate::args::{Args, Format};
use crate::load::Scenario;
use crate::preload::preload;
use crate::systems::client::AnyClient;
use crate::systems::servers::Servers;
use crate::systems::{System, etcd};

/// Concurrent writers. A gap is a period in which none of them gets an acknowledgement.
const WRITERS: usize = 8;
/// Timeout of one write. A killed leader never responds, so writers must give up and retry.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);
const BEFORE_KILL: Duration = Duration::from_secs(1);
const AFTER_KILL: Duration = Duration::from_secs(6);

/// The process to kill.
#[derive(Clone, Copy, Debug)]
enum Victim {
    /// The chain member at this position. In a new cluster, the chain is ordered by node ID.
    Member(usize),
    /// etcd's leader.
    Leader,
}

/// Kills each kind of victim in `runs` new clusters, and prints the gaps.
pub(crate) async fn print(args: &Args, runs: usize) -> Result<(), BoxError> {
    let mut table = String::from("| killed | longest gap, ms: median (min–max) |\n|---|--:|");
    let mut cases = Vec::new();
    for (what, system, victim) in [
        ("Catena's head", System::Catena, Victim::Member(0)),
        ("Catena's middle member", System::Catena, Victim::Member(1)),
        ("Catena's tail", System::Catena, Victim::Member(2)),
        ("etcd's leader", System::Etcd, Victim::Leader),
    ] {
        let Some(binary) = args.binary(system) else {
            continue;
        };
        let mut gaps_ms = Vec::new();
        for run in 1..=runs {
            let servers = Servers::start(system, binary, &[]).await?;
            let gap_ms = gap_after_kill(&servers, victim).await?.as_millis();
            eprintln!("{run}/{runs}  {what}: {gap_ms} ms");
            gaps_ms.push(u64::try_from(gap_ms)?);
        }
        gaps_ms.sort_unstable();
        let ms = |at: usize| gaps_ms.get(at).copied().unwrap_or(0);
        let (min, median, max) = (ms(0), ms(runs / 2), ms(runs.saturating_sub(1)));
        table += &format!("\n| {what} | {median} ({min}–{max}) |");
        cases.push(json!({"killed": what, "gaps_ms": gaps_ms}));
    }
    match args.output {
        Format::Markdown => println!("{table}"),
        Format::Json => println!("{:#}", Value::from(cases)),
    }
    Ok(())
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
    let keys = |count| Workload::Put.keys(count, false, None);
    preload(servers, &keys(1_000), false).await?;
    let pid = match victim {
        Victim::Member(position) => servers.pids[position],
        Victim::Leader => servers.pids[etcd::leader(&servers.endpoints).await?],
    };
    let pid = Pid::from_raw(pid.try_into()?).ok_or("invalid PID")?;
    let load = Load {
        value: Bytes::from_static(b"v"),
        warm_up: Duration::ZERO,
        window: Window::Completed,
        error_backoff: Duration::from_millis(5),
        workers: WRITERS,
        ..Scenario::new(
            Workload::Put,
            keys(WRITERS as u64),
            BEFORE_KILL + AFTER_KILL,
        )
        .load()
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
