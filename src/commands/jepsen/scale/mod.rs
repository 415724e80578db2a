//! `catena jepsen crowd`: what the masters need for a thousand nodes and ten thousand chains.

mod phase;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use catena_client::{Error, Masters, ProcessStatus, status_at};
use catena_jepsen::live::testbed::{self, Member, Sandbox, Testbed};
use catena_jepsen::scale::FakeFleet;
use catena_master::backup::Backup;
use catena_master::size::{StateSize, measure};
use catena_master::state::bootstrap::even_split_keys;
use catena_proto::wire;
use futures::StreamExt;

use self::phase::{Part, Watch};
use super::live::{in_lab, launches};
use crate::cli::exit::Failure;
use crate::cli::output::{Output, note};
use crate::dev::layout::{BootstrapEntry, ClusterFile, Layout, NodeEntry};
use crate::dev::{randomness, store};

/// Members of each chain.
const REPLICAS: u32 = 3;
/// One part of the run may take so long.
const PART_WITHIN: Duration = Duration::from_secs(15 * 60);
/// How often the crowd is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How often the progress is told.
const TELL_EVERY: Duration = Duration::from_secs(10);
/// Changes that are asked for at once.
const CHANGES_AT_ONCE: usize = 32;
/// The pause before a change is asked for again, while the masters have no leader.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// Arguments of `catena jepsen crowd`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Parts: all nodes start at once; nothing happens; all lose their connections at once; every chain changes, and the
leader is killed half way through. For each: the time until every node has the newest config, messages and bytes,
the masters' processor time, memory and connections. Then what the masters' state weighs, and one change of it.

Examples:
  catena jepsen crowd                              1,000 nodes, 10,000 chains; in a release build
  catena jepsen crowd --nodes 100 --shards 1000 --output json

Exit status: 0 if every node had every change in the end, 1 if not, 2 wrong usage.")]
pub(crate) struct CrowdArgs {
    /// Nodes, each with a connection and a subscription of its own
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(3..=8_000))]
    nodes: u32,
    /// Chains of three members
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    shards: u32,
    /// Masters
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=7))]
    masters: u32,
    /// How long the quiet part is
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
}

/// Runs it; the exit status says whether everybody had everything in the end.
pub(crate) fn run(args: &CrowdArgs, output: &mut Output) -> Result<ExitCode, Failure> {
    match testbed::enter().map_err(|why| in_lab(&why))? {
        testbed::Entered::Outside(status) => Ok(ExitCode::from(status)),
        testbed::Entered::Inside(sandbox) => {
            crate::cli::runtime::run_multi_threaded(crowd(args, &sandbox, output))
        }
    }
}

async fn crowd(
    args: &CrowdArgs,
    sandbox: &Sandbox,
    output: &mut Output,
) -> Result<ExitCode, Failure> {
    let layout = Layout::open(None)?;
    let members: Vec<Member> = (1..=u64::from(args.masters)).map(Member::Master).collect();
    let lab = Testbed::new(sandbox, &members).await;
    let lab = lab.map_err(|why| in_lab(&why))?;
    let cluster = cluster(args, &lab)?;
    store::make(&layout)?;
    for (member, launch) in launches(&layout, &cluster, None)? {
        let started = lab.start(member, launch).await;
        started.map_err(|why| in_lab(&why))?;
    }
    let addrs: Vec<String> = cluster.masters.iter().map(|m| m.addr.to_string()).collect();
    let run = Run {
        args,
        lab: &lab,
        masters: Masters::new(addrs.clone(), cluster.cluster_id),
        addrs: addrs.clone(),
    };
    let ended = tokio::select! {
        parts = run.parts(|| FakeFleet::start(cluster.cluster_id, u64::from(args.nodes), addrs, layout.store_dir())) => parts,
        () = sandbox.stop_requested() => Err(failed("it was stopped")),
    };
    for member in members {
        lab.kill(member).await;
    }
    let (parts, weight) = ended?;
    phase::write(output, &parts, &weight)?;
    output.flush()?;
    Ok(ExitCode::SUCCESS)
}

fn cluster(args: &CrowdArgs, lab: &Testbed) -> Result<ClusterFile, Failure> {
    let master = |id: u64| {
        let addresses = lab.address(Member::Master(id));
        NodeEntry {
            id,
            addr: addresses.grpc,
            http: addresses.http,
            zone: String::new(),
        }
    };
    let shards = usize::try_from(args.shards).unwrap_or(usize::MAX);
    let split_keys = even_split_keys(shards).map_err(|why| failed(&why.to_string()))?;
    let text = |key: &bytes::Bytes| String::from_utf8_lossy(key).into_owned();
    Ok(ClusterFile {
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
    args: &'a CrowdArgs,
    lab: &'a Testbed,
    masters: Masters,
    addrs: Vec<String>,
}

impl Run<'_> {
    async fn parts(
        &self,
        start: impl FnOnce() -> FakeFleet,
    ) -> Result<(Vec<Part>, StateSize), Failure> {
        self.leader().await?;
        let mut parts = Vec::new();
        note(&format!("{} nodes start at once\n", self.args.nodes));
        let watch = Watch::start(self.lab);
        let crowd = start();
        self.settled(&crowd).await?;
        parts.push(watch.stop("start", self.lab, &crowd));

        let watch = Watch::start(self.lab);
        tokio::time::sleep(Duration::from_secs(self.args.seconds)).await;
        parts.push(watch.stop("quiet", self.lab, &crowd));

        note("every node loses its connection\n");
        let watch = Watch::start(self.lab);
        crowd.disconnect_all();
        tokio::time::sleep(Duration::from_secs(self.args.seconds)).await;
        self.settled(&crowd).await?;
        parts.push(watch.stop("reconnect", self.lab, &crowd));

        note("every chain changes, and the leader is killed half way through\n");
        for controller in catena_master::state::CONTROLLERS {
            let paused = self
                .masters
                .switch_controller(controller, true, PART_WITHIN);
            paused.await.map_err(|why| failed(&why.to_string()))?;
        }
        let watch = Watch::start(self.lab);
        self.change_all().await?;
        self.settled(&crowd).await?;
        parts.push(watch.stop("change", self.lab, &crowd));
        Ok((parts, self.weight().await?))
    }

    /// What the masters' state weighs in the end.
    async fn weight(&self) -> Result<StateSize, Failure> {
        let bytes = self.masters.backup(PART_WITHIN).await;
        let bytes = bytes.map_err(|why| failed(&why.to_string()))?;
        let backup = Backup::read(&bytes).map_err(|why| failed(&why.to_string()))?;
        measure(&backup.state).ok_or_else(|| failed("the masters' state has no chains"))
    }

    /// Takes the tail out of every chain.
    async fn change_all(&self) -> Result<(), Failure> {
        let (leader, status) = self.leader().await?;
        let chains = status.config.unwrap_or_default().chains;
        let half = chains.len() / 2;
        let changes = chains.iter().enumerate().map(|(at, chain)| async move {
            if at == half {
                self.lab.kill(leader).await;
            }
            self.shorten(chain).await
        });
        let mut changes = futures::stream::iter(changes).buffer_unordered(CHANGES_AT_ONCE);
        let began = Instant::now();
        let mut told = began;
        let mut done = 0_usize;
        while let Some(changed) = changes.next().await {
            changed?;
            done += 1;
            if told.elapsed() > TELL_EVERY {
                told = Instant::now();
                note(&format!("  {done} of {} chains changed\n", chains.len()));
            }
        }
        let restarted = self.lab.ensure_running(leader).await;
        restarted.map_err(|why| in_lab(&why))
    }

    async fn shorten(&self, chain: &wire::ChainConfig) -> Result<(), Failure> {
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
        let began = Instant::now();
        loop {
            let why = match self
                .masters
                .change_chain(request.clone(), PART_WITHIN)
                .await
            {
                // Gone already: an answer was lost with the leader.
                Ok(_) | Err(Error::Failed(catena_client::Cause::NoSuch(_))) => return Ok(()),
                Err(why) => why,
            };
            if began.elapsed() > PART_WITHIN {
                return Err(failed(&format!(
                    "shard {} does not change: {why}",
                    chain.shard_id
                )));
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    /// The leader, and what it says of itself.
    async fn leader(&self) -> Result<(Member, wire::MasterStatusResponse), Failure> {
        let began = Instant::now();
        while began.elapsed() < PART_WITHIN {
            for (id, addr) in (1..).zip(&self.addrs) {
                if let Ok(ProcessStatus::Master(status)) =
                    status_at(addr, Duration::from_secs(10)).await
                    && status.role == "leader"
                {
                    return Ok((Member::Master(id), *status));
                }
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Err(failed("the masters have no leader"))
    }

    /// Waits until every chain serves, and every node has the leader's newest config.
    async fn settled(&self, crowd: &FakeFleet) -> Result<(), Failure> {
        let began = Instant::now();
        let mut told = began;
        loop {
            let (least, most) = crowd.versions();
            let serving = crowd.serving();
            if serving == u64::from(self.args.shards) && least == most {
                let (_, status) = self.leader().await?;
                let position = status.config.and_then(|config| config.position);
                let newest = position.map_or(0, |position| position.version);
                if crowd.versions().0.get() >= newest {
                    return Ok(());
                }
            }
            if began.elapsed() > PART_WITHIN {
                return Err(failed(&format!(
                    "after {PART_WITHIN:?} {serving} of {} chains serve, and nodes hold versions {least} to {most}",
                    self.args.shards
                )));
            }
            if told.elapsed() > TELL_EVERY {
                told = Instant::now();
                note(&format!(
                    "  {serving} chains serve, nodes hold versions {least} to {most}\n"
                ));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

fn failed(why: &str) -> Failure {
    Failure::local(
        "measuring the masters",
        why,
        "ask for fewer nodes or shards, or look at what else runs on this machine",
    )
}
