//! Executes a fault schedule. Each fault starts and ends independently, and everything is healed at
//! the end.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: waits for scheduled times and moves directories"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_proto::ids::ClusterId;
use catena_proto::wire;
use catena_proto::wire::change_chain_request::Change;
use futures::future::join_all;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::chain_health::ChainHealth;
use super::disk_loss::{self, Outcome};
use super::heal_bound::{Activity, HealCheck};
use super::merge::Merge;
use super::{Fault, Kind, Planned, disk, split};
use crate::live::disks::FaultyDisk;
use crate::live::testbed::{Member, NetFaultHandle, Testbed};

/// Time that a node has for a graceful shutdown.
pub(in crate::live) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of one request to the masters.
pub(super) const MASTERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that the cluster has to recover on its own. It is generous because the machine may be busy;
/// only a stuck cluster uses all of it.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between polls of the cluster.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The cluster resources that faults act on.
#[derive(Debug)]
pub struct FaultContext<'a> {
    /// The testbed with the hosts and processes.
    pub lab: &'a Testbed,
    /// The cluster id, for admin requests.
    pub cluster: ClusterId,
    /// The snapshot store's directory, if there is one.
    pub store: Option<PathBuf>,
    /// The data directory of each process.
    pub dirs: BTreeMap<Member, PathBuf>,
    /// The faulty disks mounted on some of the data directories.
    pub disks: BTreeMap<Member, FaultyDisk>,
}

/// The stage or outcome of a fault that a [`FaultEvent`] reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The fault starts.
    Begins,
    /// The fault has ended and has been healed.
    Ends,
    /// The fault was skipped, entirely or in part, for this reason.
    LeftOut(String),
    /// The cluster did not recover from the fault as required.
    Finding(String),
}

/// A progress event of one fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultEvent {
    /// The fault's index in the schedule.
    pub number: usize,
    /// The kind of fault.
    pub kind: Kind,
    /// The stage that the fault has reached.
    pub phase: Phase,
    /// A description of the fault.
    pub text: String,
}

/// Executes a schedule, starting now. When `stop` resolves, active faults end at once.
///
/// Returns after all faults are healed and every process is running again.
pub async fn execute(
    planned: &[Planned],
    context: &FaultContext<'_>,
    stop: impl Future<Output = ()>,
    on_event: impl Fn(FaultEvent),
) {
    let (stop_sender, stopping) = watch::channel(false);
    let (began, on_event) = (Instant::now(), &on_event);
    let (activity, disk_loss) = (&Activity::default(), &Mutex::new(()));
    let all = planned.iter().enumerate().map(|(number, planned)| {
        let run = Execution {
            context,
            activity,
            disk_loss,
            fault: &planned.fault,
            stopping: stopping.clone(),
            number,
            text: planned.fault.to_string(),
            on_event,
        };
        run.execute(began + planned.at, planned.lasts)
    });
    let mut all = std::pin::pin!(join_all(all));
    tokio::select! {
        _ = &mut all => {}
        () = stop => {
            stop_sender.send_replace(true);
            all.await;
        }
    }
    heal(context).await;
}

/// Clears any leftovers of faults. There should be none, but the run must not continue with a fault
/// half active.
async fn heal(context: &FaultContext<'_>) {
    // The fault that could not be healed has already reported the error.
    let _ = context.lab.heal_all().await;
    for disk in context.disks.values() {
        disk.heal();
    }
    for member in context.lab.members() {
        context.lab.resume(member);
        let _ = context.lab.ensure_running(member).await;
    }
}

/// The state needed to end an active fault.
#[derive(Debug, Default)]
enum Active {
    #[default]
    Nothing,
    Network(NetFaultHandle),
    /// The temporary location of the snapshot store.
    StoreMoved(PathBuf),
    /// The shards from whose chains the victim was removed.
    Removed(Vec<u64>),
    Disk(disk::Active),
}

/// The execution of one fault.
struct Execution<'a, T> {
    context: &'a FaultContext<'a>,
    activity: &'a Activity,
    disk_loss: &'a Mutex<()>,
    fault: &'a Fault,
    stopping: watch::Receiver<bool>,
    /// The fault's index in the schedule, and its description.
    number: usize,
    text: String,
    on_event: T,
}

impl<T: Fn(FaultEvent)> Execution<'_, T> {
    fn report(&self, phase: Phase) {
        (self.on_event)(FaultEvent {
            number: self.number,
            kind: self.fault.kind,
            phase,
            text: self.text.clone(),
        });
    }

    async fn execute(mut self, at: Instant, lasts: Duration) {
        self.pause_until(at).await;
        if *self.stopping.borrow() {
            return;
        }
        // These faults take as long as the cluster needs, and two at once would destroy two disks.
        let _alone = match self.fault.kind {
            kind if kind.is_on_request() => Some(self.disk_loss.lock().await),
            _ => None,
        };
        let _active = self.activity.begin(self.fault.kind);
        let check = HealCheck::prepare(self.context.lab, self.activity, self.fault, lasts).await;
        if let Some(required) = check.as_ref().and_then(HealCheck::requirement) {
            self.text = format!("{}; {required}", self.text);
        }
        self.report(Phase::Begins);
        if let Err(why) = Box::pin(self.inject(check, Instant::now() + lasts)).await {
            self.report(Phase::LeftOut(why));
        }
        self.report(Phase::Ends);
    }

    /// Begins the fault, and heals it at `until`.
    async fn inject(&mut self, check: Option<HealCheck<'_>>, until: Instant) -> Result<(), String> {
        let mut merge = None;
        if Kind::MERGES.contains(&self.fault.kind) {
            merge = Some(Merge::begin(self.context, self.fault, || self.is_past(until)).await?);
        }
        let alone = self.activity.alone();
        let active = self.begin(until).await?;
        if let Some(check) = check
            && let Some(finding) = check.run(|| *self.stopping.borrow()).await
        {
            self.report(Phase::Finding(finding));
        }
        self.pause_until(until).await;
        let Some(merge) = merge else {
            return self.end(active).await;
        };
        if matches!(self.fault.victims.first(), Some(Member::Master(_))) {
            let is_disturbed = || alone != Some(self.activity.begun());
            if !self.until(|now| merge.serves(now) || is_disturbed()).await {
                self.report_stuck("the keys of a merge are not served without masters")
                    .await;
            }
        }
        self.end(active).await?;
        self.complete(merge).await
    }

    /// Waits for the end of a merge whose victims are healed.
    async fn complete(&self, merge: Merge) -> Result<(), String> {
        let alone = self.activity.alone();
        if !self.until(|now| merge.is_complete(now)).await {
            if alone == Some(self.activity.begun()) {
                self.report_stuck("the merge is not complete").await;
            }
            return Err(format!("the merge took more than {RECOVERY_TIMEOUT:?}"));
        }
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        merge.end(self.context, || self.is_past(deadline)).await
    }

    async fn report_stuck(&self, what: &str) {
        let now = ChainHealth::new(self.context.lab).await;
        let finding = format!("{what} after {RECOVERY_TIMEOUT:?}: {now:?}");
        self.report(Phase::Finding(finding));
    }

    /// Returns true after `deadline`, or if the run is stopping.
    fn is_past(&self, deadline: Instant) -> bool {
        Instant::now() > deadline || *self.stopping.borrow()
    }

    /// Sleeps until `at`, or until the run is stopping.
    async fn pause_until(&mut self, at: Instant) {
        tokio::select! {
            () = tokio::time::sleep_until(at) => {}
            // The sender outlives all faults.
            _ = self.stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    async fn begin(&mut self, until: Instant) -> Result<Active, String> {
        let (testbed, victims) = (self.context.lab, &self.fault.victims);
        match self.fault.kind {
            Kind::Merge => {}
            Kind::Kill | Kind::MergeKill | Kind::MastersDead => testbed.kill_all(victims).await,
            Kind::PowerCut => disk::cut_power(self.context, victims).await,
            Kind::Stop | Kind::MergeStop | Kind::HostStop => {
                victims.iter().for_each(|victim| testbed.stop(*victim));
            }
            Kind::HostDiskHangs | Kind::MasterDiskHangs | Kind::MasterDiskSlow => {
                disk::impair_all(self.context, self.fault)?;
            }
            Kind::RollingRestart => self.restart_each(until).await,
            Kind::OutageThenDisk | Kind::RollingReplace => Box::pin(self.lose_disks()).await?,
            Kind::Churn => return self.remove().await.map(Active::Removed),
            Kind::StoreGone => return self.move_store().map(Active::StoreMoved),
            Kind::Partition
            | Kind::MergePartition
            | Kind::OneWay
            | Kind::Loss
            | Kind::Delay
            | Kind::Bandwidth
            | Kind::Pattern => {
                let injected = testbed.inject(self.fault.net_faults.clone()).await;
                return injected.map(Active::Network).map_err(error_text);
            }
            Kind::Clock => self.set_clocks(self.fault.ahead_s)?,
            Kind::Split | Kind::SplitKill => {
                let is_late = || self.is_past(until);
                Box::pin(split::begin(self.context, self.fault, is_late)).await?;
            }
            Kind::DiskFull
            | Kind::DiskSlow
            | Kind::DiskHangs
            | Kind::DiskFails
            | Kind::DiskLies
            | Kind::BitFlip
            | Kind::Emptied
            | Kind::OldDisk => {
                let begun = disk::begin(self.context, self.fault).await;
                return begun.map(Active::Disk);
            }
        }
        Ok(Active::Nothing)
    }

    async fn end(&mut self, active: Active) -> Result<(), String> {
        let (testbed, victims) = (self.context.lab, &self.fault.victims);
        match active {
            Active::Network(handle) => return testbed.heal(handle).await.map_err(error_text),
            Active::StoreMoved(moved_to) => return self.restore_store(&moved_to),
            Active::Removed(shards) => return self.add_back(shards).await,
            Active::Disk(begun) => return disk::end(self.context, self.fault, begun).await,
            Active::Nothing => {}
        }
        match self.fault.kind {
            Kind::Stop | Kind::MergeStop | Kind::HostStop => {
                victims.iter().for_each(|victim| testbed.resume(*victim))
            }
            kind if kind.hits_master_disks() => disk::heal_all(self.context, victims),
            Kind::Clock => self.set_clocks(0)?,
            Kind::PowerCut => self.restart_without_masters().await?,
            _ => {}
        }
        start(testbed, victims).await
    }

    async fn lose_disks(&self) -> Result<(), String> {
        let is_stopping = || *self.stopping.borrow();
        let outcome = match self.fault.kind {
            Kind::OutageThenDisk => {
                disk_loss::after_outage(self.context, self.fault, is_stopping).await?
            }
            _ => disk_loss::replace_each(self.context, self.fault, is_stopping).await?,
        };
        if let Outcome::Finding(finding) = outcome {
            self.report(Phase::Finding(finding));
        }
        Ok(())
    }

    fn set_clocks(&self, ahead_s: i64) -> Result<(), String> {
        let mut victims = self.fault.victims.iter();
        victims.try_for_each(|victim| {
            self.context
                .lab
                .set_clock(*victim, ahead_s)
                .map_err(error_text)
        })
    }

    /// Restarts only the nodes, which must serve again from their own disks, without masters.
    async fn restart_without_masters(&self) -> Result<(), String> {
        disk::restore_power(self.context);
        let (nodes, _): (Vec<Member>, Vec<Member>) = self
            .fault
            .victims
            .iter()
            .partition(|m| matches!(m, Member::Node(_)));
        start(self.context.lab, &nodes).await?;
        if !self.until(ChainHealth::all_serve).await {
            let chain_health = ChainHealth::new(self.context.lab).await;
            self.report(Phase::Finding(format!(
                "not every chain serves without masters {RECOVERY_TIMEOUT:?} after power returned to \
                 all nodes: {chain_health:?}"
            )));
        }
        Ok(())
    }

    /// Polls the cluster until `condition` holds. Returns false on timeout, and true at once if the
    /// run is stopping.
    async fn until(&self, condition: impl Fn(&ChainHealth) -> bool) -> bool {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while Instant::now() < deadline {
            if *self.stopping.borrow() || condition(&ChainHealth::new(self.context.lab).await) {
                return true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Restarts the nodes one at a time, waiting for all chains to recover in between, as in an
    /// upgrade.
    async fn restart_each(&self, until: Instant) {
        let before = ChainHealth::new(self.context.lab).await;
        for victim in &self.fault.victims {
            if self.is_past(until) {
                return;
            }
            let begun = self.activity.begun();
            // A node may have exited at the very end of a disk fault. The final checks judge that.
            let was_running = self.context.lab.pid(*victim).is_some();
            let exit = self.context.lab.terminate(*victim, SHUTDOWN_TIMEOUT).await;
            if was_running && !exit.is_some_and(|status| status.success()) {
                self.report(Phase::Finding(format!(
                    "{victim} did not shut down cleanly within {SHUTDOWN_TIMEOUT:?}: {exit:?}"
                )));
            }
            // If this fails, the end of the fault tries again.
            let _ = self.context.lab.ensure_running(*victim).await;
            let recovered = |now: &ChainHealth| now.all_serve() && now.is_as_long_as(&before);
            if !self.until(recovered).await {
                if self.activity.begun() != begun {
                    // They may keep a chain short for longer. The final checks wait for it.
                    let why = format!("other faults began while {victim} was rejoining");
                    return self.report(Phase::LeftOut(why));
                }
                let now = ChainHealth::new(self.context.lab).await;
                self.report(Phase::Finding(format!(
                    "not every chain has recovered {RECOVERY_TIMEOUT:?} after {victim} was restarted: {now:?}"
                )));
                return;
            }
        }
    }

    /// Removes the victim from its chains, except where the masters refuse. Returns the affected
    /// shards.
    async fn remove(&self) -> Result<Vec<u64>, String> {
        let Some(Member::Node(node)) = self.fault.victims.first() else {
            return Err("only nodes are in chains".into());
        };
        let chain_health = ChainHealth::new(self.context.lab).await;
        let chains = chain_health.chains.iter();
        let chains = chains.filter(|chain| chain.members.len() > 1 && chain.members.contains(node));
        let (mut removed, mut refused) = (Vec::new(), String::from("the node is in no chain"));
        for chain in chains {
            match change_chain(self.context, chain.shard, Change::RemoveNodeId(*node)).await {
                Ok(()) => removed.push(chain.shard),
                Err(why) => refused = why,
            }
        }
        if removed.is_empty() {
            return Err(refused);
        }
        Ok(removed)
    }

    async fn add_back(&self, shards: Vec<u64>) -> Result<(), String> {
        let Some(Member::Node(node)) = self.fault.victims.first() else {
            return Ok(());
        };
        for shard in shards {
            let deadline = Instant::now() + RECOVERY_TIMEOUT;
            while let Err(why) = change_chain(self.context, shard, Change::AddNodeId(*node)).await {
                // The response may have been lost, or the control loop may have added the node
                // first, or the shard may have been merged.
                let health = ChainHealth::new(self.context.lab).await;
                if health.has(shard, *node) || health.lacks(shard) {
                    break;
                }
                if self.is_past(deadline) {
                    return Err(format!("cannot add node {node} back: {why}"));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Moves the store away and puts a file in its place, so that it cannot be recreated.
    fn move_store(&self) -> Result<PathBuf, String> {
        let store = self.context.store.as_deref().ok_or("there is no store")?;
        let moved_to = store.with_extension("gone");
        let moved = std::fs::rename(store, &moved_to).and_then(|()| std::fs::write(store, "gone"));
        moved.map_err(error_text).map(|()| moved_to)
    }

    fn restore_store(&self, moved_to: &Path) -> Result<(), String> {
        let store = self.context.store.as_deref().ok_or("there is no store")?;
        let moved = std::fs::remove_file(store).and_then(|()| std::fs::rename(moved_to, store));
        moved.map_err(error_text)
    }
}

/// Repeats `attempt` until it succeeds or `is_late`.
pub(super) async fn retry<T>(
    is_late: impl Fn() -> bool,
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    loop {
        match attempt().await {
            Err(_) if !is_late() => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

pub(super) async fn change_chain(
    context: &FaultContext<'_>,
    shard_id: u64,
    change: Change,
) -> Result<(), String> {
    let request = wire::ChangeChainRequest {
        shard_id,
        change: Some(change),
        ..Default::default()
    };
    let masters = context.lab.masters(context.cluster);
    let changed = masters.change_chain(request, MASTERS_TIMEOUT).await;
    changed.map(|_| ()).map_err(error_text)
}

/// Starts the members that are not running. Fails on the first that cannot be started.
pub(super) async fn start(testbed: &Testbed, members: &[Member]) -> Result<(), String> {
    for member in members {
        let started = testbed.ensure_running(*member).await;
        started.map_err(|why| format!("cannot restart {member}: {why}"))?;
    }
    Ok(())
}

pub(super) fn error_text(why: impl std::fmt::Display) -> String {
    why.to_string()
}
