//! `catena rollout`: settings on their way through the cluster, wave after wave.

mod line;

use std::time::Duration;

use catena_proto::wire;
use clap::Subcommand;

use self::line::RolloutLine;
use super::cluster;
use super::progress::Spinner;
use super::settings::{self, RolloutPlan};
use crate::cli::Global;
use crate::cli::change_flags::wait_with_timeout;
use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// What can be done with roll-outs.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Give settings other values, wave after wave, and stay until all nodes have them
    #[command(after_help = "\
One node gets them first, then more, at last all; each wave has to do well for a while. Nodes that have them are
compared with those that have not: failed requests, p99 latency, crashes, refusals. If they are worse off, everything
goes back by itself, and this command ends with status 1. Without enough figures nothing goes on.

Examples:
  catena rollout start lease_ms=800 --because 'the new switches drop frames'
  catena rollout start lease_ms=800 --waves 1,10%,50% --soak 30s
  catena rollout start lease_ms=800 --dry-run")]
    Start(StartArgs),
    /// How far the roll-out is that is under way, or how the last one ended
    #[command(after_help = "\
Examples:
  catena rollout status
  catena rollout status --output json | jq -r .why")]
    Status,
    /// No further node gets the new settings until it is resumed; harmful ones still go back
    Pause(ControlArgs),
    /// Let it go on
    Resume(ControlArgs),
    /// Back to the settings that are known to be good, on every node
    Abort(ControlArgs),
}

/// Arguments of `catena rollout start`.
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    #[command(flatten)]
    change: settings::ChangeArgs,
    #[command(flatten)]
    plan: RolloutPlan,
    /// Return when it has begun
    #[arg(long)]
    no_wait: bool,
    /// Give up waiting after this time, such as 60s; the roll-out goes on [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = crate::cli::arguments::duration)]
    wait_timeout: Option<Duration>,
}

/// Arguments of the commands that control a roll-out.
#[derive(Debug, clap::Args)]
pub(crate) struct ControlArgs {
    /// Only say what would be
    #[arg(long)]
    dry_run: bool,
    /// Why, for `catena events`
    #[arg(long, value_name = "TEXT")]
    because: Option<String>,
}

/// Runs one command.
pub(crate) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    use wire::RolloutChange;
    match command {
        Command::Start(args) => start(args, global, output).await,
        Command::Status => show_latest("rollout status", global, output).await,
        Command::Pause(args) => control("pause", RolloutChange::Pause, args, global, output).await,
        Command::Resume(args) => {
            control("resume", RolloutChange::Resume, args, global, output).await
        }
        Command::Abort(args) => control("abort", RolloutChange::Abort, args, global, output).await,
    }
}

async fn start(args: StartArgs, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = args.change.what("rollout start");
    let (before, after) = args.change.send(&what, false, &args.plan, global).await?;
    if args.change.is_dry_run() || before.version == after.version {
        return RolloutLine::planned(&before, &after).show(output);
    }
    let version = after.version.get();
    if args.no_wait {
        return show_latest(&what, global, output).await;
    }
    let (monitor, spinner) = (cluster::monitor(global)?, Spinner::new());
    let done = monitor.wait_for_rollout(version, |it| spinner.update(it.message.clone()));
    let rollout =
        wait_with_timeout(&what, args.wait_timeout, "catena rollout status", done).await?;
    drop(spinner);
    let line = RolloutLine::of(&what, rollout)?;
    line.check(&what)?;
    line.show(output)
}

async fn control(
    name: &str,
    change: wire::RolloutChange,
    args: ControlArgs,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = format!("rollout {name}");
    let request = wire::ChangeRolloutRequest {
        change: change.into(),
        cause: args.because.unwrap_or_default(),
        dry_run: args.dry_run,
        ..Default::default()
    };
    let masters = cluster::masters(global).await?;
    let changed = masters.change_rollout(request, global.timeout).await;
    let changed = changed.map_err(|error| Failure::write(&what, &error))?;
    let line = changed.map(|rollout| RolloutLine::of(&what, rollout));
    let mut line = line.transpose()?.unwrap_or_else(RolloutLine::none);
    line.dry_run = args.dry_run;
    line.show(output)
}

/// Prints the current or most recent rollout.
async fn show_latest(what: &str, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let rollout = cluster::masters(global)
        .await?
        .rollout(global.timeout)
        .await;
    match rollout.map_err(|error| Failure::read(what, &error))? {
        Some(rollout) => RolloutLine::of(what, rollout)?.show(output),
        None => RolloutLine::none().show(output),
    }
}
