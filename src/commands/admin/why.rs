//! `catena why`: what a thing waits for, what blocks it, which budget is spent, and what to do.

use catena_proto::wire;
use serde::Serialize;

use super::cluster;
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena why`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The answer is the leader's own: it looks at what the automatic loops look at.

Examples:
  catena why chain/1      a shard's chain
  catena why node/3       a node
  catena why drain/3      what the emptying of a node waits for
  catena why rollout      how far new settings are, and what holds them up")]
pub(crate) struct Args {
    /// What to ask about: chain/SHARD, node/NODE, drain/NODE, rollout
    thing: String,
}

/// What scripts get.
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

/// Asks the leader.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = format!("why {}", args.thing);
    let masters = cluster::masters(global).await?;
    let answer = masters.why(&args.thing, global.timeout).await;
    let answer = answer.map_err(|error| Failure::read(what, &error))?;
    let why = WhyLine::from(answer);
    if output.is_json() {
        return output.json(&why);
    }
    output.line(format!("{}: {}", why.thing, why.state).as_bytes())?;
    for (head, lines) in [
        ("waits for", &why.waits_for),
        ("blocked by", &why.blocked_by),
        ("budget spent", &why.budgets),
        ("to do", &why.to_do),
    ] {
        for line in lines {
            output.line(format!("  {head}: {line}").as_bytes())?;
        }
    }
    Ok(())
}
