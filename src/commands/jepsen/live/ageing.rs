//! `catena jepsen live --workload ageing`: runs the ageing workload on a cluster with small disks.

use std::collections::BTreeMap;
use std::process::ExitCode;

use catena_chainnode::engine::EngineKind;
use catena_jepsen::live::ageing::{self, Cluster, LOG_RETAINED_BYTES, Outcome, Phase, Plan};
use catena_jepsen::live::disks::SmallDisk;
use catena_jepsen::live::testbed::{Member, Sandbox, Testbed};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use super::{LiveArgs, WorkloadArg};
use crate::cli::exit::Failure;
use crate::cli::output::format_bytes;
use crate::cli::output::{Output, note};
use crate::dev::layout::Layout;
use crate::serve::memory_budget;

/// The default size of each node's disk: twice the default memory budget.
const DISK_BYTES_DEFAULT: u64 = 1 << 30;
/// The minimum disk size, which holds a node's log and the data of the phases that fill no disk.
const DISK_BYTES_MIN: u64 = 320 << 20;
/// The maximum disk size. Disks are in memory, and so is the model of their contents.
const DISK_BYTES_MAX: u64 = 64 << 30;
const MEMORY_BUDGET_BYTES_DEFAULT: u64 = 512 << 20;
/// Cluster settings with the longest lease and a long link timeout. The load saturates a small
/// machine, and this workload is not meant to test failovers.
const LONG_TIMEOUT_SETTINGS: &str = "lease_ms = 2000\nlink_silence_ms = 4000\n";

/// The flags of the ageing workload.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options for --workload ageing")]
pub(super) struct AgeingArgs {
    /// Comma-separated phases to repeat; each runs at least once [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = phase_parser())]
    phases: Option<Vec<Phase>>,
    /// Size of each node's in-memory disk, 320MiB to 64GiB; the work per phase grows with it
    /// [default: 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = disk_size)]
    disk_size: Option<u64>,
    /// Memory budget of each node [default: 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = memory_budget)]
    memory_budget: Option<u64>,
}

fn phase_parser() -> impl TypedValueParser<Value = Phase> {
    let phases = Phase::ALL.iter();
    let phases = phases.map(|phase| PossibleValue::new(phase.name()).help(phase.about()));
    PossibleValuesParser::new(phases).try_map(|name| name.parse::<Phase>())
}

fn disk_size(text: &str) -> Result<u64, String> {
    let size = catena_input::quantity::size(text)?;
    if (DISK_BYTES_MIN..=DISK_BYTES_MAX).contains(&size) {
        return Ok(size);
    }
    let (min, max) = (format_bytes(DISK_BYTES_MIN), format_bytes(DISK_BYTES_MAX));
    Err(format!("the disk size must be between {min} and {max}"))
}

/// Refuses flags that do not apply to the chosen workload.
pub(super) fn check_flags(args: &LiveArgs) -> Result<(), Failure> {
    let has_others = args.workload.as_ref().is_some_and(|list| list.len() > 1);
    let kinds = args.faults.as_ref();
    let has_faults = kinds.is_some_and(|kinds| !kinds.0.is_empty());
    let of_recorded = [
        ("another workload", has_others),
        ("--faults", has_faults),
        ("--secure", args.secure.is_some()),
        ("--history", args.history.is_some()),
        ("--report", args.report.is_some()),
    ];
    let of_ageing = [
        ("--phases", args.ageing.phases.is_some()),
        ("--disk-size", args.ageing.disk_size.is_some()),
        ("--memory-budget", args.ageing.memory_budget.is_some()),
    ];
    let (flags, why) = if args.is_ageing() {
        let engine = ("--engine memory", args.engine == EngineKind::Memory);
        let flags = [&of_recorded[..], &[engine]].concat();
        (flags, "cannot be combined with --workload ageing")
    } else if args.has(WorkloadArg::Containment) {
        let flags = [&of_recorded[..], &of_ageing].concat();
        (flags, "cannot be combined with --workload containment")
    } else {
        (of_ageing.to_vec(), "applies only to --workload ageing")
    };
    match flags.into_iter().find(|(_, given)| *given) {
        Some((flag, _)) => Err(Failure::usage(
            "jepsen live",
            format!("{flag} {why}"),
            "omit it, or choose another workload",
        )),
        None => Ok(()),
    }
}

/// Runs the workload and returns its verdict as the exit status.
pub(super) async fn run(
    args: &LiveArgs,
    sandbox: &Sandbox,
    seed: u64,
    output: &mut Output,
) -> Result<ExitCode, Failure> {
    let flags = &args.ageing;
    let mut plan = Plan {
        length: super::length(args),
        seed,
        phases: flags.phases.clone().unwrap_or_else(|| Phase::ALL.to_vec()),
        writers: args.clients,
        replicas: args.replicas(),
        disk_bytes: flags.disk_size.unwrap_or(DISK_BYTES_DEFAULT),
        memory_budget_bytes: flags.memory_budget.unwrap_or(MEMORY_BUDGET_BYTES_DEFAULT),
    };
    let layout = Layout::open(args.dir.as_deref())?;
    let nodes = 1..=u64::from(args.nodes);
    let directories = nodes.map(|id| (Member::Node(id), layout.node_dir(id)));
    let testbed = Testbed::new(sandbox, &super::members(args)).await;
    let testbed = testbed.map_err(|why| super::testbed_failed(&why))?;
    let mut cluster = Cluster {
        testbed: &testbed,
        directories: directories.collect(),
        disks: BTreeMap::new(),
    };
    mount_disks(&mut cluster, &mut plan)?;

    let settings = format!("log_retained_bytes = {LOG_RETAINED_BYTES}\n{LONG_TIMEOUT_SETTINGS}");
    let path = layout.settings_file();
    std::fs::write(&path, settings).map_err(|why| super::write_failed(&path, &why))?;
    let mut description = super::cluster::describe(args, &testbed)?;
    if let Some(bootstrap) = &mut description.to_bootstrap {
        bootstrap.settings = true;
    }
    let setup = super::cluster::Setup {
        memory_budget: Some(plan.memory_budget_bytes.saturating_mul(args.nodes.into())),
        ..Default::default()
    };
    super::cluster::start(args, seed, &layout, &description, &testbed, setup).await?;

    let progress = |line: &str| note(&format!("{line}\n"));
    let summary = ageing::run(&cluster, &plan, sandbox.stop_requested(), &progress).await;
    testbed.kill_all(&super::members(args)).await;
    if output.is_json() {
        output.json(&summary)?;
    } else {
        output.line(summary.to_text().as_bytes())?;
    }
    output.flush()?;
    Ok(ExitCode::from(match summary.outcome() {
        Outcome::Good => 0,
        Outcome::Bad => 1,
        Outcome::Undecided => 6,
    }))
}

/// Mounts a size-limited disk for each node. If mounting is not permitted, removes the phases that
/// fill a disk from `plan`.
fn mount_disks(cluster: &mut Cluster<'_>, plan: &mut Plan) -> Result<(), Failure> {
    let mounts = cluster.directories.iter().map(|(node, directory)| {
        std::fs::create_dir_all(directory)?;
        Ok((*node, SmallDisk::mount(directory, plan.disk_bytes)?))
    });
    let why = match mounts.collect::<std::io::Result<_>>() {
        Ok(disks) => {
            cluster.disks = disks;
            return Ok(());
        }
        Err(why) => format!("cannot mount a disk: {why}"),
    };
    plan.phases.retain(|phase| !phase.fills_a_disk());
    if plan.phases.is_empty() {
        let help = "run as root, or choose among queue, churn and fill-delete";
        return Err(Failure::usage("--phases", why, help));
    }
    note(&format!("skipping the phases that fill a disk: {why}\n"));
    Ok(())
}
