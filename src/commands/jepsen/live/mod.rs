//! `catena jepsen live`: runs real processes under load and faults, and checks the recorded
//! history.

mod ageing;
mod secure;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use catena_chainnode::engine::EngineKind;
use catena_jepsen::check::report::Verdict;
use catena_jepsen::live::disks::FaultyDisk;
use catena_jepsen::live::load::Workload;
use catena_jepsen::live::nemesis::{FaultContext, Kind, Phase};
use catena_jepsen::live::outage::Outage;
use catena_jepsen::live::report;
use catena_jepsen::live::run::{self, Plan, Progress};
use catena_jepsen::live::secure::{Mode, Secured};
use catena_jepsen::live::summary::Summary;
use catena_jepsen::live::testbed::{self, Launch, Member, Sandbox, Testbed};

use crate::cli::exit::Failure;
use crate::cli::output::{Output, note};
use crate::dev::layout::{BootstrapEntry, ClusterFile, Layout, NodeEntry};
use crate::dev::{bring_up, commands, randomness, store};
use crate::serve::engine_parser;

/// Replicas per shard, if there are enough nodes.
const REPLICAS: u32 = 3;
/// The boundary between the cluster's two shards, whose chains share nodes. The `append`, `bank`
/// and `counter` workloads use the first shard, and all others the second. A workload may add
/// a boundary above this one.
const SPLIT_KEYS: [&str; 1] = ["m"];
/// The default of `--history`.
const HISTORY: &str = "live-history.jsonl";
/// Time that a new cluster may take to start serving.
const BRING_UP_TIMEOUT: Duration = Duration::from_secs(90);

/// Arguments of `catena jepsen live`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each process gets its own network namespace if the machine allows it (root, and the tools ip, nft
and tc). Otherwise all run on loopback, and the faults that need namespaces are listed and skipped.
Long runs check their history incrementally and delete the checked parts.

Exit status:
  0  every history is linearizable and every other check passed
  1  a check failed
  2  usage error
  6  a check was inconclusive, which is not a pass

Examples:
  catena jepsen live --seconds 60                        # all faults, default workloads
  catena jepsen live --faults kill,partition --workload register,counter --history h.jsonl
  catena jepsen check --model catena h.jsonl             # check that history again
  catena jepsen live --hours 10 --report night.html
  catena jepsen live --seed 7 --dir run7                 # repeat seed 7; keep data and logs
  catena jepsen live --without masters,store --faults kill,power-cut,rolling-restart
  catena jepsen live --workload resp,lock                # Redis clients, and paused lock holders
  catena jepsen live --secure                            # with TLS, users and CA rotations
  catena jepsen live --secure=migrate --seconds 1        # from plaintext, with no failed write
  catena jepsen live --workload ageing --seconds 1200    # deletes, expiry and full disks")]
pub(crate) struct LiveArgs {
    /// Length of the fault phase in seconds; healing, final reads and checking follow it [default:
    /// 60]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=2_592_000))]
    seconds: Option<u64>,
    /// Length of the fault phase in hours, instead of --seconds
    #[arg(long, value_name = "HOURS", conflicts_with = "seconds", value_parser = clap::value_parser!(u64).range(1..=720))]
    hours: Option<u64>,
    /// Comma-separated fault kinds, or `all` or `none` [default: all]
    #[arg(long, value_name = "LIST", value_parser = kinds)]
    faults: Option<FaultKinds>,
    /// Control plane components to remove for the whole run: `masters`, `store`, or both
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    without: Vec<Outage>,
    /// Use TLS and users. `rotate` replaces certificates, CAs and tokens during the faults;
    /// `migrate` secures a plaintext cluster by rolling restarts, without faults, and runs until
    /// that is done [default without a value: rotate]
    #[arg(long, value_name = "MODE", num_args = 0..=1, default_missing_value = "rotate", value_parser = secure::mode_parser())]
    secure: Option<Mode>,
    /// List the faults, and whether this machine supports each
    #[arg(long)]
    list_faults: bool,
    /// Comma-separated client workloads: the default ones; `lock`; `resp-register`, `resp-counter`,
    /// `resp-bank` and `resp-pipeline`, or `resp` for these four; or `ageing`, which runs alone
    /// [default: register, counter, append, scan, bank, ttl, watch]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = workload)]
    workload: Option<Vec<WorkloadArg>>,
    /// Clients per workload, each with one operation in flight
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=200))]
    clients: u64,
    /// Output file for the history, as JSON lines; see docs/reference/history-format.md [default:
    /// live-history.jsonl]
    #[arg(long, value_name = "FILE", value_parser = crate::cli::arguments::path())]
    history: Option<PathBuf>,
    /// Write an HTML report of the run to this file
    #[arg(long, value_name = "FILE", value_parser = crate::cli::arguments::path())]
    report: Option<PathBuf>,
    /// Seed for the choice of faults [default: random, and printed]
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
    /// Number of storage nodes; chains have three members, and other nodes are spares
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=50))]
    nodes: u32,
    /// Number of masters
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=7))]
    masters: u32,
    /// Storage engine of the nodes
    #[arg(long, value_parser = engine_parser(), value_name = "NAME", default_value_t)]
    engine: EngineKind,
    /// Keep the cluster's data and logs in this new directory [default: a temporary directory]
    #[arg(long, value_name = "DIR", value_parser = crate::cli::arguments::path())]
    dir: Option<PathBuf>,
    #[command(flatten)]
    ageing: ageing::AgeingArgs,
}

impl LiveArgs {
    fn is_ageing(&self) -> bool {
        let mut workloads = self.workload.iter().flatten();
        workloads.any(|workload| *workload == WorkloadArg::Ageing)
    }

    /// Returns the selected workloads that record a history.
    fn recorded_workloads(&self) -> Vec<Workload> {
        let Some(chosen) = &self.workload else {
            return Workload::ALL.to_vec();
        };
        let recorded = chosen.iter().flat_map(|workload| match workload {
            WorkloadArg::Recorded(workload) => std::slice::from_ref(workload),
            WorkloadArg::Resp => &Workload::RESP,
            WorkloadArg::Ageing => &[],
        });
        // Two groups of clients of one workload would share keys, and both count as its only
        // writer.
        let mut seen = BTreeSet::new();
        recorded.copied().filter(|it| seen.insert(*it)).collect()
    }

    fn has_resp(&self) -> bool {
        self.recorded_workloads().into_iter().any(Workload::is_resp)
    }

    fn replicas(&self) -> usize {
        usize::try_from(REPLICAS.min(self.nodes)).unwrap_or(1)
    }
}

/// One entry of the `--workload` list: a workload that records a history, all those of Redis
/// clients, or `ageing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WorkloadArg {
    Recorded(Workload),
    Resp,
    Ageing,
}

fn workload(name: &str) -> Result<WorkloadArg, String> {
    let parsed = match name {
        "resp" => Ok(WorkloadArg::Resp),
        "ageing" => Ok(WorkloadArg::Ageing),
        name => name.parse().map(WorkloadArg::Recorded),
    };
    parsed.map_err(|why| format!("{why}; or resp, or ageing"))
}

/// The value of `--faults`.
#[derive(Clone, Debug)]
struct FaultKinds(Vec<Kind>);

fn kinds(list: &str) -> Result<FaultKinds, String> {
    match list {
        "all" => Ok(FaultKinds(Kind::ALL.to_vec())),
        "none" => Ok(FaultKinds(Vec::new())),
        list => list
            .split(',')
            .map(|name| name.trim().parse())
            .collect::<Result<_, _>>()
            .map(FaultKinds),
    }
}

/// Runs the test and returns its verdict as the exit status.
pub(crate) fn run(args: LiveArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    ageing::check_flags(&args)?;
    secure::check_flags(&args)?;
    // This may re-execute the program inside new namespaces, which end when that child exits.
    match testbed::enter().map_err(|why| testbed_failed(&why))? {
        testbed::Entered::Outside(status) => Ok(ExitCode::from(status)),
        testbed::Entered::Inside(sandbox) if args.list_faults => list_faults(&sandbox, output),
        testbed::Entered::Inside(sandbox) => {
            crate::cli::runtime::run_multi_threaded(live(args, sandbox, output))
        }
    }
}

fn list_faults(sandbox: &Sandbox, output: &mut Output) -> Result<ExitCode, Failure> {
    for kind in Kind::ALL {
        let (name, does, missing) = (
            kind.name(),
            kind.describe(),
            kind.unsupported_reason(sandbox),
        );
        if output.is_json() {
            let line = serde_json::json!({ "fault": name, "does": does, "missing": missing });
            output.json(&line)?;
        } else {
            let missing = missing.map_or_else(String::new, |why| format!(" (unavailable: {why})"));
            output.line(format!("{name:<17}{does}{missing}").as_bytes())?;
        }
    }
    output.flush()?;
    Ok(ExitCode::SUCCESS)
}

async fn live(args: LiveArgs, sandbox: Sandbox, output: &mut Output) -> Result<ExitCode, Failure> {
    if !sandbox.is_isolated() {
        note(&format!(
            "running all processes on loopback: {}\n",
            sandbox.fallback_reason()
        ));
    }
    let seed = match args.seed {
        Some(seed) => seed,
        // Short enough to retype.
        None => randomness::number()? % 1_000_000,
    };
    if args.is_ageing() {
        return ageing::run(&args, &sandbox, seed, output).await;
    }
    let layout = Layout::open(args.dir.as_deref())?;
    let members = members(&args);
    let kinds = available_faults(&args, &sandbox)?;
    let testbed = Testbed::new(&sandbox, &members).await;
    let mut testbed = testbed.map_err(|why| testbed_failed(&why))?;
    if kinds.contains(&Kind::Clock) {
        testbed = testbed.with_clocks().map_err(|why| testbed_failed(&why))?;
    }
    let disks = disks(&args, &kinds, &layout, seed)?;
    let cluster = cluster(&args, &testbed)?;
    let secured = secure::create(&args, &layout, &cluster, &testbed)?;
    let secured = secured.as_ref();
    start(&args, seed, &layout, &cluster, &testbed, None, secured).await?;
    let tools = FaultContext {
        lab: &testbed,
        cluster: cluster.cluster_id,
        store: (!args.without.contains(&Outage::Store)).then(|| layout.store_dir()),
        disks,
        dirs: members
            .iter()
            .map(|member| (*member, dir(&layout, *member)))
            .collect(),
    };
    let plan = Plan {
        length: length(&args),
        seed,
        kinds,
        workloads: args.recorded_workloads(),
        clients: args.clients,
        replicas: args.replicas(),
        history: args.history.clone().unwrap_or_else(|| HISTORY.into()),
    };
    let stop = sandbox.stop_requested();
    let summary = run::run_with(secured, &tools, &plan, stop, &print_progress).await;
    let summary = summary.map_err(|why| {
        Failure::local(
            "jepsen live",
            why,
            "the harness failed, not the cluster: check its output files and try again",
        )
    })?;
    for member in members {
        testbed.kill(member).await;
    }
    write_report(&args, &summary)?;
    if output.is_json() {
        output.json(&summary.to_json())?;
    } else {
        output.line(summary.to_text().trim_end().as_bytes())?;
    }
    output.flush()?;
    Ok(ExitCode::from(match summary.verdict() {
        Verdict::Linearizable => 0,
        Verdict::NotLinearizable => 1,
        Verdict::Undecided => 6,
    }))
}

fn length(args: &LiveArgs) -> Duration {
    let hours = args.hours.map(|hours| hours * 3_600);
    Duration::from_secs(hours.or(args.seconds).unwrap_or(60))
}

fn members(args: &LiveArgs) -> Vec<Member> {
    let masters = (1..=u64::from(args.masters)).map(Member::Master);
    let nodes = (1..=u64::from(args.nodes)).map(Member::Node);
    masters.chain(nodes).collect()
}

fn dir(layout: &Layout, member: Member) -> PathBuf {
    match member {
        Member::Master(id) => layout.master_dir(id),
        Member::Node(id) => layout.node_dir(id),
    }
}

/// Mounts a faulty disk for each node, but only if a disk fault is selected: these disks use memory
/// and are slower than real ones.
fn disks(
    args: &LiveArgs,
    kinds: &[Kind],
    layout: &Layout,
    seed: u64,
) -> Result<BTreeMap<Member, FaultyDisk>, Failure> {
    let is_needed = kinds.iter().any(|kind| kind.name().starts_with("disk-"));
    let nodes = (1..=u64::from(args.nodes)).filter(|_| is_needed);
    let mount = |id| {
        let dir = layout.node_dir(id);
        let mounted =
            std::fs::create_dir_all(&dir).and_then(|()| FaultyDisk::mount(&dir, seed ^ id));
        let mounted = mounted.map_err(|why| {
            Failure::local(
                format!("mounting a disk for node {id}"),
                why,
                "omit the faults whose names start with disk-",
            )
        })?;
        Ok((Member::Node(id), mounted))
    };
    nodes.map(mount).collect()
}

/// Describes the cluster in the format of `catena dev`, with the testbed's addresses.
fn cluster(args: &LiveArgs, testbed: &Testbed) -> Result<ClusterFile, Failure> {
    let entry = |member: Member, id: u64| {
        let addresses = testbed.address(member);
        let has_listener = args.has_resp() && matches!(member, Member::Node(_));
        NodeEntry {
            id,
            addr: addresses.grpc,
            http: addresses.http,
            resp: has_listener.then(|| testbed::resp_address(addresses.grpc)),
            zone: String::new(),
        }
    };
    let workloads = args.recorded_workloads().into_iter();
    let split_keys = SPLIT_KEYS
        .into_iter()
        .chain(workloads.filter_map(Workload::split_key));
    Ok(ClusterFile {
        secure: false,
        cluster_id: randomness::cluster_id()?,
        engine: args.engine.to_string(),
        masters: (1..=u64::from(args.masters))
            .map(|id| entry(Member::Master(id), id))
            .collect(),
        nodes: (1..=u64::from(args.nodes))
            .map(|id| entry(Member::Node(id), id))
            .collect(),
        to_bootstrap: Some(BootstrapEntry {
            replicas: REPLICAS.min(args.nodes),
            // Use only the first three nodes, and leave the others as spares.
            nodes: 0,
            split_keys: split_keys.map(String::from).collect(),
            settings: false,
        }),
    })
}

/// Starts the cluster, whose nodes share `memory_budget`, and applies `--without`.
async fn start(
    args: &LiveArgs,
    seed: u64,
    layout: &Layout,
    cluster: &ClusterFile,
    testbed: &Testbed,
    memory_budget: Option<u64>,
    secured: Option<&Secured<'_>>,
) -> Result<(), Failure> {
    store::create(layout)?;
    note(&format!(
        "seed {seed}: {} nodes, {} masters\n",
        args.nodes, args.masters
    ));
    tokio::select! {
        served = bring_up(layout, cluster, testbed, memory_budget, secured) => served?,
        () = testbed.sandbox().stop_requested() => return Err(stopped()),
    }
    for outage in &args.without {
        let applied = outage.apply(testbed, &layout.store_dir()).await;
        applied.map_err(|why| write_failed(&layout.store_dir(), &why))?;
        note(&format!("removed for the whole run: {outage}\n"));
    }
    Ok(())
}

/// Starts every process, and returns when every chain serves.
async fn bring_up(
    layout: &Layout,
    cluster: &ClusterFile,
    testbed: &Testbed,
    memory_budget: Option<u64>,
    secured: Option<&Secured<'_>>,
) -> Result<(), Failure> {
    let launches = |cluster| {
        let mut all = launches(layout, cluster, memory_budget)?;
        for (member, launch) in &mut all {
            let flags = secured.map(|secured| secured.initial_flags(*member));
            launch.cmd.extend(flags.unwrap_or_default());
        }
        Ok::<_, Failure>(all)
    };
    for (member, launch) in launches(cluster)? {
        let started = testbed.start(member, launch).await;
        started.map_err(|why| testbed_failed(&why))?;
    }
    let connector = testbed.connector();
    let serving = bring_up::under_masters(cluster, &connector);
    let serving = tokio::time::timeout(BRING_UP_TIMEOUT, serving);
    if serving.await.is_err() {
        let unexpected_exits = testbed.unexpected_exits();
        let exit = unexpected_exits.first().map(|exit| {
            format!(
                "{} exited: {}\n{}",
                exit.member, exit.status, exit.last_words
            )
        });
        return Err(Failure::local(
            "starting the cluster",
            exit.unwrap_or_else(|| {
                format!("the cluster is not serving after {BRING_UP_TIMEOUT:?}")
            }),
            "pass --dir DIR to keep the logs of its processes",
        ));
    }
    // A restarted master must never bootstrap a new cluster.
    let restarted = ClusterFile {
        to_bootstrap: None,
        ..cluster.clone()
    };
    for (member, launch) in launches(&restarted)? {
        testbed.set_launch(member, launch);
    }
    match secured {
        Some(secured) => secured
            .prepare()
            .await
            .map_err(|why| secure::setup_failed(&why)),
        None => Ok(()),
    }
}

/// Returns the command line and log file of each process of the cluster.
pub(super) fn launches(
    layout: &Layout,
    cluster: &ClusterFile,
    memory_budget: Option<u64>,
) -> Result<Vec<(Member, Launch)>, Failure> {
    let masters = cluster.masters.iter();
    let masters = masters.map(|master| (Member::Master(master.id), layout.master_log(master.id)));
    let nodes = cluster.nodes.iter();
    let nodes = nodes.map(|node| (Member::Node(node.id), layout.node_log(node.id)));
    let processes = commands::processes(layout, cluster, memory_budget)?;
    let launches = masters
        .chain(nodes)
        .zip(processes)
        .map(|((member, log), process)| {
            let cmd = process.cmd;
            (member, Launch { cmd, log })
        });
    Ok(launches.collect())
}

/// Returns the selected faults that this machine and cluster support, and prints which ones are
/// skipped.
fn available_faults(args: &LiveArgs, sandbox: &Sandbox) -> Result<Vec<Kind>, Failure> {
    if args.secure == Some(Mode::Migrate) {
        return Ok(Vec::new());
    }
    let mut available_faults = Vec::new();
    let mut last = None;
    for kind in args.faults.as_ref().map_or(Kind::ALL, |kinds| &kinds.0) {
        let ruled_out = args.without.iter().find_map(|it| it.conflict_with(*kind));
        match ruled_out
            .map(String::from)
            .or_else(|| kind.unsupported_reason(sandbox))
        {
            None => available_faults.push(*kind),
            Some(why) => {
                note(&format!("skipping {kind}: {why}\n"));
                last = Some((kind, why));
            }
        }
    }
    match last {
        Some((kind, why)) if available_faults.is_empty() => Err(Failure::usage(
            format!("--faults {kind}"),
            format!("none of the selected faults is available: {why}"),
            "run as root, or select kill and stop, which need no privileges",
        )),
        _ => Ok(available_faults),
    }
}

/// Prints a progress event to stderr.
fn print_progress(progress: Progress) {
    match progress {
        Progress::Part(words) => note(&format!("{words}\n")),
        Progress::Fault(fault) => match fault.phase {
            Phase::Begins => note(&format!("  {}\n", fault.text)),
            Phase::Ends => {}
            Phase::LeftOut(why) => note(&format!("  skipped {}: {why}\n", fault.text)),
            Phase::Finding(what) => note(&format!("  FINDING after {}: {what}\n", fault.text)),
        },
    }
}

fn write_report(args: &LiveArgs, summary: &Summary) -> Result<(), Failure> {
    let Some(path) = &args.report else {
        return Ok(());
    };
    let page = report::page(summary, &command(summary.seed));
    std::fs::write(path, page).map_err(|why| write_failed(path, &why))?;
    note(&format!("wrote the report to {}\n", path.display()));
    Ok(())
}

/// Returns the command line that repeats the run.
fn command(seed: u64) -> String {
    let mut words: Vec<String> = std::env::args().skip(1).collect();
    words.insert(0, "catena".into());
    if !words.iter().any(|word| word.starts_with("--seed")) {
        words.extend(["--seed".into(), seed.to_string()]);
    }
    words.join(" ")
}

fn write_failed(path: &Path, why: &std::io::Error) -> Failure {
    Failure::local(
        format!("writing {}", path.display()),
        why,
        "choose a file in a writable directory",
    )
}

pub(super) fn testbed_failed(why: &testbed::TestbedError) -> Failure {
    Failure::local(
        "setting up the testbed",
        why,
        "run as root, or as an unprivileged user, for whom everything runs on loopback",
    )
}

fn stopped() -> Failure {
    Failure::local(
        "jepsen live",
        "interrupted before the cluster was serving",
        "",
    )
}
