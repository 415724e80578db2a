//! `catena rollout`: settings on their way through the cluster, wave after wave.

mod line;
mod wait;

use std::time::Duration;

use catena_client::Masters;
use catena_proto::wire;
use clap::Subcommand;

use self::line::RolloutLine;
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::Output;
use crate::commands::admin::settings;
use crate::commands::admin::status::gather;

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
    Start(Start),
    /// How far the roll-out is that is under way, or how the last one ended
    #[command(after_help = "\
Examples:
  catena rollout status
  catena rollout status --output json | jq -r .why")]
    Status,
    /// No further node gets the new settings until it is resumed; harmful ones still go back
    Pause(Steer),
    /// Let it go on
    Resume(Steer),
    /// Back to the settings that are known to be good, on every node
    Abort(Steer),
}

/// Arguments of `catena rollout start`.
#[derive(Debug, clap::Args)]
pub(crate) struct Start {
    #[command(flatten)]
    change: settings::Change,
    #[command(flatten)]
    plan: Plan,
    /// Return when it has begun
    #[arg(long)]
    no_wait: bool,
    /// Give up waiting after this time, such as 60s; the roll-out goes on [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = crate::cli::arguments::duration)]
    wait_timeout: Option<Duration>,
}

/// In which steps settings reach the nodes.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Plan {
    /// How many nodes have them after each wave; at last all [default: 1,10%,50%]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = wave)]
    waves: Vec<wire::RolloutWave>,
    /// How long each wave has to do well, the last one too [default: 2m, and 10m for the last one]
    #[arg(long, value_name = "TIME", value_parser = crate::cli::arguments::duration)]
    soak: Option<Duration>,
}

/// Arguments of the commands that steer a roll-out.
#[derive(Debug, clap::Args)]
pub(crate) struct Steer {
    /// Only say what would be
    #[arg(long)]
    dry_run: bool,
    /// Why, for `catena events`
    #[arg(long, value_name = "TEXT")]
    because: Option<String>,
}

impl Plan {
    pub(crate) fn to_wire(&self) -> wire::RolloutPlan {
        let soak = self
            .soak
            .map(|soak| u64::try_from(soak.as_millis()).unwrap_or(u64::MAX));
        wire::RolloutPlan {
            waves: self.waves.clone(),
            soak_ms: soak,
            last_soak_ms: soak,
        }
    }
}

/// `3` nodes, or `10%` of them.
fn wave(text: &str) -> Result<wire::RolloutWave, String> {
    use wire::rollout_wave::Size;
    let (number, size): (_, fn(u32) -> Size) = match text.strip_suffix('%') {
        Some(number) => (number, Size::Percent),
        None => (text, Size::Nodes),
    };
    match number.parse() {
        Ok(number @ 1..) if !text.ends_with('%') || number <= 100 => Ok(wire::RolloutWave {
            size: Some(size(number)),
        }),
        _ => Err("a wave is a number of nodes, or a part of them such as 10%".to_owned()),
    }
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
        Command::Status => {
            let found = look(
                "rollout status",
                &gather(global).await?.to_masters(),
                global,
            )
            .await?;
            found.unwrap_or_else(RolloutLine::none).show(output)
        }
        Command::Pause(args) => steer("pause", RolloutChange::Pause, args, global, output).await,
        Command::Resume(args) => steer("resume", RolloutChange::Resume, args, global, output).await,
        Command::Abort(args) => steer("abort", RolloutChange::Abort, args, global, output).await,
    }
}

async fn start(args: Start, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = args.change.what("rollout start");
    let (before, after) = args.change.send(&what, false, &args.plan, global).await?;
    if args.change.is_dry_run() || before.version == after.version {
        return RolloutLine::planned(&before, &after).show(output);
    }
    let version = after.version.get();
    if args.no_wait {
        let masters = gather(global).await?.to_masters();
        let found = look(&what, &masters, global).await?;
        return found.unwrap_or_else(RolloutLine::none).show(output);
    }
    let line = wait::until_ended(&what, version, args.wait_timeout, global).await?;
    line.check(&what)?;
    line.show(output)
}

async fn steer(
    word: &str,
    change: wire::RolloutChange,
    args: Steer,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = format!("rollout {word}");
    let request = wire::ChangeRolloutRequest {
        change: change.into(),
        cause: args.because.unwrap_or_default(),
        dry_run: args.dry_run,
        ..Default::default()
    };
    let masters = gather(global).await?.to_masters();
    let changed = masters.change_rollout(request, global.timeout).await;
    let changed = changed.map_err(|error| Failure::write(&what, &error))?;
    let line = changed.map(|rollout| RolloutLine::of(&what, rollout));
    let mut line = line.transpose()?.unwrap_or_else(RolloutLine::none);
    line.dry_run = args.dry_run;
    line.show(output)
}

/// What the leader says of the newest roll-out.
async fn look(
    what: &str,
    masters: &Masters,
    global: &Global,
) -> Result<Option<RolloutLine>, Failure> {
    let found = masters.rollout(global.timeout).await;
    let found = found.map_err(|error| Failure::read(what, &error))?;
    found
        .map(|rollout| RolloutLine::of(what, rollout))
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waves_are_nodes_or_a_part_of_them() {
        use wire::rollout_wave::Size;
        let size = |text| wave(text).ok().and_then(|wave| wave.size);
        assert_eq!(size("3"), Some(Size::Nodes(3)));
        assert_eq!(size("100%"), Some(Size::Percent(100)));
        for bad in ["0", "0%", "101%", "%", "", "-1", "a"] {
            assert_eq!(size(bad), None, "{bad}");
        }
    }
}
