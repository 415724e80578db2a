//! `catena dev`: a whole cluster on this machine, each member a process of its own.
//!
//! What it starts are the very daemons of a real cluster with the very files of a
//! real cluster; only the ids, ports and folders are chosen for you.

pub(crate) mod bring_up;
pub(crate) mod commands;
mod create;
pub(crate) mod layout;
mod ports;
mod process;
pub(crate) mod randomness;
mod ready;
pub(crate) mod store;

use std::path::PathBuf;
use std::time::Duration;

use catena_chainnode::engine::EngineKind;
use catena_proto::config::ClusterConfig;

use crate::cli::exit::Failure;
use crate::cli::output::{Format, Output, note};
use crate::serve::{StopSignals, end_with_parent, engine_parser, memory_budget, start_stderr};
use create::Made;
use layout::{ClusterFile, Layout};
use process::{Death, Event, Process};
use ready::Ready;

/// How long a start waits for the last run's processes to let go of folders and ports: when that
/// `dev` was killed a moment ago, the kernel may still be ending its children.
const LEFTOVERS_GRACE: Duration = Duration::from_secs(5);

/// Arguments of `catena dev`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  catena dev                          three masters, three nodes, one shard, in a temporary folder
  catena dev --dir /srv/catena        the same, and the data is kept
  catena dev --shards 3 --supervise   three shards; processes that die are started again
  catena dev --nodes 5 --masters 1    two spare nodes, and a control plane without a spare
  catena dev --nodes 6 --zones a,b,c  two nodes in each of three failure domains
  catena dev --masters 0              nodes alone: they serve, and nobody replaces one that stays away

An existing --dir keeps its masters, nodes, shards and settings; flags that differ are refused.")]
pub(crate) struct Args {
    /// Storage nodes [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    nodes: Option<u32>,
    /// Masters; 0 makes a cluster of nodes alone [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=7))]
    masters: Option<u32>,
    /// Shards, cut at evenly spaced hex prefixes, as `bench --spread` writes them [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "split_keys", value_parser = clap::value_parser!(u32).range(1..=4096))]
    shards: Option<u32>,
    /// Where one shard ends and the next begins
    #[arg(long, value_name = "A,B,C", value_delimiter = ',')]
    split_keys: Option<Vec<String>>,
    /// Members of each chain [default: 3, or as many as there are nodes]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: Option<u32>,
    /// Failure domains, given to the nodes in turn; members of a chain are in different ones when there are enough
    #[arg(long, value_name = "A,B,C", value_delimiter = ',')]
    zones: Option<Vec<String>>,
    /// The cluster's folder; made when it is not there [default: a temporary one, removed at exit]
    #[arg(long, value_name = "DIR", value_parser = crate::cli::arguments::path())]
    dir: Option<PathBuf>,
    /// Cluster settings, a TOML file
    #[arg(long, value_name = "FILE", value_parser = crate::cli::arguments::path())]
    settings: Option<PathBuf>,
    /// What keeps the nodes' states on disk [default: fjall]
    #[arg(long, value_parser = engine_parser(), value_name = "NAME")]
    engine: Option<EngineKind>,
    /// Memory budget of all nodes together, such as 4GiB [default: a quarter of the machine's or the cgroup's]
    #[arg(long, env = "CATENA_MEMORY_BUDGET", value_parser = memory_budget, value_name = "SIZE")]
    memory_budget: Option<u64>,
    /// Write ids, addresses, pids and commands to this file once the cluster serves
    #[arg(long, value_name = "FILE", value_parser = crate::cli::arguments::path())]
    ready_file: Option<PathBuf>,
    /// Start children again that die
    #[arg(long)]
    supervise: bool,
    /// End when this process, the parent, ends
    #[arg(long, hide = true, value_name = "PID")]
    parent_pid: Option<u32>,
}

/// Runs a cluster until it is told to stop.
pub(crate) fn run(args: Args, format: Format) -> Result<(), Failure> {
    start_stderr()?;
    if let Some(parent) = args.parent_pid {
        end_with_parent(parent)?;
    }
    let layout = Layout::open(args.dir.as_deref())?;
    // On this thread: children are tied to the thread that starts them.
    crate::cli::runtime::run_multi_threaded(serve(args, &layout, format))
}

async fn serve(args: Args, layout: &Layout, format: Format) -> Result<(), Failure> {
    let mut stop = StopSignals::of_dev()?;
    let Made {
        mut cluster,
        config,
    } = match layout.cluster()? {
        Some(cluster) => create::keep(&args, layout, cluster).await?,
        None => create::create(&args, layout).await?,
    };
    if layout.is_temporary() {
        note(&format!(
            "the data lies in {} and goes away at exit; --dir DIR keeps it\n",
            layout.dir().display()
        ));
    }
    let mut processes = commands::processes(layout, &cluster, args.memory_budget)?;
    let result = tokio::select! {
        result = attend(&args, layout, &mut cluster, config, &mut processes, format) => result,
        () = stop.next() => Ok(()),
    };
    process::stop(&mut processes, stop.next()).await;
    result
}

/// Starts the processes and looks after them, for ever.
async fn attend(
    args: &Args,
    layout: &Layout,
    cluster: &mut ClusterFile,
    config: Option<ClusterConfig>,
    processes: &mut [Process],
    format: Format,
) -> Result<(), Failure> {
    start(layout, cluster, config, processes).await?;
    if cluster.to_bootstrap.take().is_some() {
        layout.write_cluster(cluster)?;
        commands::name_again(layout, cluster, args.memory_budget, processes)?;
    }
    let cluster = &*cluster;
    let announce = |processes: &[Process]| {
        let ready = Ready::new(layout, cluster, processes);
        args.ready_file
            .as_deref()
            .map_or(Ok(()), |path| ready.write(path))
            .map(|()| ready)
    };
    show(announce(processes)?, layout.is_temporary(), format);
    loop {
        match process::next_event(processes).await {
            Event::Death(death) => tell(args, processes, &death),
            Event::RestartDue(at) => {
                processes[at].start()?;
                announce(processes)?;
            }
        }
    }
}

/// Prints the cluster from a thread of its own: no state of stdout may stop or stall the cluster.
fn show(ready: Ready, is_temporary: bool, format: Format) {
    let print = move || {
        if let Err(failure) = ready.show(is_temporary, &mut Output::new(format)) {
            crate::cli::output::report(format, &failure);
        }
    };
    if let Err(why) = std::thread::Builder::new().spawn(print) {
        note(&format!(
            "the cluster is ready, but cannot be shown: {why}\n"
        ));
    }
}

/// Starts the processes, and returns when every chain serves.
async fn start(
    layout: &Layout,
    cluster: &ClusterFile,
    config: Option<ClusterConfig>,
    processes: &mut [Process],
) -> Result<(), Failure> {
    let began = tokio::time::Instant::now();
    for process in processes.iter_mut() {
        process.start()?;
    }
    let mut serving = std::pin::pin!(async {
        match config {
            Some(config) => bring_up::until_serving(layout, config).await,
            None => {
                bring_up::under_masters(cluster).await;
                Ok(())
            }
        }
    });
    loop {
        let event = tokio::select! {
            serving = &mut serving => return serving,
            event = process::next_event(processes) => event,
        };
        match event {
            Event::RestartDue(at) => processes[at].start()?,
            Event::Death(death) if death.may_pass() && began.elapsed() < LEFTOVERS_GRACE => {
                process::plan_restart(processes, death.at);
            }
            Event::Death(death) => return Err(died_early(&processes[death.at], &death)),
        }
    }
}

/// Says that a child died, and what happens next.
fn tell(args: &Args, processes: &mut [Process], death: &Death) {
    let name = processes[death.at].name.clone();
    let next = if args.supervise {
        let pause = process::plan_restart(processes, death.at);
        format!("it is started again in {} ms", pause.as_millis())
    } else {
        format!("start it again with: {}", processes[death.at].cmd.join(" "))
    };
    note(&format!(
        "{name} (pid {}) ended: {}; {next}\n",
        death.pid, death.status
    ));
}

fn died_early(process: &Process, death: &Death) -> Failure {
    Failure::local(
        "bringing the cluster up",
        format!(
            "{} ended: {}\n{}",
            process.name,
            death.status,
            process.last_words()
        ),
        "mend what its last words name, and start again",
    )
}
