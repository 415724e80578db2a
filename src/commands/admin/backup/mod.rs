//! `catena backup`: the continuous backup of user data, and backups of the masters' state.

mod list;
mod masters;
mod restore;
mod store;
mod verify;

use std::path::PathBuf;

use clap::Subcommand;

use self::store::StoreArgs;
use crate::cli::exit::Failure;
use crate::cli::output::Output;
use crate::cli::{Global, arguments};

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
                    verify::run(
                        &StoreArgs {
                            store,
                            from_cluster,
                        },
                        global,
                        output,
                    )
                    .await
                }
                None => masters::verify(&path, output),
            }
        }
        Command::Restore(args) => restore::run(args, global, output).await,
        Command::Create { file } => masters::create(&file, global, output).await,
    }
}
