//! Faults of a node's disk and folder.
//!
//! Each hits one node, and those that destroy data only while its chains can do without it. The mounts of faulty disks
//! are never touched from here while they are faulty: whoever heals must not wait for what he heals.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: copies and removes folders"
)]

use std::path::PathBuf;
use std::time::Duration;

use futures::future::join;

use super::chain_health::ChainHealth;
use super::executor::{FaultContext, start, words};
use super::{Fault, Kind};
use crate::live::disks::{DiskFault, FaultyDisk, corruption};
use crate::live::testbed::Member;

/// How long each call to a slow disk takes: a busy one, a dying one.
const SLOW_MS: [u64; 3] = [2, 20, 200];

/// What a disk fault has to remember until its end.
#[derive(Debug)]
pub(super) enum UnderWay {
    /// Heal, and start the node if it ended.
    Faulty,
    /// The same, but its power is cut first, and what it lied about is lost.
    Lying,
    /// The node is down; start it.
    Down,
    /// The folder as it was, to be put in the place of the newer one.
    Old(PathBuf),
}

/// Everything stops at once; what was not synced is lost, wholly or in part.
pub(super) async fn cut_power(tools: &FaultContext<'_>, victims: &[Member]) {
    // SIGKILL goes out first; a process in a call to its disk ends only once that call fails.
    let cut = async {
        let disks = tools.disks.iter();
        let disks = disks.filter(|(member, _)| victims.contains(member));
        disks.for_each(|(_, disk)| disk.cut_power());
    };
    join(tools.lab.kill_all(victims), cut).await;
}

/// The disks answer again.
pub(super) fn restore_power(tools: &FaultContext<'_>) {
    tools.disks.values().for_each(FaultyDisk::restore_power);
}

pub(super) async fn begin(tools: &FaultContext<'_>, fault: &Fault) -> Result<UnderWay, String> {
    let victim = fault.victims.first().ok_or("there is no victim")?;
    let dir = tools.dirs.get(victim).ok_or("its folder is not known")?;
    let disk = || tools.disks.get(victim).ok_or("its disk is a real one");
    let seed = fault.seed;
    let set = |fault| disk().map(|disk| disk.set(fault));
    match fault.kind {
        Kind::DiskFull => set(DiskFault::Full)?,
        Kind::DiskSlow => {
            let slow = SLOW_MS[usize::try_from(seed % 3).unwrap_or(0)];
            set(DiskFault::Slow(Duration::from_millis(slow)))?;
        }
        Kind::DiskHangs if seed.is_multiple_of(2) => set(DiskFault::Hangs)?,
        Kind::DiskHangs => set(DiskFault::WritesHang)?,
        Kind::DiskFails if seed.is_multiple_of(2) => set(DiskFault::SyncFails)?,
        Kind::DiskFails => set(DiskFault::WriteFails)?,
        Kind::DiskLies => {
            set(DiskFault::Lies)?;
            return Ok(UnderWay::Lying);
        }
        Kind::OldDisk => {
            tools.lab.kill(*victim).await;
            let aside = dir.with_extension("old");
            let (from, to) = (dir.clone(), aside.clone());
            let copied = aside_from_us(move || corruption::copy(&from, &to)).await;
            start(tools.lab, &[*victim]).await?;
            copied?;
            return Ok(UnderWay::Old(aside));
        }
        _ => {
            may_be_lost(tools, *victim).await?;
            tools.lab.kill(*victim).await;
            let (dir, flip) = (dir.clone(), fault.kind == Kind::BitFlip);
            let damage = move || match flip {
                true => corruption::flip_bit(&dir, seed).map(|_| ()),
                false => corruption::empty(&dir),
            };
            // Whether or not it worked, the node has to come back.
            let damaged = aside_from_us(damage).await;
            if damaged.is_err() {
                start(tools.lab, &[*victim]).await?;
            }
            return damaged.map(|()| UnderWay::Down);
        }
    }
    Ok(UnderWay::Faulty)
}

pub(super) async fn end(
    tools: &FaultContext<'_>,
    fault: &Fault,
    under_way: UnderWay,
) -> Result<(), String> {
    let victim = *fault.victims.first().ok_or("there is no victim")?;
    let heal = || {
        tools
            .disks
            .get(&victim)
            .into_iter()
            .for_each(FaultyDisk::heal)
    };
    let mut done = Ok(());
    match under_way {
        UnderWay::Faulty => heal(),
        UnderWay::Down => {}
        UnderWay::Lying => {
            done = may_be_lost(tools, victim).await;
            if done.is_ok() {
                cut_power(tools, &[victim]).await;
                restore_power(tools);
            }
            heal();
        }
        UnderWay::Old(aside) => {
            done = may_be_lost(tools, victim).await;
            let dir = tools.dirs.get(&victim).ok_or("its folder is not known")?;
            let (dir, put_back) = (dir.clone(), done.is_ok());
            if put_back {
                tools.lab.kill(victim).await;
            }
            let moved = aside_from_us(move || {
                if put_back {
                    corruption::copy(&aside, &dir)?;
                }
                std::fs::remove_dir_all(&aside)
            });
            done = done.and(moved.await);
        }
    }
    start(tools.lab, &[victim]).await?;
    done
}

/// Copies and the like take long, and the other faults have their own times to keep.
async fn aside_from_us(
    work: impl FnOnce() -> std::io::Result<()> + Send + 'static,
) -> Result<(), String> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(words)?.map_err(words)
}

/// Whether the cluster can spare what this node has.
async fn may_be_lost(tools: &FaultContext<'_>, victim: Member) -> Result<(), String> {
    let Member::Node(node) = victim else {
        return Err("a master's disk is left alone".into());
    };
    match ChainHealth::new(tools.lab).await.needs(node) {
        Some(why) => Err(format!("{victim} is needed: {why}")),
        None => Ok(()),
    }
}
