//! `catena master`: looking at the masters, and changing them.

mod change;
mod thaw;

use clap::Subcommand;

use super::cluster;
use super::status::{json, table};
use crate::cli::Global;
use crate::cli::change_flags::ChangeFlags;
use crate::cli::exit::Failure;
use crate::cli::output::Output;
use change::Kind;

/// What can be done with masters.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// One line a master: who leads, in which term, and how far each one's state has come
    #[command(after_help = "\
Examples:
  catena master list
  catena master list --output json | jq 'select(.role == \"leader\").addr'")]
    List,
    /// Add a master that was started with --join; it follows first, and votes once it has caught up
    #[command(after_help = "\
Example, with the new master's own machine first:
  catena serve master --config /etc/catena/master.toml --master-id 4 --join
  catena master add 4 10.0.0.4:7501")]
    Add {
        /// The number that it was started with
        master: u64,
        /// Where it is reached, HOST:PORT
        #[arg(value_parser = crate::cli::arguments::address)]
        addr: String,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Take a master out for good; a dead one too
    #[command(after_help = "\
Examples:
  catena master remove 2 --dry-run
  catena master remove 2            then stop it, and delete its folder")]
    Remove {
        /// The master's number
        master: u64,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Let another master lead
    Transfer {
        /// The master's number [default: any other one]
        master: Option<u64>,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Let masters that were restored from a backup go on without the nodes that they wait for
    Thaw(thaw::Args),
}

/// Runs one command.
pub(crate) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    match command {
        Command::List => list(global, output).await,
        Command::Add {
            master,
            addr,
            flags,
        } => change::run(Kind::Add(master, addr), flags, global, output).await,
        Command::Remove { master, flags } => {
            change::run(Kind::Remove(master), flags, global, output).await
        }
        Command::Transfer { master, flags } => {
            change::run(Kind::Transfer(master), flags, global, output).await
        }
        Command::Thaw(args) => thaw::run(args, global, output).await,
    }
}

async fn list(global: &Global, output: &mut Output) -> Result<(), Failure> {
    let status = cluster::poll(global).await?.status();
    if output.is_json() {
        let mut masters = status.masters.iter();
        return masters.try_for_each(|master| output.json(&json::MasterLine::from(master)));
    }
    if status.masters.is_empty() {
        return output.line(b"this cluster has no masters");
    }
    table::print_masters(&status.masters, output)
}
