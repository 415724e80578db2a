//! `catena serve`: configuration, startup and shutdown of a node or master process.

mod advertise;
mod client_port;
mod config;
mod etcd;
mod hold;
mod local_cluster;
mod logging;
mod master;
mod node;
mod older_cluster;
pub(crate) mod parent;
mod rejoin;
mod resp;
mod security;
mod service_manager;
pub(crate) mod signals;
mod start_failure;
mod user_rates;

use std::os::unix::process::CommandExt;

use catena_proto::access::Identity;
use catena_proto::level::{Level, ProtocolRange};
use clap::Subcommand;
use rustix::process::{Resource, getrlimit, setrlimit};

use self::config::CommonConfig;
use crate::cli::exit::Failure;
use crate::cli::runtime::run_with_workers;
use config::master::MasterFlags;
use config::node::NodeFlags;

pub(crate) use config::backup::BackupFlags;
pub(crate) use config::master::{DEFAULT_PORT as MASTER_PORT, REPLICAS_DEFAULT, count, split_keys};
pub(crate) use config::node::{DEFAULT_PORT as NODE_PORT, engine_parser, memory_budget};
pub(crate) use signals::StopSignals;

/// Subcommands of `catena serve`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a storage node
    #[command(after_help = "\
Each option can also be set as a CATENA_* variable or as a key in the --config file (--node-id is
node_id). A flag overrides a variable, and a variable overrides the file. --cluster-id, --node-id
and --dir are required. SIGHUP reloads the certificates and the deny file.

Exit status:
  0  stopped by SIGTERM or SIGINT
  1  other failure
  2  invalid configuration or certificate
  3  the data directory belongs to another cluster or node
  4  disk failure
  5  another process is running as this node

Examples:
  catena serve node --config /etc/catena/node.toml --log-format json")]
    Node(Box<NodeFlags>),
    /// Run a master
    #[command(after_help = "\
Each option can also be set as a key in the --config file (--master-id is master_id), and some as a
CATENA_* variable. A flag overrides a variable, and a variable overrides the file. --cluster-id,
--master-id, --dir and --masters are required. With an empty data directory, a master also needs
--bootstrap, --join, --auto-join or --restore. SIGHUP reloads the certificates and the deny file.

Exit status:
  0  stopped by SIGTERM or SIGINT
  1  other failure
  2  invalid configuration or certificate
  3  the data directory belongs to another cluster or master, or the other masters reject this one
  4  disk failure
  5  another process is running as this master

Examples:
  catena serve master --config /etc/catena/master.toml --log-format json
  catena serve master --config /etc/catena/master.toml --bootstrap --shards 16   # new cluster
  catena serve master --config /etc/catena/master.toml --join    # then run `catena master add`")]
    Master(Box<MasterFlags>),
}

/// Returns the protocol levels that this binary supports. A `testing` build can lower the newest
/// one to imitate the previous release.
fn supported_levels() -> ProtocolRange {
    let mut levels = ProtocolRange::of_this_build(env!("CARGO_PKG_VERSION"));
    if catena_chainnode::runtime::TESTING
        && let Ok(level) = std::env::var("CATENA_TESTING_LEVEL")
        && let Ok(level) = level.parse()
    {
        levels.newest = Level::new(level);
    }
    levels
}

/// Runs a server until it is stopped.
pub(crate) fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Node(flags) => {
            tune_allocator();
            prepare_process(flags.common.parent_pid)?;
            let startup = config::node::resolve(*flags)?;
            apply(&startup.common)?;
            let me = Identity::Node(startup.node);
            let security = security::load(&startup.common, me, &startup.advertise)?;
            run_with_workers(startup.common.workers, node::run(startup, security))
        }
        Command::Master(flags) => {
            prepare_process(flags.common.parent_pid)?;
            let startup = config::master::resolve(*flags)?;
            apply(&startup.common)?;
            let me = Identity::Master(startup.master);
            let security = security::load(&startup.common, me, &startup.advertise)?;
            run_with_workers(startup.common.workers, master::run(startup, security))
        }
    }
}

/// Starts the web console of the process `me`, and returns its routes.
fn console(
    me: Identity,
    advertise: &str,
    config: &CommonConfig,
    security: &catena_security::Security,
) -> catena_console::Router {
    catena_console::start(catena_console::ConsoleConfig {
        cluster: config.cluster,
        me,
        addr: advertise.to_owned(),
        masters: config.masters.clone(),
        security: security.clone(),
    })
}

/// Makes stderr non-blocking and, if `parent` is set, ties this process's lifetime to it.
pub(crate) fn prepare_process(parent: Option<u32>) -> Result<(), Failure> {
    logging::start_stderr()?;
    parent.map_or(Ok(()), parent::exit_with)
}

/// Starts logging and raises the open file limit. Does not touch the data directory.
fn apply(config: &CommonConfig) -> Result<(), Failure> {
    logging::start(config.log_filter.as_deref(), config.log_format)?;
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    raise_open_file_limit();
    Ok(())
}

/// Configures glibc's allocator. glibc reads its tunables only at program start, so the process
/// re-executes itself with them set. Tunables that the environment already sets are kept.
fn tune_allocator() {
    const VARIABLE: &str = "GLIBC_TUNABLES";
    // glibc removes the tunables from the environment of a program that is setuid or setgid, or has
    // capabilities. Only this marker then shows that the process has already re-executed itself.
    const MARKER: &str = "_CATENA_ALLOCATOR_TUNED";
    if std::env::var_os(MARKER).is_some() {
        return;
    }
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let tunables = [
        // Use huge pages, because an uncached read mostly waits for page table walks.
        ("glibc.malloc.hugetlb", 1),
        // Each arena keeps what its threads have freed. With the default of eight arenas per core,
        // and large buffers inside them, a node that stores large values exceeds its memory budget.
        ("glibc.malloc.arena_max", cores.max(2)),
        // A batch of unary calls frees hundreds of equal blocks, and the default keeps only seven.
        ("glibc.malloc.tcache_count", 64),
        ("glibc.malloc.mmap_threshold", 512 << 10),
        ("glibc.malloc.trim_threshold", 8 << 20),
    ];
    let current = std::env::var(VARIABLE).unwrap_or_default();
    let missing = tunables.iter().filter(|(name, _)| !current.contains(name));
    let added: String = missing
        .map(|(name, value)| format!(":{name}={value}"))
        .collect();
    if !added.is_empty() {
        // `exec_self` returns only on failure, and then the allocator keeps its defaults.
        let tuned = current + &added;
        exec_self(&[(VARIABLE, tuned.trim_start_matches(':')), (MARKER, "1")]);
    }
}

/// Re-executes this program in the same process, with the same arguments and the additional
/// environment `variables`. Returns only on failure.
fn exec_self(variables: &[(&str, &str)]) -> std::io::Error {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(why) => return why,
    };
    catena_daemon::stderr::flush();
    let mut args = std::env::args_os();
    let mut command = std::process::Command::new(program);
    command.arg0(args.next().unwrap_or_default());
    command.args(args).envs(variables.iter().copied()).exec()
}

/// Raises the soft limit on open files to the hard limit. Each connection needs a file descriptor,
/// and the usual 1024 are too few.
pub(crate) fn raise_open_file_limit() {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    if let Err(why) = setrlimit(Resource::Nofile, files) {
        tracing::warn!(%why, "cannot raise the open file limit");
    }
}
