//! `catena backup`: the continuous backup of user data, and backups of the masters' state.

mod list;
pub(super) mod policies;
mod restore;
pub(super) mod store;

use std::io::Write;
use std::path::{Path, PathBuf};

use catena_backup::read::Backup;
use catena_master::backup::Backup as MastersBackup;
use clap::Subcommand;
use serde::Serialize;

use self::restore::incomplete_collections;
pub(super) use self::restore::{NOT_EMPTY, check_empty};
use self::store::{StoreArgs, describe_windows, incomplete, with_progress};
use crate::cli::atomic_file::AtomicFile;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_bytes};
use crate::cli::{Global, arguments, cluster};

/// The examples of `catena backup`.
pub(super) const HELP: &str = "\
Nodes back up keys, settings and users continuously once their config has `backup_store`.

A request to the store is retried until it has made no progress for --timeout.

Examples:
  catena backup list s3://bucket/catena
  catena backup verify s3://bucket/catena
  catena backup restore s3://bucket/catena --to 2026-03-01T12:00:00Z
  catena backup restore s3://bucket/catena --to '15m ago' --prefix user/
  catena backup create masters.json    # only the masters' state";

/// Subcommands of `catena backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the times to which a backup store can restore, and recent range deletes; needs no cluster
    #[command(after_help = "\
Examples:
  catena backup list /mnt/backup
  catena backup list s3://bucket/catena --output json")]
    List(StoreArgs),
    /// Check a backup store, or a file with the masters' state; needs no cluster
    #[command(after_help = "\
For a store, reads every object and names those that are missing or corrupt.

Examples:
  catena backup verify s3://bucket/catena
  catena backup verify /srv/backup/masters.json")]
    Verify {
        /// A backup store's directory or URL, a file from `backup create`, or a copy of an object
        /// from the snapshot store
        #[arg(value_name = "STORE|FILE")]
        file: PathBuf,
        /// Check only this cluster's backup in a store [default: all]
        #[arg(long, value_name = "ID", value_parser = store::cluster_id)]
        from_cluster: Option<catena_proto::ids::ClusterId>,
    },
    /// Restore a cluster from a backup store, put old keys back, or export a past state
    Restore(restore::Args),
    /// Write the masters' state to a file
    #[command(after_help = "\
The file contains chains, nodes, settings, users and the event log, but no keys or values.

Examples:
  catena backup create /srv/backup/masters.json
  catena serve master --config /etc/catena/master.toml --restore /srv/backup/masters.json")]
    Create {
        /// Output file; an existing file is replaced atomically
        #[arg(value_parser = arguments::path())]
        file: PathBuf,
    },
}

/// Runs a `catena backup` command.
pub(crate) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    match command {
        Command::List(args) => list::run(&args, global, output).await,
        Command::Verify { file, from_cluster } => {
            let usage = |why| Failure::usage("backup verify", why, "pass a store or a file");
            let path = arguments::resolve_path(&file).map_err(usage)?;
            match file
                .to_str()
                .filter(|text| text.contains("://") || path.is_dir())
            {
                Some(store) => {
                    let store = arguments::store(store).map_err(usage)?;
                    verify_store(
                        &StoreArgs {
                            store,
                            from_cluster,
                        },
                        global,
                        output,
                    )
                    .await
                }
                None => verify_masters_file(&path, output),
            }
        }
        Command::Restore(args) => restore::run(args, global, output).await,
        Command::Create { file } => create_masters_file(&file, global, output).await,
    }
}

/// The JSON output for one cluster.
#[derive(Serialize)]
struct VerifiedLine<'a> {
    cluster_id: String,
    intact: bool,
    objects: u64,
    bytes: u64,
    problems: Vec<ProblemLine<'a>>,
}

#[derive(Serialize)]
struct ProblemLine<'a> {
    /// The path in the store, if one object is the cause.
    object: Option<&'a str>,
    problem: String,
}

async fn verify_store(
    args: &StoreArgs,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = args.what("backup verify");
    let failed = |why| args.failure(&what, &why);
    let (store, clusters) = args.open(&what, global).await?;
    let (mut all_problems, mut all_collections) = (Vec::new(), Vec::new());
    for cluster in clusters {
        let backup = Backup::open(&store, cluster).await.map_err(failed)?;
        let problems = with_progress(&backup, backup.verify())
            .await
            .map_err(failed)?;
        let (objects, bytes) = (backup.downloaded().objects(), backup.downloaded().bytes());
        let mut collections = None;
        if problems.is_empty() {
            let found = Box::pin(incomplete_collections(&what, args, &backup, cluster)).await?;
            collections = found.describe();
        }
        let intact = problems.is_empty() && collections.is_none();
        if output.is_json() {
            let lines = problems.iter().map(|problem| ProblemLine {
                object: problem.object(),
                problem: problem.to_string(),
            });
            let lines = lines.chain(collections.clone().map(|problem| ProblemLine {
                object: None,
                problem,
            }));
            output.json(&VerifiedLine {
                cluster_id: cluster.to_string(),
                intact,
                objects,
                bytes,
                problems: lines.collect(),
            })?;
        } else if intact {
            let windows = backup.summarize().await.map_err(failed)?.windows;
            let (size, windows) = (format_bytes(bytes), describe_windows(&windows));
            let text = format!("cluster {cluster}: intact, {objects} objects, {size}\n{windows}");
            output.line(text.as_bytes())?;
        }
        all_problems.extend(problems);
        all_collections.extend(collections);
    }
    output.flush()?;
    let help = "put the objects back if you have them; `catena backup restore --dry-run --partial` \
                shows what can be restored without them, and the next full copy does not need them";
    if !all_problems.is_empty() {
        return Err(incomplete(&what, &all_problems, help));
    }
    if all_collections.is_empty() {
        return Ok(());
    }
    let help = "delete those keys in the cluster, or restore them from an earlier time; \
                `catena backup restore --partial` restores all other keys";
    let why = all_collections.join("\n  ");
    Err(Failure::new(Exit::Failed, "damaged", &what, why, help))
}

/// The JSON output of `catena backup create` and `verify`.
#[derive(Clone, Debug, Serialize)]
struct BackupLine {
    file: String,
    bytes: usize,
    cluster_id: String,
    generation: u64,
    config_version: u64,
    /// The time of the backup in Unix milliseconds; 0 for an object from the snapshot store.
    taken_at_ms: u64,
    nodes: usize,
    chains: usize,
}

/// Runs `catena backup create`.
async fn create_masters_file(
    file: &Path,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = format!("backup create {}", file.display());
    let view = cluster::poll(global).await?;
    let bytes = view.masters_client().backup(global.timeout).await;
    let bytes = bytes.map_err(|error| Failure::read(what.clone(), &error))?;
    // Check first, so that an unreadable backup never replaces a good one.
    let line = check_masters_file(&what, file, &bytes)?;
    let help = "check that the directory exists and has free space";
    write_masters_file(file, &bytes).map_err(|why| Failure::local(what, why, help))?;
    print_masters_file(&line, output)
}

/// Runs `catena backup verify` on a file.
fn verify_masters_file(file: &Path, output: &mut Output) -> Result<(), Failure> {
    let what = format!("backup verify {}", file.display());
    let help = "pass a backup store, or a file that `catena backup create` wrote";
    let bytes = catena_input::text::read_bytes(file, catena_input::limits::BACKUP)
        .map_err(|why| Failure::local(what.clone(), why, help))?;
    print_masters_file(&check_masters_file(&what, file, &bytes)?, output)
}

fn print_masters_file(line: &BackupLine, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.json(line);
    }
    let text = format!(
        "{}: intact, {} bytes\ncluster {}, generation {}, config version {}: {} nodes, {} chains",
        line.file,
        line.bytes,
        line.cluster_id,
        line.generation,
        line.config_version,
        line.nodes,
        line.chains
    );
    output.line(text.as_bytes())
}

fn check_masters_file(what: &str, file: &Path, bytes: &[u8]) -> Result<BackupLine, Failure> {
    let corrupt = |why: String| {
        let help = "use another backup, or the newest object in the snapshot store";
        Failure::new(Exit::Failed, "damaged", what, why, help)
    };
    let backup = MastersBackup::read(bytes).map_err(|why| corrupt(why.to_string()))?;
    let config = backup.state.config();
    let config = config.ok_or_else(|| corrupt("the backup contains no cluster".to_owned()))?;
    Ok(BackupLine {
        file: file.display().to_string(),
        bytes: bytes.len(),
        cluster_id: config.cluster.to_string(),
        generation: config.position.generation.get(),
        config_version: config.position.version.get(),
        taken_at_ms: backup.taken_at.0,
        nodes: config.nodes.len(),
        chains: config.chains.len(),
    })
}

/// Replaces the file atomically and durably.
fn write_masters_file(name: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let (new, mut file) = AtomicFile::begin(name)?;
    file.write_all(bytes)?;
    new.commit(&file)
}
