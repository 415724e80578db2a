//! `catena jepsen scale`: measures real masters under thousands of simulated nodes and chains.

mod phase;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use catena_client::{Error, Masters, ProcessStatus, status_at};
use catena_jepsen::live::nemesis::zone_of;
use catena_jepsen::live::testbed::{
    Member, Sandbox, Testbed, {self},
};
use catena_jepsen::scale::{FakeFleet, ZoneOutage};
use catena_master::backup::Backup;
use catena_master::size::{StateSize, measure};
use catena_master::state::bootstrap::even_split_keys;
use catena_proto::wire;
use futures::StreamExt;

use self::phase::{PhaseReport, PhaseTimer};
use super::live::{executable, launches, testbed_failed};
use crate::cli::exit::Failure;
use crate::cli::output::{Output, note};
use crate::dev::layout::{BootstrapEntry, ClusterFile, Layout, NodeEntry};
use crate::dev::{randomness, store};

/// Replicas per shard.
const REPLICAS: u32 = 3;
/// Timeout of each phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Pause between two polls of the nodes or masters.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause between two polls of the nodes after a zone is lost, and the precision of its time.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between progress messages.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of concurrent chain changes.
const CHANGES_IN_FLIGHT_MAX: usize = 32;
/// The pause before a failed chain change is retried, for example while the masters have no leader.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Arguments of `catena jepsen scale`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The masters are real processes; the nodes are simulated and store no data. The phases are:
  start      all nodes start at once
  quiet      nothing changes
  reconnect  all nodes lose their connections at once
  change     every chain changes, and the leader is killed halfway through
  zone       only with --lose-zone: the leader and the nodes of its zone, one of three, go silent;
             the phase ends when the other members of every chain have a config without them

For each phase, reports the time until every node has the newest config, the messages and bytes
sent, the masters' CPU time, memory and connections, and the CPU time of the simulated nodes. The
leader's cores in the quiet phase are its idle load. Then reports the time until all chains served,
the size of the masters' state and the cost of one change. `catena jepsen crowd` is an alias.

Exit status:
  0  every node received every change
  1  a phase did not finish
  2  usage error

Examples:
  catena jepsen scale                       # 1,000 nodes, 10,000 chains; use an optimized build
  catena jepsen scale --nodes 100 --shards 1000 --output json
  catena jepsen scale --nodes 300 --shards 3000 --lose-zone 60")]
pub(crate) struct ScaleArgs {
    /// Number of simulated nodes, each with its own connection and subscription
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(3..=10_000))]
    nodes: u32,
    /// Number of shards, each with a chain of three members
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    shards: u32,
    /// Number of masters
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=7))]
    masters: u32,
    /// Length of the quiet phase in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Last phase to run
    #[arg(long, value_name = "PHASE", value_enum, default_value_t = Phase::Change)]
    until: Phase,
    /// Lose a zone after the quiet phase, instead of the later phases, and wait at most this long
    /// for every chain to serve; needs three masters
    #[arg(long, value_name = "SECONDS", conflicts_with = "until", value_parser = clap::value_parser!(u64).range(1..=3_600))]
    lose_zone: Option<u64>,
    /// Run the masters from this `catena` executable, such as an older release [default: the
    /// running one]
    #[arg(long, value_name = "FILE", value_parser = executable)]
    binary: Option<String>,
}

/// A phase of the test, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Phase {
    Start,
    Quiet,
    Reconnect,
    Change,
}

/// Runs the scale test. Exits with 0 only if every node received every change.
pub(crate) fn run(args: &ScaleArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    if args.lose_zone.is_some() && args.masters < REPLICAS {
        return Err(Failure::usage(
            "--lose-zone",
            "fewer than three masters cannot survive the loss of a zone",
            "omit --masters",
        ));
    }
    match testbed::enter().map_err(|why| testbed_failed(&why))? {
        testbed::Entered::Outside(status) => Ok(ExitCode::from(status)),
        testbed::Entered::Inside(sandbox) => {
            crate::cli::runtime::run_multi_threaded(crowd(args, &sandbox, output))
        }
    }
}

async fn crowd(
    args: &ScaleArgs,
    sandbox: &Sandbox,
    output: &mut Output,
) -> Result<ExitCode, Failure> {
    let layout = Layout::open(None)?;
    let members: Vec<Member> = (1..=u64::from(args.masters)).map(Member::Master).collect();
    let testbed = Testbed::new(sandbox, &members).await;
    let testbed = testbed.map_err(|why| testbed_failed(&why))?;
    let cluster = cluster(args, &testbed)?;
    store::create(&layout)?;
    for (member, mut launch) in launches(&layout, &cluster, None)? {
        if let (Some(binary), Some(program)) = (&args.binary, launch.cmd.first_mut()) {
            program.clone_from(binary);
        }
        let started = testbed.start(member, launch).await;
        started.map_err(|why| testbed_failed(&why))?;
    }
    let addrs: Vec<String> = cluster.masters.iter().map(|m| m.addr.to_string()).collect();
    let run = Run {
        args,
        testbed: &testbed,
        masters: Masters::new(addrs.clone(), cluster.cluster_id),
        addrs: addrs.clone(),
    };
    let ended = tokio::select! {
        phases = run.phases(|| FakeFleet::start(cluster.cluster_id, u64::from(args.nodes), addrs, layout.store_dir())) => phases,
        () = sandbox.stop_requested() => Err(failed("interrupted")),
    };
    for member in members {
        testbed.kill(member).await;
    }
    let (phases, state_size) = ended?;
    phase::write(output, &phases, &state_size)?;
    output.flush()?;
    let is_unfinished = phases.iter().any(PhaseReport::is_unfinished);
    Ok(ExitCode::from(u8::from(is_unfinished)))
}

fn cluster(args: &ScaleArgs, testbed: &Testbed) -> Result<ClusterFile, Failure> {
    let master = |id: u64| {
        let addresses = testbed.address(Member::Master(id));
        NodeEntry {
            id,
            addr: addresses.grpc,
            http: addresses.http,
            resp: None,
            etcd: None,
            zone: String::new(),
        }
    };
    let shards = usize::try_from(args.shards).unwrap_or(usize::MAX);
    let split_keys = even_split_keys(shards).map_err(|why| failed(&why.to_string()))?;
    let text = |key: &bytes::Bytes| String::from_utf8_lossy(key).into_owned();
    Ok(ClusterFile {
        secure: false,
        cluster_id: randomness::cluster_id()?,
        engine: "memory".to_owned(),
        masters: (1..=u64::from(args.masters)).map(master).collect(),
        nodes: Vec::new(),
        to_bootstrap: Some(BootstrapEntry {
            replicas: REPLICAS,
            nodes: args.nodes,
            split_keys: split_keys.iter().map(text).collect(),
            settings: false,
        }),
    })
}

struct Run<'a> {
    args: &'a ScaleArgs,
    testbed: &'a Testbed,
    masters: Masters,
    addrs: Vec<String>,
}

impl Run<'_> {
    async fn phases(
        &self,
        start: impl FnOnce() -> FakeFleet,
    ) -> Result<(Vec<PhaseReport>, StateSize), Failure> {
        self.leader().await?;
        let mut phases = Vec::new();
        note(&format!("starting {} nodes at once\n", self.args.nodes));
        let timer = PhaseTimer::start(self.testbed);
        let crowd = start();
        let serving_after = self.wait_until_converged(&crowd).await?;
        let start = timer.stop("start", self.testbed, &crowd);
        phases.push(start.with_serving_time(serving_after));
        if self.args.until == Phase::Start {
            return Ok((phases, self.state_size().await?));
        }

        let timer = PhaseTimer::start(self.testbed);
        tokio::time::sleep(Duration::from_secs(self.args.seconds)).await;
        phases.push(timer.stop("quiet", self.testbed, &crowd));
        if self.args.until == Phase::Quiet {
            return Ok((phases, self.state_size().await?));
        }

        if let Some(seconds) = self.args.lose_zone {
            let state_size = self.state_size().await?;
            phases.push(self.lose_zone(&crowd, Duration::from_secs(seconds)).await?);
            return Ok((phases, state_size));
        }

        note("disconnecting every node\n");
        let timer = PhaseTimer::start(self.testbed);
        crowd.disconnect_all();
        tokio::time::sleep(Duration::from_secs(self.args.seconds)).await;
        self.wait_until_converged(&crowd).await?;
        phases.push(timer.stop("reconnect", self.testbed, &crowd));
        if self.args.until == Phase::Reconnect {
            return Ok((phases, self.state_size().await?));
        }

        note("changing every chain, and killing the leader halfway through\n");
        for controller in catena_master::state::CONTROLLERS {
            let paused = self
                .masters
                .switch_controller(controller, true, PHASE_TIMEOUT);
            paused.await.map_err(|why| failed(&why.to_string()))?;
        }
        let timer = PhaseTimer::start(self.testbed);
        self.change_all().await?;
        self.wait_until_converged(&crowd).await?;
        phases.push(timer.stop("change", self.testbed, &crowd));
        Ok((phases, self.state_size().await?))
    }

    /// Silences the masters and nodes of the leader's zone, and waits until every chain serves.
    async fn lose_zone(&self, crowd: &FakeFleet, limit: Duration) -> Result<PhaseReport, Failure> {
        let zone = zone_of(self.leader().await?.1.master_id);
        note(&format!("silencing {zone}, with the leader\n"));
        let (timer, started_at) = (PhaseTimer::start(self.testbed), Instant::now());
        for id in (1..=u64::from(self.args.masters)).filter(|id| zone_of(*id) == zone) {
            self.testbed.stop(Member::Master(id));
        }
        let outage = ZoneOutage::begin(crowd, zone);
        loop {
            let is_known = outage.is_known_to_all();
            let blocked = u64::from(self.args.shards).saturating_sub(outage.repaired_chains());
            let is_healed = is_known && blocked == 0;
            if is_healed || started_at.elapsed() > limit {
                let report = timer.stop("zone", self.testbed, crowd);
                return Ok(if is_healed {
                    report
                } else {
                    // A chain whose head has the new config may still wait for another member.
                    report.with_blocked_chains(blocked.max(1))
                });
            }
            tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
        }
    }

    /// Measures the size of the masters' state.
    async fn state_size(&self) -> Result<StateSize, Failure> {
        let bytes = self.masters.backup(PHASE_TIMEOUT).await;
        let bytes = bytes.map_err(|why| failed(&why.to_string()))?;
        let backup = Backup::read(&bytes).map_err(|why| failed(&why.to_string()))?;
        measure(&backup.state).ok_or_else(|| failed("the masters' state has no chains"))
    }

    /// Removes the tail of every chain, and kills the leader halfway through.
    async fn change_all(&self) -> Result<(), Failure> {
        let (leader, status) = self.leader().await?;
        let chains = status.config.unwrap_or_default().chains;
        let half = chains.len() / 2;
        let changes = chains.iter().enumerate().map(|(at, chain)| async move {
            if at == half {
                self.testbed.kill(leader).await;
            }
            self.remove_tail(chain).await
        });
        let mut changes = futures::stream::iter(changes).buffer_unordered(CHANGES_IN_FLIGHT_MAX);
        let started_at = Instant::now();
        let mut reported_at = started_at;
        let mut done = 0_usize;
        while let Some(changed) = changes.next().await {
            changed?;
            done += 1;
            if reported_at.elapsed() > REPORT_INTERVAL {
                reported_at = Instant::now();
                note(&format!("  {done} of {} chains changed\n", chains.len()));
            }
        }
        let restarted = self.testbed.ensure_running(leader).await;
        restarted.map_err(|why| testbed_failed(&why))
    }

    async fn remove_tail(&self, chain: &wire::ChainConfig) -> Result<(), Failure> {
        let Some(tail) = chain.members.last() else {
            return Ok(());
        };
        let request = wire::ChangeChainRequest {
            shard_id: chain.shard_id,
            change: Some(wire::change_chain_request::Change::RemoveNodeId(
                tail.node_id,
            )),
            ..wire::ChangeChainRequest::default()
        };
        let started_at = Instant::now();
        loop {
            let why = match self
                .masters
                .change_chain(request.clone(), PHASE_TIMEOUT)
                .await
            {
                // `NoSuch` means that an earlier attempt succeeded, but its response was lost with
                // the leader.
                Ok(_) | Err(Error::Failed(catena_client::Cause::NoSuch(_))) => return Ok(()),
                Err(why) => why,
            };
            if started_at.elapsed() > PHASE_TIMEOUT {
                return Err(failed(&format!(
                    "cannot change shard {}: {why}",
                    chain.shard_id
                )));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Waits for a leader, and returns it with its status.
    async fn leader(&self) -> Result<(Member, wire::MasterStatusResponse), Failure> {
        let started_at = Instant::now();
        while started_at.elapsed() < PHASE_TIMEOUT {
            for (id, addr) in (1..).zip(&self.addrs) {
                if let Ok(ProcessStatus::Master(status)) =
                    status_at(addr, Duration::from_secs(10)).await
                    && status.role == "leader"
                {
                    return Ok((Member::Master(id), *status));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(failed("the masters have no leader"))
    }

    /// Waits until every chain serves, and every node has the leader's newest config. Returns the
    /// time until every chain served.
    async fn wait_until_converged(&self, crowd: &FakeFleet) -> Result<Duration, Failure> {
        let started_at = Instant::now();
        let mut serving_after = None;
        let mut reported_at = started_at;
        loop {
            let (oldest, latest) = crowd.versions();
            let serving = crowd.serving();
            if serving == u64::from(self.args.shards)
                && let serving_after = *serving_after.get_or_insert(started_at.elapsed())
                && oldest == latest
            {
                let (_, status) = self.leader().await?;
                let position = status.config.and_then(|config| config.position);
                let newest = position.map_or(0, |position| position.version);
                if crowd.versions().0.get() >= newest {
                    return Ok(serving_after);
                }
            }
            if started_at.elapsed() > PHASE_TIMEOUT {
                return Err(failed(&format!(
                    "after {PHASE_TIMEOUT:?}, {serving} of {} chains are serving, and nodes \
                     have config versions {oldest} to {latest}",
                    self.args.shards
                )));
            }
            if reported_at.elapsed() > REPORT_INTERVAL {
                reported_at = Instant::now();
                note(&format!(
                    "  {serving} chains are serving; nodes have config versions {oldest} to {latest}\n"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn failed(why: &str) -> Failure {
    Failure::local(
        "jepsen scale",
        why,
        "use fewer nodes or shards, or check for other load on this machine",
    )
}
