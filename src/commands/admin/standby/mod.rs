//! `catena standby`: a second cluster that follows a primary's backup, and the switch to it. See
//! `docs/internals/standby.md`.

#![allow(clippy::disallowed_methods, reason = "runtime: timers")]

mod cuts;
mod follow;
mod load;
mod mode;
mod policies;
mod promote;
mod rows;
mod tenure;

use clap::Subcommand;

use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// The examples of `catena standby`.
pub(super) const HELP: &str = "\
A standby is a second cluster, usually in another region, that applies a primary's backup as it is
written. It serves no client until it is promoted.

Examples:
  catena --profile standby standby follow s3://bucket/catena
  catena --profile standby standby promote --fence      # after the loss of the primary
  catena --profile primary standby hand-over            # a planned switch, and then:
  catena --profile standby standby promote --planned";

/// Subcommands of `catena standby`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Load a primary's backup into an empty cluster, and keep applying its changes
    Follow(follow::Args),
    /// End a standby at the primary's newest consistent state, and open it to clients
    Promote(promote::Args),
    /// Make a primary refuse writes, and wait until its last one is in the backup store
    #[command(after_help = "\
Reads continue. Then run `catena standby promote --planned` on the standby, or undo this command
with `catena standby resume`.

Examples:
  catena --profile primary standby hand-over")]
    HandOver(mode::WaitArgs),
    /// Let a primary accept writes again, after a hand-over or a fence
    #[command(after_help = "\
Use it only if no promoted standby has clients: two clusters that accept writes cannot be joined.

Examples:
  catena --profile primary standby resume")]
    Resume,
}

/// Runs a `catena standby` command.
pub(super) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    match command {
        Command::Follow(args) => Box::pin(follow::run(&args, global, output)).await,
        Command::Promote(args) => Box::pin(promote::run(&args, global, output)).await,
        Command::HandOver(args) => mode::hand_over(&args, global, output).await,
        Command::Resume => mode::resume(global, output).await,
    }
}
