//! Creates and verifies files with the masters' state.

use std::io::Write;
use std::path::Path;

use catena_master::backup::Backup;
use serde::Serialize;

use crate::cli::Global;
use crate::cli::atomic_file::AtomicFile;
use crate::cli::cluster;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;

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
pub(super) async fn create(
    file: &Path,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = format!("backup create {}", file.display());
    let view = cluster::poll(global).await?;
    let bytes = view.masters_client().backup(global.timeout).await;
    let bytes = bytes.map_err(|error| Failure::read(what.clone(), &error))?;
    // Check first, so that an unreadable backup never replaces a good one.
    let line = check(&what, file, &bytes)?;
    let help = "check that the directory exists and has free space";
    write(file, &bytes).map_err(|why| Failure::local(what, why, help))?;
    print(&line, output)
}

/// Runs `catena backup verify` on a file.
pub(super) fn verify(file: &Path, output: &mut Output) -> Result<(), Failure> {
    let what = format!("backup verify {}", file.display());
    let help = "pass a backup store, or a file that `catena backup create` wrote";
    let bytes = catena_input::text::read_bytes(file, catena_input::limits::BACKUP)
        .map_err(|why| Failure::local(what.clone(), why, help))?;
    print(&check(&what, file, &bytes)?, output)
}

fn print(line: &BackupLine, output: &mut Output) -> Result<(), Failure> {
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

fn check(what: &str, file: &Path, bytes: &[u8]) -> Result<BackupLine, Failure> {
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
