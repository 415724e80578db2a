//! `catena backup`: creates and verifies backups of the masters' state.

use std::io::Write;
use std::path::{Path, PathBuf};

use catena_master::backup::Backup;
use clap::Subcommand;
use serde::Serialize;

use super::cluster;
use crate::cli::Global;
use crate::cli::atomic_file::AtomicFile;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;

/// Subcommands of `catena backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Write the masters' state to a file
    #[command(after_help = "\
The backup contains chains, nodes, settings and the event log. It contains no keys or values; use
`catena export` for those.

Examples:
  catena backup create /srv/backup/catena.json
  catena serve master --config /etc/catena/master.toml --restore /srv/backup/catena.json")]
    Create {
        /// Output file; an existing file is replaced atomically
        #[arg(value_parser = crate::cli::arguments::path())]
        file: PathBuf,
    },
    /// Check a backup's integrity and summarize its contents; needs no cluster
    #[command(after_help = "Examples:\n  catena backup verify /srv/backup/catena.json")]
    Verify {
        /// Backup file, or a copy of an object from the snapshot store
        #[arg(value_parser = crate::cli::arguments::path())]
        file: PathBuf,
    },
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

/// Runs a `catena backup` command.
pub(crate) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let (file, line) = match command {
        Command::Create { file } => {
            let what = format!("backup create {}", file.display());
            let view = cluster::poll(global).await?;
            let bytes = view.masters_client().backup(global.timeout).await;
            let bytes = bytes.map_err(|error| Failure::read(what.clone(), &error))?;
            // Verify first, so that an unreadable backup never replaces a good one.
            let line = verify(&what, &file, &bytes)?;
            write(&file, &bytes).map_err(|why| {
                Failure::local(
                    what,
                    why,
                    "check that the directory exists and has free space",
                )
            })?;
            (file, line)
        }
        Command::Verify { file } => {
            let what = format!("backup verify {}", file.display());
            let bytes = catena_input::text::read_bytes(&file, catena_input::limits::BACKUP)
                .map_err(|why| {
                    Failure::local(
                        what.clone(),
                        why,
                        "pass a file that `catena backup create` wrote",
                    )
                })?;
            let line = verify(&what, &file, &bytes)?;
            (file, line)
        }
    };
    if output.is_json() {
        return output.json(&line);
    }
    let text = format!(
        "{}: intact, {} bytes\ncluster {}, generation {}, config version {}: {} nodes, {} chains",
        file.display(),
        line.bytes,
        line.cluster_id,
        line.generation,
        line.config_version,
        line.nodes,
        line.chains
    );
    output.line(text.as_bytes())
}

fn verify(what: &str, file: &Path, bytes: &[u8]) -> Result<BackupLine, Failure> {
    let corrupt = |why: String| {
        let help = "use another backup, or the newest object in the snapshot store";
        Failure::new(Exit::Failed, "damaged", what, why, help)
    };
    let backup = Backup::read(bytes).map_err(|why| corrupt(why.to_string()))?;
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
fn write(name: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let (new, mut file) = AtomicFile::begin(name)?;
    file.write_all(bytes)?;
    new.commit(&file)
}
