//! `catena backup`: the masters' whole state as a file.

use std::io::Write;
use std::path::{Path, PathBuf};

use catena_master::backup::Backup;
use clap::Subcommand;
use serde::Serialize;

use super::cluster;
use crate::cli::Global;
use crate::cli::atomic_file::Replacement;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;

/// What can be done with backups.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Write everything that the masters have agreed on to a file; an older one is replaced
    #[command(after_help = "\
It holds chains, nodes, settings and the event log, and no user data: that is on the nodes.

Examples:
  catena backup create /srv/backup/catena.json
  catena serve master --config /etc/catena/master.toml --restore /srv/backup/catena.json")]
    Create {
        /// The file
        #[arg(value_parser = crate::cli::arguments::path())]
        file: PathBuf,
    },
    /// Check that a backup is whole, and say what is in it; no cluster is asked
    Verify {
        /// The file, or an object of the snapshot store
        #[arg(value_parser = crate::cli::arguments::path())]
        file: PathBuf,
    },
}

/// What scripts get.
#[derive(Clone, Debug, Serialize)]
struct BackupLine {
    file: String,
    bytes: usize,
    cluster_id: String,
    generation: u64,
    config_version: u64,
    /// Unix time, milliseconds; 0 for an object of the snapshot store.
    taken_at_ms: u64,
    nodes: usize,
    chains: usize,
}

/// Runs one command.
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
            // What would not be read again is no backup, and replaces none.
            let line = judge(&what, &file, &bytes)?;
            write(&file, &bytes).map_err(|why| {
                Failure::local(what, why, "check that the folder exists and has room")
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
                        "name a file that `catena backup create` wrote",
                    )
                })?;
            let line = judge(&what, &file, &bytes)?;
            (file, line)
        }
    };
    if output.is_json() {
        return output.json(&line);
    }
    let text = format!(
        "{}: whole, {} bytes\ncluster {}, generation {}, config version {}: {} nodes, {} chains",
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

fn judge(what: &str, file: &Path, bytes: &[u8]) -> Result<BackupLine, Failure> {
    let bad = |why: String| {
        let help = "use another backup; the snapshot store has the newest states too";
        Failure::new(Exit::Failed, "damaged", what, why, help)
    };
    let backup = Backup::read(bytes).map_err(|why| bad(why.to_string()))?;
    let config = backup.state.config();
    let config = config.ok_or_else(|| bad("it holds no cluster".to_owned()))?;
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

/// Writes the file whole and durable, or leaves what was there.
fn write(name: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let (new, mut file) = Replacement::begin(name)?;
    file.write_all(bytes)?;
    new.finish(&file)
}
