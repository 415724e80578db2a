//! Begins and ends what was planned, each fault by itself, and leaves everything healed.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: waits for the time of a fault, moves folders"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_client::Masters;
use catena_proto::ids::ClusterId;
use catena_proto::wire;
use catena_proto::wire::change_chain_request::Change;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::Instant;

use super::chain_health::ChainHealth;
use super::{Fault, Kind, Planned, disk};
use crate::live::disks::FaultyDisk;
use crate::live::testbed::{Member, NetFaultHandle, Testbed};

/// How long a node may take to leave when it is asked to.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long one answer of the masters is waited for.
const MASTERS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long anything may take that has to happen by itself. Long: the machine may be crowded, and only a cluster that
/// is stuck needs all of it.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause between two looks at the cluster.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// What faults are carried out with.
#[derive(Debug)]
pub struct FaultContext<'a> {
    /// Hosts and processes.
    pub lab: &'a Testbed,
    /// The cluster's name, for operators' commands.
    pub cluster: ClusterId,
    /// The snapshot store's folder.
    pub store: Option<PathBuf>,
    /// The folder of each process.
    pub dirs: BTreeMap<Member, PathBuf>,
    /// Those of these folders that are faulty disks.
    pub disks: BTreeMap<Member, FaultyDisk>,
}

/// What happened to a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It begins.
    Begins,
    /// It is over, and so is its repair.
    Ends,
    /// It was left out, or only a part of it was done, for this reason.
    LeftOut(String),
    /// The cluster did not do what it must after such a fault.
    Finding(String),
}

/// What is told of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultEvent {
    /// The fault's place in the plan.
    pub number: usize,
    /// Its kind.
    pub kind: Kind,
    /// What happened.
    pub phase: Phase,
    /// The fault in words.
    pub text: String,
}

/// Carries a plan out, from now on. When `stop` is ready, whatever is under way is ended at once.
///
/// Returns when everything is healed and every process runs again.
pub async fn execute(
    planned: &[Planned],
    tools: &FaultContext<'_>,
    stop: impl Future<Output = ()>,
    told: impl Fn(FaultEvent),
) {
    let (hurry, hurried) = watch::channel(false);
    let (began, told) = (Instant::now(), &told);
    let all = planned.iter().enumerate().map(|(number, planned)| {
        let tell = move |phase| {
            told(FaultEvent {
                number,
                kind: planned.fault.kind,
                phase,
                text: planned.fault.to_string(),
            });
        };
        let run = Run {
            tools,
            fault: &planned.fault,
            hurried: hurried.clone(),
            tell,
        };
        run.execute(began + planned.at, planned.lasts)
    });
    let mut all = std::pin::pin!(join_all(all));
    tokio::select! {
        _ = &mut all => {}
        () = stop => {
            hurry.send_replace(true);
            all.await;
        }
    }
    heal(tools).await;
}

/// Ends what may be left of any fault. Nothing should be; but a run must not go on with half a fault in force.
async fn heal(tools: &FaultContext<'_>) {
    // A tool that refuses now has been told of already, by the fault that it could not end.
    let _ = tools.lab.heal_all().await;
    for disk in tools.disks.values() {
        disk.heal();
    }
    for member in tools.lab.members() {
        tools.lab.resume(member);
        let _ = tools.lab.ensure_running(member).await;
    }
}

/// What has to be ended, and what that takes.
#[derive(Debug, Default)]
enum UnderWay {
    #[default]
    Nothing,
    Hindered(NetFaultHandle),
    /// The store lies there meanwhile.
    StoreMoved(PathBuf),
    /// The victim left the chains of these shards.
    Removed(Vec<u64>),
    Disk(disk::UnderWay),
}

/// One fault on its way.
struct Run<'a, T> {
    tools: &'a FaultContext<'a>,
    fault: &'a Fault,
    hurried: watch::Receiver<bool>,
    tell: T,
}

impl<T: Fn(Phase)> Run<'_, T> {
    async fn execute(mut self, at: Instant, lasts: Duration) {
        self.pause_until(at).await;
        if *self.hurried.borrow() {
            return;
        }
        (self.tell)(Phase::Begins);
        let until = Instant::now() + lasts;
        match self.begin(until).await {
            Ok(under_way) => {
                self.pause_until(until).await;
                if let Err(why) = self.end(under_way).await {
                    (self.tell)(Phase::LeftOut(why));
                }
            }
            Err(why) => (self.tell)(Phase::LeftOut(why)),
        }
        (self.tell)(Phase::Ends);
    }

    /// Returns at that time, or at once when the run is to end.
    async fn pause_until(&mut self, at: Instant) {
        tokio::select! {
            () = tokio::time::sleep_until(at) => {}
            // The sender lives as long as all faults do.
            _ = self.hurried.wait_for(|hurried| *hurried) => {}
        }
    }

    async fn begin(&mut self, until: Instant) -> Result<UnderWay, String> {
        let (testbed, victims) = (self.tools.lab, &self.fault.victims);
        match self.fault.kind {
            Kind::Kill | Kind::MastersDead => testbed.kill_all(victims).await,
            Kind::PowerCut => disk::cut_power(self.tools, victims).await,
            Kind::Stop => victims.iter().for_each(|victim| testbed.stop(*victim)),
            Kind::RollingRestart => self.restart_each(until).await,
            Kind::Churn => return self.remove().await.map(UnderWay::Removed),
            Kind::StoreGone => return self.move_store().map(UnderWay::StoreMoved),
            Kind::Partition | Kind::OneWay | Kind::Loss | Kind::Delay | Kind::Bandwidth => {
                let hindered = testbed.inject(self.fault.troubles.clone()).await;
                return hindered.map(UnderWay::Hindered).map_err(words);
            }
            Kind::Clock => self.set_clocks(self.fault.ahead_s)?,
            Kind::DiskFull
            | Kind::DiskSlow
            | Kind::DiskHangs
            | Kind::DiskFails
            | Kind::DiskLies
            | Kind::BitFlip
            | Kind::Emptied
            | Kind::OldDisk => {
                let begun = disk::begin(self.tools, self.fault).await;
                return begun.map(UnderWay::Disk);
            }
        }
        Ok(UnderWay::Nothing)
    }

    async fn end(&mut self, under_way: UnderWay) -> Result<(), String> {
        let (testbed, victims) = (self.tools.lab, &self.fault.victims);
        match under_way {
            UnderWay::Hindered(hindrance) => return testbed.heal(hindrance).await.map_err(words),
            UnderWay::StoreMoved(aside) => return self.bring_store_back(&aside),
            UnderWay::Removed(shards) => return self.bring_back(shards).await,
            UnderWay::Disk(begun) => return disk::end(self.tools, self.fault, begun).await,
            UnderWay::Nothing => {}
        }
        match self.fault.kind {
            Kind::Stop => victims.iter().for_each(|victim| testbed.resume(*victim)),
            Kind::Clock => self.set_clocks(0)?,
            Kind::PowerCut => self.come_back_without_masters().await?,
            _ => {}
        }
        start(testbed, victims).await
    }

    fn set_clocks(&self, ahead_s: i64) -> Result<(), String> {
        let mut victims = self.fault.victims.iter();
        victims.try_for_each(|victim| self.tools.lab.set_clock(*victim, ahead_s).map_err(words))
    }

    /// The nodes alone have to serve again, from what is on their own disks (FAULTS 9).
    async fn come_back_without_masters(&self) -> Result<(), String> {
        disk::restore_power(self.tools);
        let (nodes, _): (Vec<Member>, Vec<Member>) = self
            .fault
            .victims
            .iter()
            .partition(|m| matches!(m, Member::Node(_)));
        start(self.tools.lab, &nodes).await?;
        if !self.until(ChainHealth::all_serve).await {
            let chain_health = ChainHealth::new(self.tools.lab).await;
            (self.tell)(Phase::Finding(format!(
                "{PATIENCE:?} after all nodes had their power back, not every chain serves without masters: {chain_health:?}"
            )));
        }
        Ok(())
    }

    /// Looks at the cluster until it looks right; `false` if it does not in time. Nobody waits for it when the run is
    /// to end.
    async fn until(&self, right: impl Fn(&ChainHealth) -> bool) -> bool {
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            if *self.hurried.borrow() || right(&ChainHealth::new(self.tools.lab).await) {
                return true;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        false
    }

    /// One after the other, each when all chains serve again, as an operator upgrades a cluster.
    async fn restart_each(&self, until: Instant) {
        let before = ChainHealth::new(self.tools.lab).await;
        for victim in &self.fault.victims {
            if Instant::now() > until || *self.hurried.borrow() {
                return;
            }
            let left = self.tools.lab.terminate(*victim, LEAVE_TIMEOUT).await;
            if !left.is_some_and(|status| status.success()) {
                (self.tell)(Phase::Finding(format!(
                    "{victim} was asked to leave and did not within {LEAVE_TIMEOUT:?}: {left:?}"
                )));
            }
            // The end starts whoever does not run.
            let _ = self.tools.lab.ensure_running(*victim).await;
            let whole = |now: &ChainHealth| now.all_serve() && now.is_as_long_as(&before);
            if !self.until(whole).await {
                let now = ChainHealth::new(self.tools.lab).await;
                (self.tell)(Phase::Finding(format!(
                    "{PATIENCE:?} after {victim} was restarted, not every chain is whole again: {now:?}"
                )));
                return;
            }
        }
    }

    fn masters(&self) -> Masters {
        let members = self.tools.lab.members();
        let masters = members.filter(|m| matches!(m, Member::Master(_)));
        let addrs = masters.map(|m| self.tools.lab.address(m).grpc.to_string());
        Masters::new(addrs.collect(), self.tools.cluster)
    }

    async fn change(&self, shard_id: u64, change: Change) -> Result<(), String> {
        let request = wire::ChangeChainRequest {
            shard_id,
            change: Some(change),
            ..Default::default()
        };
        let changed = self.masters().change_chain(request, MASTERS_TIMEOUT).await;
        changed.map(|_| ()).map_err(words)
    }

    /// Takes the victim out of all its chains; those that refuse keep it.
    async fn remove(&self) -> Result<Vec<u64>, String> {
        let Some(Member::Node(node)) = self.fault.victims.first() else {
            return Err("only nodes are in chains".into());
        };
        let chain_health = ChainHealth::new(self.tools.lab).await;
        let chains = chain_health.chains.iter();
        let chains = chains.filter(|chain| chain.members.len() > 1 && chain.members.contains(node));
        let (mut removed, mut refused) = (Vec::new(), String::from("it is in no chain"));
        for chain in chains {
            match self.change(chain.shard, Change::RemoveNodeId(*node)).await {
                Ok(()) => removed.push(chain.shard),
                Err(why) => refused = why,
            }
        }
        if removed.is_empty() {
            return Err(refused);
        }
        Ok(removed)
    }

    async fn bring_back(&self, shards: Vec<u64>) -> Result<(), String> {
        let Some(Member::Node(node)) = self.fault.victims.first() else {
            return Ok(());
        };
        for shard in shards {
            let deadline = Instant::now() + PATIENCE;
            while let Err(why) = self.change(shard, Change::AddNodeId(*node)).await {
                // An answer may have been lost, and the control loop may have been quicker.
                if ChainHealth::new(self.tools.lab).await.has(shard, *node) {
                    break;
                }
                if Instant::now() > deadline || *self.hurried.borrow() {
                    return Err(format!("node {node} was not added again: {why}"));
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
        Ok(())
    }

    /// Puts a file where the store's folder was, so that nobody can make a new one.
    fn move_store(&self) -> Result<PathBuf, String> {
        let store = self.tools.store.as_deref().ok_or("there is no store")?;
        let aside = store.with_extension("gone");
        let moved = std::fs::rename(store, &aside).and_then(|()| std::fs::write(store, "gone"));
        moved.map_err(words).map(|()| aside)
    }

    fn bring_store_back(&self, aside: &Path) -> Result<(), String> {
        let store = self.tools.store.as_deref().ok_or("there is no store")?;
        let moved = std::fs::remove_file(store).and_then(|()| std::fs::rename(aside, store));
        moved.map_err(words)
    }
}

/// Starts all that do not run, and says which did not start.
pub(super) async fn start(testbed: &Testbed, members: &[Member]) -> Result<(), String> {
    for member in members {
        let started = testbed.ensure_running(*member).await;
        started.map_err(|why| format!("{member} was not started again: {why}"))?;
    }
    Ok(())
}

pub(super) fn words(why: impl std::fmt::Display) -> String {
    why.to_string()
}
