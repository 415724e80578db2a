//! `catena master thaw`: lets restored masters proceed without reports from all nodes.

use serde::Serialize;

use crate::cli::Global;
use crate::cli::cluster;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, confirm};

/// Arguments of `catena master thaw`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
After a restore from a backup, the masters make no changes until every member of every chain has
reported its state. Start all nodes first, and thaw only if some will never return. Writes that only
a missing node had are lost.

Examples:
  catena master thaw --dry-run              # list the missing nodes
  catena master thaw")]
pub(crate) struct Args {
    /// Show which nodes have not reported, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The JSON output of `catena master thaw`.
#[derive(Clone, Debug, Serialize)]
struct ThawLine {
    dry_run: bool,
    /// One message per chain that has a missing report.
    waits_for: Vec<String>,
}

/// Runs `catena master thaw`.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = "master thaw";
    let masters = cluster::masters(global).await?;
    let send = async |dry_run| {
        let response = masters.thaw(dry_run, global.timeout).await;
        response.map_err(|error| Failure::write(what, &error))
    };
    let line = ThawLine {
        dry_run: args.dry_run,
        waits_for: send(true).await?,
    };
    if !args.dry_run {
        if !args.yes {
            let mut text =
                "writes that only a missing node has will be lost if it does not return.\n"
                    .to_owned();
            for why in &line.waits_for {
                text += &format!("  {why}\n");
            }
            confirm(what, &text)?;
        }
        send(false).await?;
    }
    if output.is_json() {
        return output.json(&line);
    }
    for why in &line.waits_for {
        output.line(why.as_bytes())?;
    }
    let done: &[u8] = if args.dry_run {
        b"nothing was changed"
    } else {
        b"the masters are proceeding without the missing reports"
    };
    output.line(done)?;
    Ok(())
}
