//! `catena scaling`: turns automatic splits and merges on and off, and shows what they wait for.

use std::str::FromStr;

use catena_master::state::SHARD_BYTES_AUTO;
use catena_proto::wire;
use clap::{Subcommand, ValueEnum};
use serde::Serialize;

use crate::cli::Global;
use crate::cli::cluster;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, format_bytes};

/// Subcommands of `catena scaling`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the thresholds, the shards that are too large or hot, and the next merges
    #[command(after_help = "\
Examples:
  catena scaling status
  catena scaling status --output json | jq '.findings[]'")]
    Status,
    /// Let the masters split large or hot shards, and merge idle ones if merges are on
    #[command(after_help = "\
A split can make gRPC batches without `across_shards` fail, so a shard that has served such batches
in the last 8 days is not split. Declare the prefixes of their keys with
`catena chain keep-together`.

A hot shard is split only if a less busy node can take a part of it, and few batches would then
span shards. If clients are served worse afterwards, the split is undone.

With `--merges on`, the masters also merge neighbors that are small and idle, unless an operator
chose their boundary.

Examples:
  catena scaling enable --merges on
  catena scaling enable --shard-size-max 1GiB --because 'ticket 4711'")]
    Enable(ThresholdArgs),
    /// Stop splitting and merging shards automatically; earlier splits stay
    #[command(after_help = "Examples:\n  catena scaling disable")]
    Disable(ChangeArgs),
    /// Change the thresholds, which also apply to the advice of `catena status`
    #[command(after_help = "\
Examples:
  catena scaling set --shard-size-max 16GiB
  catena scaling set --merges on
  catena scaling set --hot-requests 20000 --hot-excess 30 --dry-run")]
    Set(ThresholdArgs),
}

/// Arguments of `enable` and `set`.
#[derive(Debug, clap::Args)]
pub(crate) struct ThresholdArgs {
    /// Size above which a shard is too large, or `auto`: an eighth of a node's data, from 4GiB to 32GiB
    /// [initially: auto]
    #[arg(long, value_name = "SIZE", value_parser = shard_size)]
    shard_size_max: Option<u64>,
    /// Reads and writes per second from which a shard can be hot, or `auto`: from 300, but only while a
    /// member is near its capacity [initially: auto]
    #[arg(long, value_name = "RATE")]
    hot_requests: Option<HotRequests>,
    /// Percentage by which a hot shard's busiest node exceeds the average load [initially: 15]
    #[arg(long, value_name = "PERCENT")]
    hot_excess: Option<u64>,
    /// Also merge neighbors that are small and idle [initially: on in a cluster from `catena init`]
    #[arg(long, value_enum, value_name = "SWITCH")]
    merges: Option<Switch>,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Parses the value of `--shard-size-max`.
fn shard_size(text: &str) -> Result<u64, String> {
    if text == "auto" {
        return Ok(SHARD_BYTES_AUTO);
    }
    match catena_input::quantity::size(text)? {
        SHARD_BYTES_AUTO => Err("give a size above zero, or `auto`".to_owned()),
        bytes => Ok(bytes),
    }
}

/// The value of `--merges`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

/// The value of `--hot-requests`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HotRequests {
    Auto,
    PerSecond(u64),
}

impl FromStr for HotRequests {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "auto" {
            return Ok(Self::Auto);
        }
        let rate = text.parse().map(Self::PerSecond);
        rate.or(Err("give a whole number of requests per second, or `auto`"))
    }
}

/// Arguments of every change.
#[derive(Debug, clap::Args)]
pub(crate) struct ChangeArgs {
    /// Show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Reason for the event log
    #[arg(long, value_name = "TEXT")]
    because: Option<String>,
}

/// The JSON form of the policy.
#[derive(Debug, Serialize)]
#[allow(clippy::struct_excessive_bools, reason = "independent switches")]
struct PolicyLine {
    enabled: bool,
    paused: bool,
    /// The size above which a shard is too large; 0 if it is automatic.
    shard_bytes_max: u64,
    hot_requests_per_s: u64,
    hot_excess_percent: u64,
    /// True if a shard is hot only while a member is near its capacity.
    hot_by_capacity: bool,
    /// True if small and idle shards are merged while `enabled` is true.
    merges: bool,
}

/// The JSON output of a change.
#[derive(Debug, Serialize)]
struct ChangeLine {
    #[serde(flatten)]
    policy: PolicyLine,
    dry_run: bool,
}

/// The JSON output of `catena scaling status`, which is also part of `catena status`.
#[derive(Debug, Serialize)]
pub(super) struct ScalingLine<'a> {
    #[serde(flatten)]
    policy: PolicyLine,
    splits_last_hour: u64,
    merges_last_hour: u64,
    findings: Vec<FindingLine<'a>>,
    upcoming_merges: Vec<MergeLine<'a>>,
}

#[derive(Debug, Serialize)]
struct MergeLine<'a> {
    left: u64,
    right: u64,
    kind: &'a str,
    detail: &'a str,
}

#[derive(Debug, Serialize)]
struct FindingLine<'a> {
    shard: u64,
    kind: &'a str,
    /// The reason why the shard cannot be split; null if it can.
    obstacle: Option<&'a str>,
    /// The key to split at, the hot key, or the prefix of the group.
    key: Option<JsonBytes>,
    /// The estimated share of the requests that would span shards after a split at that key.
    spanning_percent: Option<u32>,
    detail: &'a str,
    /// The recommended action; null if the controller will act.
    to_do: Option<&'a str>,
}

impl PolicyLine {
    fn new(policy: Option<wire::ScalingPolicy>, paused: bool) -> Self {
        let policy = policy.unwrap_or_default();
        Self {
            enabled: policy.enabled,
            paused,
            shard_bytes_max: policy.shard_bytes_max,
            hot_requests_per_s: policy.hot_requests_per_s,
            hot_excess_percent: policy.hot_excess_percent,
            hot_by_capacity: policy.hot_by_capacity,
            merges: policy.merges,
        }
    }

    fn print(&self, verb: &str, output: &mut Output) -> Result<(), Failure> {
        let state = match (self.enabled, self.paused) {
            (false, _) => "off",
            (true, false) => "on",
            (true, true) => "on, but paused; resume it with `catena controller resume scaling`",
        };
        let near_capacity = if self.hot_by_capacity {
            "that is near its capacity and "
        } else {
            ""
        };
        let merges = match (self.merges, self.enabled) {
            (false, _) => "off",
            (true, false) => "on, once splitting is on",
            (true, true) => "on",
        };
        let size = match self.shard_bytes_max {
            SHARD_BYTES_AUTO => "an automatic size, which `catena why scaling` shows".to_owned(),
            bytes => format_bytes(bytes),
        };
        let text = format!(
            "automatic splitting {verb} {state}\n  too large: above {size}\n  hot: from {} requests/s, \
             on a node {near_capacity}{} % above the average load\n  \
             merges of small and idle shards: {merges}",
            self.hot_requests_per_s, self.hot_excess_percent
        );
        output.line(text.as_bytes())
    }
}

impl<'a> From<&'a wire::ScalingStatus> for ScalingLine<'a> {
    fn from(status: &'a wire::ScalingStatus) -> Self {
        let present = |text: &'a str| Some(text).filter(|text| !text.is_empty());
        let findings = status.findings.iter().map(|finding| FindingLine {
            shard: finding.shard_id,
            kind: &finding.kind,
            obstacle: present(&finding.obstacle),
            key: (!finding.key.is_empty()).then(|| finding.key[..].into()),
            spanning_percent: finding.spanning_percent,
            detail: &finding.detail,
            to_do: present(&finding.to_do),
        });
        let merges = status.upcoming_merges.iter().map(|merge| MergeLine {
            left: merge.left_shard_id,
            right: merge.right_shard_id,
            kind: &merge.kind,
            detail: &merge.detail,
        });
        Self {
            policy: PolicyLine::new(status.policy, status.paused),
            splits_last_hour: status.splits_last_hour,
            merges_last_hour: status.merges_last_hour,
            findings: findings.collect(),
            upcoming_merges: merges.collect(),
        }
    }
}

/// Prints the findings that need an operator, each with its recommendation.
pub(super) fn print_advice(
    status: &wire::ScalingStatus,
    output: &mut Output,
) -> Result<(), Failure> {
    for finding in status
        .findings
        .iter()
        .filter(|finding| !finding.to_do.is_empty())
    {
        let text = format!("\nadvice: {}\n  {}", finding.detail, finding.to_do);
        output.line(text.as_bytes())?;
    }
    Ok(())
}

/// Runs a `catena scaling` command.
pub(crate) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let (what, request) = match command {
        Command::Status => return status(global, output).await,
        Command::Enable(args) => ("scaling enable", args.request(Some(true))),
        Command::Disable(args) => ("scaling disable", args.request(Some(false))),
        Command::Set(args) => {
            if args.shard_size_max.or(args.hot_excess).is_none()
                && args.hot_requests.is_none()
                && args.merges.is_none()
            {
                let help = "give --shard-size-max, --hot-requests, --hot-excess or --merges";
                return Err(Failure::usage("scaling set", "no threshold is given", help));
            }
            ("scaling set", args.request(None))
        }
    };
    let dry_run = request.dry_run;
    let masters = cluster::masters(global).await?;
    let response = masters.change_scaling(request, global.timeout).await;
    let response = response.map_err(|error| Failure::write(what, &error))?;
    let policy = PolicyLine::new(response.policy, response.paused);
    if output.is_json() {
        return output.json(&ChangeLine { policy, dry_run });
    }
    policy.print(if dry_run { "would be" } else { "is" }, output)
}

async fn status(global: &Global, output: &mut Output) -> Result<(), Failure> {
    let masters = cluster::masters(global).await?;
    let status = masters.scaling(global.timeout).await;
    let status = status.map_err(|error| Failure::read("scaling status", &error))?;
    let line = ScalingLine::from(&status);
    if output.is_json() {
        return output.json(&line);
    }
    line.policy.print("is", output)?;
    let counts = format!(
        "  splits in the last hour: {}\n  merges in the last hour: {}",
        status.splits_last_hour, status.merges_last_hour
    );
    output.line(counts.as_bytes())?;
    for finding in status
        .findings
        .iter()
        .filter(|finding| finding.to_do.is_empty())
    {
        output.line(format!("\nto be split: {}", finding.detail).as_bytes())?;
    }
    for merge in &status.upcoming_merges {
        output.line(format!("\nto be merged: {}", merge.detail).as_bytes())?;
    }
    print_advice(&status, output)
}

impl ChangeArgs {
    fn request(self, enabled: Option<bool>) -> wire::ChangeScalingRequest {
        wire::ChangeScalingRequest {
            enabled,
            cause: self.because.unwrap_or_default(),
            dry_run: self.dry_run,
            ..wire::ChangeScalingRequest::default()
        }
    }
}

impl ThresholdArgs {
    fn request(self, enabled: Option<bool>) -> wire::ChangeScalingRequest {
        wire::ChangeScalingRequest {
            shard_bytes_max: self.shard_size_max,
            hot_requests_per_s: match self.hot_requests {
                Some(HotRequests::PerSecond(rate)) => Some(rate),
                Some(HotRequests::Auto) | None => None,
            },
            hot_by_capacity: self.hot_requests == Some(HotRequests::Auto),
            hot_excess_percent: self.hot_excess,
            merges: self.merges.map(|switch| switch == Switch::On),
            ..self.change.request(enabled)
        }
    }
}
