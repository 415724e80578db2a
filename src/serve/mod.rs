//! `catena serve`: the daemons.

mod config;
mod keys;
mod logging;
mod master;
mod master_config;
mod node;
mod parent;
mod signals;

use std::os::unix::process::CommandExt;

use catena_proto::level::{Level, ProtocolRange};
use clap::Subcommand;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::cli::exit::Failure;

pub(crate) use config::{engine_parser, memory_budget};
pub(crate) use logging::start_stderr;
pub(crate) use parent::end_with as end_with_parent;
pub(crate) use signals::StopSignals;

/// The daemons.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a storage node
    #[command(after_help = "\
Every key is also a CATENA_* variable and a key of the --config file; a flag wins over a variable,
a variable over the file.

Exit status: 0 asked to stop, 2 bad config, 3 wrong cluster, id or disk, 4 the disk failed,
5 a copy of this node is running.

Example:
  catena serve node --config /etc/catena/node.toml --log-format json")]
    Node(Box<NodeArgs>),
    /// Run a master
    #[command(after_help = "\
Every key is also a CATENA_* variable and a key of the --config file; a flag wins over a variable,
a variable over the file. A master with an empty folder starts only with --bootstrap, --join or --restore.

Exit status: 0 asked to stop, 2 bad config, 3 wrong cluster, id or disk, 4 the disk failed,
5 a copy of this master is running.

Examples:
  catena serve master --config /etc/catena/master.toml --log-format json
  catena serve master --config /etc/catena/master.toml --bootstrap --shards 16   once, for a new cluster
  catena serve master --config /etc/catena/master.toml --join                    once, then `catena master add`")]
    Master(Box<MasterArgs>),
}

/// Arguments of `catena serve master`.
#[derive(Debug, clap::Args)]
pub(crate) struct MasterArgs {
    #[command(flatten)]
    keys: master_config::MasterFlags,
    #[command(flatten)]
    log: logging::LogArgs,
    /// End when this process, the parent, ends
    #[arg(long, hide = true, value_name = "PID")]
    parent_pid: Option<u32>,
}

/// Arguments of `catena serve node`.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    keys: config::NodeFlags,
    #[command(flatten)]
    log: logging::LogArgs,
    /// End when this process, the parent, ends
    #[arg(long, hide = true, value_name = "PID")]
    parent_pid: Option<u32>,
}

/// What this program can speak. In builds for tests it may hide what came after a level, as the release before would.
fn speaks() -> ProtocolRange {
    let mut speaks = ProtocolRange::of_this_build(env!("CARGO_PKG_VERSION"));
    if catena_chainnode::runtime::TESTING
        && let Ok(level) = std::env::var("CATENA_TESTING_LEVEL")
        && let Ok(level) = level.parse()
    {
        speaks.newest = Level::new(level);
    }
    speaks
}

/// Runs a daemon until it is asked to stop.
pub(crate) fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Node(args) => {
            tune_allocator();
            let NodeArgs {
                keys,
                log,
                parent_pid,
            } = *args;
            let start = prepare(
                parent_pid,
                log,
                || config::resolve(keys),
                |start| &start.startup,
            )?;
            crate::cli::runtime::run_multi_threaded(node::run(start))
        }
        Command::Master(args) => {
            let MasterArgs {
                keys,
                log,
                parent_pid,
            } = *args;
            let start = prepare(
                parent_pid,
                log,
                || master_config::resolve(keys),
                |start| &start.startup,
            )?;
            crate::cli::runtime::run_multi_threaded(master::run(start))
        }
    }
}

/// Configures the C library's allocator. It reads its tunables only when a program starts, so the
/// program starts again, as the same process. A tunable that the environment sets is kept.
fn tune_allocator() {
    const VARIABLE: &str = "GLIBC_TUNABLES";
    // The C library removes the tunables from the environment of a program that is setuid or
    // setgid, or has capabilities. Only this marker shows that the program has started again.
    const MARKER: &str = "_CATENA_ALLOCATOR_TUNED";
    if std::env::var_os(MARKER).is_some() {
        return;
    }
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let tunables = [
        // Huge pages: an uncached read mostly waits for the page tables.
        ("glibc.malloc.hugetlb", 1),
        // Each arena keeps what its threads have freed. With the default of eight a core, and
        // large buffers inside them, a node that stores large values exceeds its memory budget.
        ("glibc.malloc.arena_max", cores.max(2)),
        ("glibc.malloc.mmap_threshold", 512 << 10),
        ("glibc.malloc.trim_threshold", 8 << 20),
    ];
    let held = std::env::var(VARIABLE).unwrap_or_default();
    let missing = tunables.iter().filter(|(name, _)| !held.contains(name));
    let added: String = missing
        .map(|(name, value)| format!(":{name}={value}"))
        .collect();
    if !added.is_empty() {
        // It returns only on failure, and then the defaults stay.
        let tuned = held + &added;
        exec_self(&[(VARIABLE, tuned.trim_start_matches(':')), (MARKER, "1")]);
    }
}

/// Starts this program again in the same process, with the same arguments and these additional
/// variables. Returns only on failure.
fn exec_self(variables: &[(&str, &str)]) -> std::io::Error {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(why) => return why,
    };
    catena_daemon::stderr::flush();
    let mut words = std::env::args_os();
    let mut again = std::process::Command::new(program);
    again.arg0(words.next().unwrap_or_default());
    again.args(words).envs(variables.iter().copied()).exec()
}

/// Raises the number of files that this process may open as far as it is let: each connection is one, and the usual
/// 1024 are for programs that cannot handle more.
pub(crate) fn raise_open_file_limit() {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    if let Err(why) = setrlimit(Resource::Nofile, files) {
        tracing::warn!(%why, "the number of open files stays as it is");
    }
}

/// What comes before a daemon's start: nothing of it touches a folder.
fn prepare<T>(
    parent: Option<u32>,
    log: logging::LogArgs,
    resolve: impl FnOnce() -> Result<T, Failure>,
    startup: fn(&T) -> &keys::Startup,
) -> Result<T, Failure> {
    start_stderr()?;
    if let Some(parent) = parent {
        end_with_parent(parent)?;
    }
    let start = resolve()?;
    logging::start(&log.or_file(startup(&start)))?;
    startup(&start).log_warnings();
    raise_open_file_limit();
    Ok(start)
}
