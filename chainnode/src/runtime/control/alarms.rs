//! The node's alarms, as listed in its reports and its status.

use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_backup::ship::Shipper;
use catena_proto::config::ClusterConfig;
use catena_proto::ids::ShardId;
use catena_proto::report::{DISK_FULL, DISK_LOW};
use catena_security::Security;

use crate::engine::Engine;
use crate::replica::Replica;
use crate::runtime::base::clock;
use crate::runtime::state::topology::Topology;
use crate::runtime::storage::corruption::{Alarm, CorruptRows};
use crate::space::disk::runtime::shared::{SpaceLevel, SpaceState};

/// The alarm of a fenced replica (C2, L2).
pub(crate) const FENCED: &str = "REPLICA_FENCED";
/// The alarm of a head with an overdue lock. It is not among the alarms of a report, which the
/// masters take as doubts about the node's data.
pub(crate) const TRANSACTION_BLOCKED: &str = "TRANSACTION_BLOCKED";
/// The age at which a lock is overdue. A failover of its home takes less.
const LOCK_OVERDUE_AFTER: Duration = Duration::from_secs(10);

/// The oldest lock of a head, once it is overdue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverdueLock {
    age: Duration,
    /// The shard that must decide the lock's transaction.
    pub(crate) home: ShardId,
}

impl OverdueLock {
    pub(crate) fn of(replica: &Replica, config: &ClusterConfig) -> Option<Self> {
        let oldest = replica.transaction_status(clock::now()).oldest_lock;
        let (age, home_key) = oldest.filter(|(age, _)| *age >= LOCK_OVERDUE_AFTER)?;
        let home = config.chain_of(&home_key)?.shard;
        Some(Self { age, home })
    }

    /// Returns the alarm of the head of `shard`. It names no key, since keys are user data.
    pub(crate) fn alarm(self, shard: ShardId) -> Alarm {
        let (home, age_ms) = (self.home, u64::try_from(self.age.as_millis()));
        Alarm {
            name: TRANSACTION_BLOCKED,
            since_ms: clock::wall_ms().saturating_sub(age_ms.unwrap_or(u64::MAX)),
            detail: format!(
                "shard {shard} has locked keys that wait for chain {home} to decide a \
                 transaction: see `catena why chain/{home}`"
            ),
        }
    }
}

/// Returns the alarms that are not about a single replica's protocol state.
///
/// The disk, security and backup alarms come first, so that the limit on alarms in a report never
/// drops them.
pub(crate) fn node_alarms(
    space: &SpaceState,
    security: &Security,
    backup: Option<&Shipper>,
    corruption: &CorruptRows,
    engine: &dyn Engine,
    topology: &Topology,
) -> Vec<Alarm> {
    let repairs = corruption.ranges.of_members(engine, topology);
    let disk = disk(space).into_iter();
    let security = security.alarms().into_iter().map(|alarm| Alarm {
        name: alarm.name,
        since_ms: alarm.since_ms,
        detail: alarm.detail,
    });
    let backup = backup.into_iter().flat_map(crate::runtime::backup::alarms);
    disk.chain(security)
        .chain(backup)
        .chain(corruption.alarms())
        .chain(repairs.iter().map(|(shard, repair)| repair.alarm(*shard)))
        .collect()
}

fn disk(state: &SpaceState) -> Option<Alarm> {
    let space = state.measured();
    let (free, total) = (space.free_bytes >> 20, space.total_bytes >> 20);
    let (name, detail) = match space.level {
        SpaceLevel::Ok => return None,
        SpaceLevel::Low => (
            DISK_LOW,
            format!(
                "the disk is almost full ({free} of {total} MiB free): free space or delete keys \
                 before writes are refused"
            ),
        ),
        // The name makes the masters treat the node like any that cannot store more.
        SpaceLevel::Full if state.lacks_descriptors.load(Ordering::Relaxed) => (
            DISK_FULL,
            "no file descriptor is free, so writes are refused: raise the limit on open files \
             (`ulimit -n`, or `LimitNOFILE` under systemd)"
                .to_owned(),
        ),
        SpaceLevel::Full => (
            DISK_FULL,
            format!(
                "the disk is full ({free} of {total} MiB free) and writes are refused: free space \
                 or delete keys"
            ),
        ),
    };
    Some(Alarm {
        name,
        since_ms: state.level_since_ms.load(Ordering::Relaxed),
        detail,
    })
}
