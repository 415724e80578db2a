//! `catena chain keep-together`: the key prefixes that no automatic split divides.

use catena_proto::wire;
use clap::Subcommand;
use serde::Serialize;

use crate::cli::Global;
use crate::cli::cluster;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, note};
use crate::commands::data::Encoding;

pub(super) const HELP: &str = "\
A batch is fastest within one shard. Declare the prefixes whose keys your batches combine, and no
automatic split separates them; a manual split warns. `*` stands for one path segment, and each
value of it is a group of its own. The default pattern, resp/*/, keeps each Redis database whole.
The pattern etcd/*/, for the namespaces of etcd clients, is built in and not listed.

Examples:
  catena chain keep-together add account/
  catena chain keep-together add 'tenant/*/'
  catena chain keep-together list";

/// Subcommands of `catena chain keep-together`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the patterns
    #[command(after_help = "Examples:\n  catena chain keep-together list")]
    List(Encoding),
    /// Add a pattern; warns if a shard boundary already divides one of its groups
    #[command(after_help = "\
Examples:
  catena chain keep-together add account/      # all accounts stay in one shard
  catena chain keep-together add 'tenant/*/'   # each tenant stays in one shard")]
    Add(Args),
    /// Remove a pattern
    #[command(after_help = "Examples:\n  catena chain keep-together remove 'resp/*/'")]
    Remove(Args),
}

/// Arguments of `add` and `remove`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Key prefix, in which the path segment `*/` matches any one segment
    pattern: String,
    /// Show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Debug, Serialize)]
struct PatternLine {
    pattern: JsonBytes,
}

#[derive(Debug, Serialize)]
struct ChangeLine {
    pattern: JsonBytes,
    change: &'static str,
    dry_run: bool,
    warnings: Vec<String>,
}

/// Runs a `catena chain keep-together` command.
pub(super) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    match command {
        Command::List(encoding) => list(encoding, global, output).await,
        Command::Add(args) => change(args, false, global, output).await,
        Command::Remove(args) => change(args, true, global, output).await,
    }
}

async fn list(encoding: Encoding, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let masters = cluster::masters(global).await?;
    let patterns = masters.keep_together(global.timeout).await;
    for pattern in patterns.map_err(|error| Failure::read("chain keep-together list", &error))? {
        if output.is_json() {
            output.json(&PatternLine {
                pattern: JsonBytes::from(&pattern[..]),
            })?
        } else {
            output.line(encoding.show(&pattern).as_bytes())?
        }
    }
    Ok(())
}

async fn change(
    args: Args,
    remove: bool,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let (change, done) = if remove {
        ("remove", "removed")
    } else {
        ("add", "added")
    };
    let pattern = args.encoding.bytes("pattern", &args.pattern)?;
    let shown = args.encoding.show(&pattern);
    let request = wire::ChangeKeepTogetherRequest {
        pattern: pattern.clone(),
        remove,
        dry_run: args.dry_run,
        ..Default::default()
    };
    let masters = cluster::masters(global).await?;
    let response = masters.change_keep_together(request, global.timeout).await;
    let what = format!("chain keep-together {change} {shown}");
    let warnings = response
        .map_err(|error| Failure::write(what, &error))?
        .warnings;
    if output.is_json() {
        return output.json(&ChangeLine {
            pattern: JsonBytes::from(&pattern[..]),
            change,
            dry_run: args.dry_run,
            warnings,
        });
    }
    for warning in warnings {
        note(&format!("warning: {warning}\n"));
    }
    let text = if args.dry_run {
        format!("would {change} the pattern {shown}\nnothing was changed")
    } else {
        format!("{done} the pattern {shown}")
    };
    output.line(text.as_bytes())
}
