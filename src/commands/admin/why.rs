//! `catena why`: explains what blocks a chain, node, drain, rollout or split, and suggests a fix.

use catena_proto::wire;
use serde::Serialize;

use crate::cli::Global;
use crate::cli::cluster;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena why`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The masters' leader answers from the same state that its controllers use.

Examples:
  catena why cluster      # blocked chains, and locks that wait for them
  catena why chain/1      # the chain of shard 1
  catena why node/3       # node 3
  catena why drain/3      # the drain of node 3
  catena why rollout      # the current settings rollout
  catena why scaling      # automatic splitting and merging")]
pub(crate) struct Args {
    /// Subject to explain: cluster, chain/SHARD, node/NODE, drain/NODE, rollout or scaling
    target: String,
}

/// The JSON output of `catena why`.
#[derive(Debug, Serialize)]
struct WhyLine {
    thing: String,
    state: String,
    waits_for: Vec<String>,
    blocked_by: Vec<String>,
    budgets: Vec<String>,
    to_do: Vec<String>,
}

impl From<wire::WhyResponse> for WhyLine {
    fn from(why: wire::WhyResponse) -> Self {
        Self {
            thing: why.thing,
            state: why.state,
            waits_for: why.waits_for,
            blocked_by: why.blocked_by,
            budgets: why.budgets,
            to_do: why.to_do,
        }
    }
}

/// Runs `catena why`.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = format!("why {}", args.target);
    let masters = cluster::masters(global).await?;
    let response = masters.why(&args.target, global.timeout).await;
    let response = response.map_err(|error| Failure::read(what, &error))?;
    let why = WhyLine::from(response);
    if output.is_json() {
        return output.json(&why);
    }
    output.line(format!("{}: {}", why.thing, why.state).as_bytes())?;
    for (label, lines) in [
        ("waits for", &why.waits_for),
        ("blocked by", &why.blocked_by),
        ("limit reached", &why.budgets),
        ("next step", &why.to_do),
    ] {
        for line in lines {
            output.line(format!("  {label}: {line}").as_bytes())?;
        }
    }
    Ok(())
}
