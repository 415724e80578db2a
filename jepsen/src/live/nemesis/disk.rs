//! Executes faults on a node's disk and data directory.
//!
//! Each fault hits one node. Those that destroy data run only while the node's chains can tolerate
//! the loss. This module never accesses a mount while it is faulty: the code that heals a disk must
//! not block on it.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: copies and removes directories"
)]

use std::path::PathBuf;
use std::time::Duration;

use futures::future::join;

use super::chain_health::ChainHealth;
use super::executor::{FaultContext, error_text, start};
use super::{Fault, Kind};
use crate::live::disks::{DiskFault, FaultyDisk, corruption};
use crate::live::testbed::Member;

/// The fsync delays of a slow disk in milliseconds, from a busy disk to a dying one.
const SLOW_MS: [u64; 3] = [2, 20, 200];
/// The fsync delay of a master's slow disk. It is most of an election timeout.
const MASTER_SLOW: Duration = Duration::from_millis(300);

/// The state needed to end an active disk fault.
#[derive(Debug)]
pub(super) enum Active {
    /// Heal the disk, and restart the node if it exited.
    Faulty,
    /// Like `Faulty`, but cut the power first, which loses the data that the disk only pretended to
    /// fsync.
    Lying,
    /// The node is down; restart it.
    Down,
    /// An old copy of the data directory, which is to replace the current one.
    Old(PathBuf),
}

/// Kills the victims at once and cuts the power of their disks, which loses some or all unsynced
/// data.
pub(super) async fn cut_power(context: &FaultContext<'_>, victims: &[Member]) {
    // SIGKILL goes first. A process blocked on its disk exits only once the cut fails that call.
    let cut = async {
        let disks = context.disks.iter();
        let disks = disks.filter(|(member, _)| victims.contains(member));
        disks.for_each(|(_, disk)| disk.cut_power());
    };
    join(context.lab.kill_all(victims), cut).await;
}

/// Makes the disks of all victims hang or slow, for the faults that involve a master.
pub(super) fn impair_all(context: &FaultContext<'_>, fault: &Fault) -> Result<(), String> {
    let disks = fault.victims.iter().map(|victim| context.disks.get(victim));
    let disks: Option<Vec<_>> = disks.collect();
    for disk in disks.ok_or("a victim has no faulty disk")? {
        disk.set(match fault.kind {
            Kind::MasterDiskSlow => DiskFault::Slow(MASTER_SLOW),
            _ => DiskFault::WritesHang,
        });
    }
    Ok(())
}

/// Heals the disks of the victims.
pub(super) fn heal_all(context: &FaultContext<'_>, victims: &[Member]) {
    let disks = victims
        .iter()
        .filter_map(|victim| context.disks.get(victim));
    disks.for_each(FaultyDisk::heal);
}

/// Restores the power of all disks.
pub(super) fn restore_power(context: &FaultContext<'_>) {
    context.disks.values().for_each(FaultyDisk::restore_power);
}

pub(super) async fn begin(context: &FaultContext<'_>, fault: &Fault) -> Result<Active, String> {
    let victim = fault.victims.first().ok_or("there is no victim")?;
    let dir = context
        .dirs
        .get(victim)
        .ok_or("the victim's data directory is unknown")?;
    let disk = || {
        context
            .disks
            .get(victim)
            .ok_or("the victim has no faulty disk")
    };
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
            return Ok(Active::Lying);
        }
        Kind::OldDisk => {
            context.lab.kill(*victim).await;
            let old_copy = dir.with_extension("old");
            let (from, to) = (dir.clone(), old_copy.clone());
            let copied = run_blocking(move || corruption::copy(&from, &to)).await;
            start(context.lab, &[*victim]).await?;
            copied?;
            return Ok(Active::Old(old_copy));
        }
        _ => {
            check_loss_is_safe(context, *victim).await?;
            context.lab.kill(*victim).await;
            let (dir, flip) = (dir.clone(), fault.kind == Kind::BitFlip);
            let corrupt = move || {
                if flip {
                    corruption::flip_bit(&dir, seed).map(|_| ())
                } else {
                    corruption::empty(&dir)
                }
            };
            // Restart the node even if the corruption failed.
            let corrupted = run_blocking(corrupt).await;
            if corrupted.is_err() {
                start(context.lab, &[*victim]).await?;
            }
            return corrupted.map(|()| Active::Down);
        }
    }
    Ok(Active::Faulty)
}

pub(super) async fn end(
    context: &FaultContext<'_>,
    fault: &Fault,
    active: Active,
) -> Result<(), String> {
    let victim = *fault.victims.first().ok_or("there is no victim")?;
    let heal = || heal_all(context, &[victim]);
    let mut done = Ok(());
    match active {
        Active::Faulty => heal(),
        Active::Down => {}
        Active::Lying => {
            done = check_loss_is_safe(context, victim).await;
            if done.is_ok() {
                cut_power(context, &[victim]).await;
                restore_power(context);
            }
            heal();
            // Otherwise the next power cut would lose what this fault has spared.
            if let Some(disk) = context.disks.get(&victim).filter(|_| done.is_err()) {
                disk.sync_all();
            }
        }
        Active::Old(old_copy) => {
            done = check_loss_is_safe(context, victim).await;
            let dir = context
                .dirs
                .get(&victim)
                .ok_or("the victim's data directory is unknown")?;
            let (dir, put_back) = (dir.clone(), done.is_ok());
            if put_back {
                context.lab.kill(victim).await;
            }
            let moved = run_blocking(move || {
                if put_back {
                    corruption::copy(&old_copy, &dir)?;
                }
                std::fs::remove_dir_all(&old_copy)
            });
            done = done.and(moved.await);
        }
    }
    start(context.lab, &[victim]).await?;
    done
}

/// Runs slow file operations on a blocking thread, so that other faults keep their schedule.
async fn run_blocking(
    work: impl FnOnce() -> std::io::Result<()> + Send + 'static,
) -> Result<(), String> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(error_text)?.map_err(error_text)
}

/// Checks that the cluster can tolerate the loss of this node's data.
async fn check_loss_is_safe(context: &FaultContext<'_>, victim: Member) -> Result<(), String> {
    let Member::Node(node) = victim else {
        return Err("disk faults do not apply to masters".into());
    };
    match ChainHealth::new(context.lab).await.needs(node) {
        Some(why) => Err(format!("the data of {victim} is still needed: {why}")),
        None => Ok(()),
    }
}

/// Empties the data directory of a stopped process.
pub(super) async fn empty(context: &FaultContext<'_>, victim: Member) -> Result<(), String> {
    let dir = context.dirs.get(&victim).cloned();
    let dir = dir.ok_or("the victim's data directory is unknown")?;
    run_blocking(move || corruption::empty(&dir)).await
}
