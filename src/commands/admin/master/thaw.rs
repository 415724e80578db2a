//! `catena master thaw`: restored masters go on without the nodes that stay away.

use serde::Serialize;

use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, confirm};
use crate::commands::admin::cluster;

/// Arguments of `catena master thaw`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Masters that were restored from a backup change nothing before every member of every chain has told
what it holds. Start all nodes first. Whoever never comes back may have been the only one that had
the newest writes of its chains: what only it held is lost with it.

Examples:
  catena master thaw --dry-run     who is waited for
  catena master thaw")]
pub(crate) struct Args {
    /// Say who is waited for, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

/// What scripts get.
#[derive(Clone, Debug, Serialize)]
struct ThawLine {
    dry_run: bool,
    /// One sentence a chain that is waited for.
    waits_for: Vec<String>,
}

/// Runs the command.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = "master thaw";
    let masters = cluster::masters(global).await?;
    let ask = async |dry_run| {
        let asked = masters.thaw(dry_run, global.timeout).await;
        asked.map_err(|error| Failure::write(what, &error))
    };
    let line = ThawLine {
        dry_run: args.dry_run,
        waits_for: ask(true).await?,
    };
    if !args.dry_run {
        if !args.yes {
            let mut text = "writes that only a missing node has are lost if it is.\n".to_owned();
            for why in &line.waits_for {
                text += &format!("  {why}\n");
            }
            confirm(what, &text)?;
        }
        ask(false).await?;
    }
    if output.is_json() {
        return output.json(&line);
    }
    for why in &line.waits_for {
        output.line(why.as_bytes())?;
    }
    let done: &[u8] = match args.dry_run {
        true => b"nothing was changed",
        false => b"the masters go on with what they know",
    };
    output.line(done)?;
    Ok(())
}
