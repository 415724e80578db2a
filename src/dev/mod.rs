//! `catena dev`: runs a local cluster, with one child process per node and master.
//!
//! The processes and their files are the same as in production; only the IDs, ports and directories
//! are chosen automatically.

pub(crate) mod bring_up;
pub(crate) mod commands;
mod create;
mod credentials;
pub(crate) mod layout;
mod ports;
mod process;
pub(crate) mod randomness;
mod ready;
pub(crate) mod store;
mod users;

use std::path::PathBuf;
use std::time::Duration;

use catena_chainnode::engine::EngineKind;

use crate::cli::exit::Failure;
use crate::cli::output::{Format, Output, note};
use crate::serve::{BackupFlags, StopSignals, engine_parser, memory_budget, prepare_process};
use create::LocalCluster;
use layout::Layout;
use process::{ChildExit, Event, Process};
use ready::Ready;

/// Time during which a child that fails to start is retried. If the previous `dev` was just killed,
/// its children may still hold the directories and ports.
const LEFTOVERS_GRACE: Duration = Duration::from_secs(5);

/// Arguments of `catena dev`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Starts each node and master as a child process on 127.0.0.1, and prints the endpoints and a
redis-cli command once the cluster serves. Ctrl-C stops it. An existing --dir keeps its masters,
nodes, shards, settings and security; flags that contradict them are an error.

Examples:
  catena dev                          # 3 masters, 3 nodes, 1 shard, in a temporary directory
  catena dev --dir /srv/catena        # the same, but the data is kept
  catena dev --shards 3 --supervise   # 3 shards; restart processes that exit
  catena dev --secure                 # TLS and users; prints the variables for clients
  catena dev --backup-store backup    # back up continuously to ./backup
  catena dev --nodes 5 --masters 1    # 2 spare nodes, and a single master
  catena dev --nodes 6 --zones a,b,c  # 2 nodes in each of 3 failure domains
  catena dev --masters 0              # no masters, and therefore no failover")]
pub(crate) struct Args {
    /// Number of storage nodes, 1 to 100 [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    nodes: Option<u32>,
    /// Number of masters, 0 to 7; without masters there is no failover [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=7))]
    masters: Option<u32>,
    /// Number of shards, 1 to 4096, split at evenly spaced hex prefixes to match `bench --spread`
    /// [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "split_keys", value_parser = clap::value_parser!(u32).range(1..=4096))]
    shards: Option<u32>,
    /// Comma-separated shard boundaries, in ascending order
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    split_keys: Option<Vec<String>>,
    /// Replicas per shard, 1 to 7 [default: 3, or the number of nodes if that is lower]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: Option<u32>,
    /// Failure domains, assigned to the nodes round-robin; a chain's members are spread over them
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    zones: Option<Vec<String>>,
    /// Cluster directory, created if missing [default: a temporary directory that is deleted at
    /// exit]
    #[arg(long, value_name = "DIR", value_parser = crate::cli::arguments::path())]
    dir: Option<PathBuf>,
    /// TOML file with the initial cluster settings
    #[arg(long, value_name = "FILE", value_parser = crate::cli::arguments::path())]
    settings: Option<PathBuf>,
    /// Storage engine of the nodes [default: lsm, formerly named fjall]
    #[arg(long, value_parser = engine_parser(), value_name = "NAME")]
    engine: Option<EngineKind>,
    /// Total memory budget of all nodes, such as 4GiB; each gets at least 128MiB [default: a quarter
    /// of the machine's or cgroup's memory]
    #[arg(long, env = "CATENA_MEMORY_BUDGET", value_parser = memory_budget, value_name = "SIZE")]
    memory_budget: Option<u64>,
    /// Write the IDs, addresses, PIDs and command lines to this JSON file once the cluster serves
    #[arg(long, value_name = "FILE", value_parser = crate::cli::arguments::path())]
    ready_file: Option<PathBuf>,
    /// Require TLS and enforce authorization; creates a CA, certificates, an admin, an
    /// application user and a console user in certs/ of the cluster directory
    #[arg(long)]
    secure: bool,
    /// Restart nodes and masters that exit
    #[arg(long)]
    supervise: bool,
    /// Exit when this parent process exits
    #[arg(long, hide = true, value_name = "PID")]
    parent_pid: Option<u32>,
    #[command(flatten)]
    backup: BackupFlags,
}

/// Runs a cluster until a signal stops it.
pub(crate) fn run(args: Args, format: Format) -> Result<(), Failure> {
    prepare_process(args.parent_pid)?;
    // Fail before a cluster is created.
    args.backup.to_args()?;
    let layout = Layout::open(args.dir.as_deref())?;
    // Children must be started on this thread: their parent-death signal is tied to it.
    crate::cli::runtime::run_multi_threaded(serve(args, &layout, format))
}

async fn serve(args: Args, layout: &Layout, format: Format) -> Result<(), Failure> {
    let mut stop = StopSignals::of_command()?;
    let mut local = match layout.cluster()? {
        Some(cluster) => create::reopen(&args, layout, cluster).await?,
        None => create::create(&args, layout).await?,
    };
    if layout.is_temporary() {
        note(&format!(
            "data is stored in {} and deleted at exit; use --dir DIR to keep it\n",
            layout.dir().display()
        ));
    }
    let mut processes = commands::processes(layout, &local.cluster, args.memory_budget)?;
    commands::add_to_nodes(&local.cluster, &args.backup.to_args()?, &mut processes);
    let result = tokio::select! {
        result = supervise(&args, layout, &mut local, &mut processes, format) => result,
        () = stop.next() => Ok(()),
    };
    process::stop(&mut processes, stop.next()).await;
    result
}

/// Starts the processes and supervises them. Returns only on an error.
async fn supervise(
    args: &Args,
    layout: &Layout,
    local: &mut LocalCluster,
    processes: &mut [Process],
    format: Format,
) -> Result<(), Failure> {
    start(layout, local, processes).await?;
    let cluster = &mut local.cluster;
    if cluster.to_bootstrap.take().is_some() {
        layout.write_cluster(cluster)?;
        commands::update_command_lines(layout, cluster, args.memory_budget, processes)?;
        commands::add_to_nodes(cluster, &args.backup.to_args()?, processes);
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
            Event::Exited(exit) => on_exit(args, processes, &exit),
            Event::RestartDue(at) => {
                processes[at].start()?;
                announce(processes)?;
            }
        }
    }
}

/// Prints the cluster's description from a separate thread, so that a blocked or closed stdout
/// cannot block the supervisor.
fn show(ready: Ready, is_temporary: bool, format: Format) {
    let print = move || {
        if let Err(failure) = ready.show(is_temporary, &mut Output::new(format)) {
            crate::cli::output::report(format, &failure);
        }
    };
    if let Err(why) = std::thread::Builder::new().spawn(print) {
        note(&format!(
            "the cluster is ready, but printing its addresses failed: {why}\n"
        ));
    }
}

/// Starts the processes, and returns when every chain serves.
async fn start(
    layout: &Layout,
    local: &LocalCluster,
    processes: &mut [Process],
) -> Result<(), Failure> {
    let started = tokio::time::Instant::now();
    for process in processes.iter_mut() {
        process.start()?;
    }
    let mut serving = Box::pin(until_ready(layout, local));
    loop {
        let event = tokio::select! {
            serving = &mut serving => return serving,
            event = process::next_event(processes) => event,
        };
        match event {
            Event::RestartDue(at) => processes[at].start()?,
            Event::Exited(exit) if exit.is_transient() && started.elapsed() < LEFTOVERS_GRACE => {
                process::schedule_restart(processes, exit.index);
            }
            Event::Exited(exit) => {
                return Err(exited_during_startup(&processes[exit.index], &exit));
            }
        }
    }
}

/// Waits until every chain serves, and the users of a secured cluster exist.
async fn until_ready(layout: &Layout, local: &LocalCluster) -> Result<(), Failure> {
    let (cluster, credentials) = (&local.cluster, local.credentials.as_ref());
    let connector = credentials
        .map(|credentials| credentials.admin.clone())
        .unwrap_or_default();
    let signer = credentials::signer(credentials);
    match local.config.clone() {
        Some(config) => bring_up::until_serving(layout, config, &connector, &signer).await?,
        None => bring_up::under_masters(cluster, &connector).await,
    }
    let Some(credentials) = credentials else {
        return Ok(());
    };
    if cluster.masters.is_empty() {
        bring_up::sign_again(layout, cluster, &connector, &signer).await;
    }
    users::provide(layout, cluster, credentials).await
}

/// Reports a child's exit, and schedules its restart under `--supervise`.
fn on_exit(args: &Args, processes: &mut [Process], exit: &ChildExit) {
    let name = processes[exit.index].name.clone();
    let next = if args.supervise {
        let pause = process::schedule_restart(processes, exit.index);
        format!("restarting in {} ms", pause.as_millis())
    } else {
        format!("restart it with: {}", processes[exit.index].cmd.join(" "))
    };
    note(&format!(
        "{name} (pid {}) exited: {}; {next}\n",
        exit.pid, exit.status
    ));
}

fn exited_during_startup(process: &Process, exit: &ChildExit) -> Failure {
    Failure::local(
        "starting the cluster",
        format!(
            "{} exited: {}\n{}",
            process.name,
            exit.status,
            process.log_tail()
        ),
        "fix the error in the log above, and start again",
    )
}
