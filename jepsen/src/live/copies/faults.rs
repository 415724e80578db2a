//! The workload's own faults, which run beside the scheduled ones: drains, splits and merges
//! between its lanes, refused connections, and a backup store that fails or is slow.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: waits for faults to end"
)]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use catena_proto::rng::Rng;
use tokio::time::{Instant, sleep, sleep_until};

use super::history::{LANES, lane_start};
use super::program::NoCopy;
use super::{Copies, Session, now_ms};
use crate::live::disks::DiskFault;
use crate::live::nemesis::{ChainHealth, Kind};
use crate::live::run::Progress;
use crate::live::summary::FaultRecord;
use crate::live::testbed::{Link, Member, NetFault, Peer};

/// The longest network or store fault. It outlasts the commands' default timeout of 5 s.
const FAULT_MS_MAX: u64 = 9_000;
/// The longest pause between two faults of one kind.
const PAUSE_MS_MAX: u64 = 16_000;
/// Time that a drain gets before the node is undrained anyway.
const DRAIN_TIMEOUT: &str = "30s";
/// Time that an undrain may be refused. It outlasts the longest outage of the masters.
const UNDRAIN_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of merges in a run. Near one, the check of a snapshot is weaker, so they must end.
const MERGES_MAX: usize = 12;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A fault that has taken place: its kind and description.
type Injected = Option<(&'static str, String)>;

impl Copies<'_> {
    /// Injects faults until the session ends, and heals them.
    pub(super) async fn inject_faults(&self, session: &Session<'_>) {
        let has_masters = self
            .testbed
            .members()
            .any(|member| matches!(member, Member::Master(_)));
        let has_spare = self.nodes().count() > session.plan.replicas;
        let can_drain = has_masters && has_spare;
        let drain = async |rng: &mut Rng| self.drain(rng).await;
        let turn = AtomicUsize::new(0);
        let reshard = async |rng: &mut Rng| {
            let turn = turn.fetch_add(1, Ordering::Relaxed);
            self.reshard(turn % 2 == 1 && turn / 2 < MERGES_MAX, rng)
                .await
        };
        let refuse = async |rng: &mut Rng| self.refuse(session, rng).await;
        let store = async |rng: &mut Rng| self.break_store(session, rng).await;
        let kinds = [
            (can_drain, "drains: they need masters and a spare node"),
            (has_masters, "splits and merges: there are no masters"),
            (
                self.testbed.sandbox().is_isolated(),
                "refused connections: no network namespaces",
            ),
            (
                self.disk.is_some(),
                "faults of the backup store: FUSE is unavailable",
            ),
        ];
        for (_, why) in kinds.iter().filter(|(is_possible, _)| !is_possible) {
            (session.report)(Progress::Part(format!("skipping {why}")));
        }
        tokio::join!(
            self.repeat(session, 0, kinds[0].0, drain),
            self.repeat(session, 1, kinds[1].0, reshard),
            self.repeat(session, 2, kinds[2].0, refuse),
            self.repeat(session, 3, kinds[3].0, store),
        );
    }

    async fn repeat(
        &self,
        session: &Session<'_>,
        stream: u64,
        is_possible: bool,
        inject: impl AsyncFn(&mut Rng) -> Injected,
    ) {
        let mut rng = session.rng(stream);
        // Short runs get every kind too.
        let third_ms = u64::try_from(session.plan.length.as_millis() / 3).unwrap_or(u64::MAX);
        let pause_ms_max = PAUSE_MS_MAX.min(third_ms).max(1);
        while is_possible
            && session
                .pause(Duration::from_millis(rng.below(pause_ms_max)))
                .await
        {
            let from = session.began.elapsed();
            if let Some((kind, text)) = Box::pin(inject(&mut rng)).await {
                let to = session.began.elapsed();
                let seconds = to.saturating_sub(from).as_secs_f64();
                (session.report)(Progress::Part(format!("  {text} ({seconds:.1} s)")));
                self.results.lock().faults.push(FaultRecord {
                    kind: kind.into(),
                    text,
                    from,
                    to: Some(to),
                    trouble: None,
                });
            }
        }
    }

    /// Drains a member of one of the workload's chains, and undrains it.
    async fn drain(&self, rng: &mut Rng) -> Injected {
        let health = ChainHealth::new(self.testbed).await;
        let chain = health.chain_of(lane_start(rng.index(LANES)).as_bytes())?;
        let node = rng.pick(&chain.members)?.to_string();
        let drain = [
            "node",
            "drain",
            &node,
            "--yes",
            "--wait-timeout",
            DRAIN_TIMEOUT,
        ];
        let drained = self.operate(&drain).await;
        let deadline = Instant::now() + UNDRAIN_TIMEOUT;
        // A drain that failed may still have begun.
        while let Err(why) = self.operate(&["node", "undrain", &node, "--no-wait"]).await {
            let why = why.into_text();
            if why.contains("there is nothing to undo") {
                break;
            }
            if Instant::now() > deadline {
                let finding = format!("cannot undrain node {node}: {why}");
                self.results.lock().findings.add(finding);
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
        drained
            .ok()
            .map(|()| ("drain", format!("node {node} was drained")))
    }

    /// Splits a shard between two lanes, or merges two that meet there.
    async fn reshard(&self, is_merge: bool, rng: &mut Rng) -> Injected {
        let health = ChainHealth::new(self.testbed).await;
        let shard_of = |lane| Some(health.chain_of(lane_start(lane).as_bytes())?.shard);
        let is_boundary = |lane: &usize| shard_of(*lane) != shard_of(lane - 1);
        let lanes = (1..LANES).filter(|lane| is_boundary(lane) == is_merge);
        let lane = rng.pick(&lanes.collect::<Vec<_>>())?;
        let (key, shard) = (lane_start(lane), shard_of(lane - 1)?.to_string());
        let (kind, text, mut command) = if is_merge {
            let text = format!("shard {shard} was merged with the one from {key}");
            (Kind::Merge, text, vec!["chain", "merge", &shard])
        } else {
            let text = format!("shard {shard} was split at {key}");
            (
                Kind::Split,
                text,
                vec!["chain", "split", &shard, "--at", &key],
            )
        };
        command.extend(["--wait-timeout", DRAIN_TIMEOUT]);
        let number = usize::MAX;
        self.disturbances.lock().begin(number, kind, now_ms());
        let done = self.operate(&command).await;
        self.disturbances.lock().end(number, now_ms());
        done.ok().map(|()| (kind.name(), text))
    }

    /// Refuses the connections of clients to the members of one chain, so that some shards can be
    /// read and others cannot.
    async fn refuse(&self, session: &Session<'_>, rng: &mut Rng) -> Injected {
        let health = ChainHealth::new(self.testbed).await;
        let chain = health.chain_of(lane_start(rng.index(LANES)).as_bytes())?;
        let (fault, verb): (fn(Link) -> NetFault, _) = if rng.one_in(3) {
            (NetFault::Refuse, "refused")
        } else {
            (NetFault::Reset, "accepted and reset")
        };
        let links = chain
            .members
            .iter()
            .map(|node| Link::new(Peer::Clients, Member::Node(*node)));
        let handle = self.testbed.inject(links.map(fault).collect()).await;
        let healed = match handle {
            Ok(handle) => {
                hold(session, rng).await;
                self.testbed.heal(handle).await
            }
            Err(why) => Err(why),
        };
        if let Err(why) = healed {
            self.results.lock().findings.add(why.to_string());
            return None;
        }
        Some((
            "refuse",
            format!("the members of shard {} {verb} connections", chain.shard),
        ))
    }

    async fn break_store(&self, session: &Session<'_>, rng: &mut Rng) -> Injected {
        let disk = self.disk.as_ref()?;
        let slow = DiskFault::Slow(Duration::from_millis(200));
        let faults = [DiskFault::Hangs, DiskFault::WriteFails, slow];
        let what = if let Some(fault) = faults.get(rng.index(faults.len() + 1)) {
            disk.set(*fault);
            format!("had the fault {fault}")
        } else {
            disk.cut_power();
            "lost power".into()
        };
        hold(session, rng).await;
        disk.restore_power();
        disk.heal();
        Some(("backup-store", format!("the backup store {what}")))
    }

    async fn operate(&self, args: &[&str]) -> Result<(), NoCopy> {
        let endpoints = self.endpoints();
        let args = [args, &["--endpoints", &endpoints]].concat();
        self.program.run(&args).await.map(drop)
    }
}

/// Waits for the end of a fault.
async fn hold(session: &Session<'_>, rng: &mut Rng) {
    let lasts = Duration::from_millis(FAULT_MS_MAX / 3 + rng.below(FAULT_MS_MAX * 2 / 3));
    sleep_until((Instant::now() + lasts).min(session.until())).await;
}
