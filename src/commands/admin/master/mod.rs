//! `catena master`: looking at the masters, and changing them.

mod change;
mod thaw;

use clap::Subcommand;

use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::Output;
use crate::commands::admin::status::{MasterLine, gather, picture};
use change::Wanted;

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
        args: change::Args,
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
        args: change::Args,
    },
    /// Let another master lead
    Transfer {
        /// The master's number [default: any other one]
        master: Option<u64>,
        #[command(flatten)]
        args: change::Args,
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
        Command::Add { master, addr, args } => {
            change::run(Wanted::Add(master, addr), args, global, output).await
        }
        Command::Remove { master, args } => {
            change::run(Wanted::Remove(master), args, global, output).await
        }
        Command::Transfer { master, args } => {
            change::run(Wanted::Transfer(master), args, global, output).await
        }
        Command::Thaw(args) => thaw::run(args, global, output).await,
    }
}

async fn list(global: &Global, output: &mut Output) -> Result<(), Failure> {
    let status = picture(&gather(global).await?);
    if output.is_json() {
        let mut masters = status.masters.iter();
        return masters.try_for_each(|master| output.json(master));
    }
    if status.masters.is_empty() {
        return output.line(b"this cluster has no masters");
    }
    let rows = status.masters.iter().map(MasterLine::row);
    output.table(&MasterLine::HEADS, rows.collect())
}
