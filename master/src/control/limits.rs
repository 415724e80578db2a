//! The timeouts and budgets of the control loop, each with its reason.

use std::time::Duration;

use catena_proto::limits::{LEASE_MAX, LINK_SILENCE_MS_DEFAULT};

/// The time without a report after which a connected node seems dead (stopped or hung). Nodes
/// report every second, and a busy machine may be half a second late.
pub const SILENT_AFTER: Duration = Duration::from_millis(1_500);
/// The time for which a new leader declares no node dead, unless all registered nodes have
/// subscribed or all its peers have lost it. Nodes search for the new leader with jitter, so a late
/// one is not necessarily dead.
pub const NEW_LEADER_GRACE: Duration = Duration::from_secs(3);
/// The time that a node may take to give up on a silent leader and to find the next one.
pub(crate) const LEADER_SEARCH_MAX: Duration = Duration::from_secs(10);
/// The time for which a condition must last before a hold or alarm is logged. A peer needs the link
/// silence timeout to confirm a failure, so until then a missing confirmation is normal.
pub const ALARM_AFTER: Duration = Duration::from_millis(1_500);
/// The minimum duration of a hold or alarm. A flapping condition must not fill the event log.
pub const ALARM_DURATION_MIN: Duration = Duration::from_secs(5);
/// The time after which a broken link leads to an exclusion if it may still be connecting, or is
/// busy. A restart breaks a link for less.
pub const LINK_BROKEN_AFTER: Duration = Duration::from_secs(2);
/// The time for which a fault of the network must last before a chain gives up most of its copies,
/// or all but one while the others run. Nodes that lose the leader find a relay within it.
pub(crate) const DRASTIC_REMOVAL_AFTER: Duration = Duration::from_secs(2);
/// The time without a commit or a lease after which a chain is reported as blocked. Healing takes
/// less.
pub(crate) const BLOCKED_AFTER: Duration = Duration::from_secs(5);
/// The additional time for a node that reports overload, before it is excluded for a broken link or
/// as stale. Its removal would move the load to fewer nodes.
pub(crate) const OVERLOAD_PATIENCE: Duration = Duration::from_secs(10);
/// The additional time for a silent node that has exhausted a CPU quota below one core. Such a quota
/// can stop all its threads for seconds.
pub(crate) const THROTTLE_PATIENCE: Duration = Duration::from_millis(3_500);
/// The interval at which a push to a stale node is repeated. Accepting a config takes one fsync of
/// a small file, which fits many times even on a slow disk.
pub const PUSH_RETRY_AFTER: Duration = Duration::from_secs(2);
/// The time after which a stale or refusing node is excluded. It allows two repeated pushes.
pub const STALE_EXCLUDED_AFTER: Duration = Duration::from_secs(6);
/// The minimum interval before a node is excluded from chains that serve, after another one. It ends
/// early once the other's chains have their desired length and are in sync.
pub const EXCLUSION_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between reissues of a chain (a new epoch with the same members) whose last
/// in-sync member is stale. It bounds the load that the control loop creates.
pub const REISSUE_INTERVAL: Duration = Duration::from_secs(10);
/// The longest time for which a chain with a single copy keeps out the node that has just failed it,
/// even if that node is never sound for long. A second copy is worth an occasional pause.
pub const FLAP_WAIT_MAX: Duration = Duration::from_secs(160);
/// The shortest time for which an evicted node must be sound before it joins a chain that has no
/// other candidate. With its catch-up, a repaired node is then a member within a minute.
pub(crate) const SOUND_TIME_MIN: Duration = Duration::from_secs(45);
/// The ratio of that time to the time for which the node's last fault lasted before its removal. A
/// node that fails after every return then holds up its chains for about 5% of the time.
pub(crate) const SOUND_PER_FAULT_TIME: u32 = 20;
/// The longest such time. A fault that lasted longer was kept by a budget or by a pause.
pub(crate) const SOUND_TIME_MAX: Duration = Duration::from_secs(5 * 60);
/// The time within which a link's second failure makes it unreliable.
pub(crate) const LINK_FAILURE_REMEMBERED: Duration = Duration::from_secs(10 * 60);
/// The time after its last failure for which placement avoids an unreliable link. Nodes that share
/// no chain do not watch their link, so using it again is the only test.
pub(crate) const UNRELIABLE_LINK_REMEMBERED: Duration = Duration::from_secs(4 * 60 * 60);
/// The time after its last failure within which a chain changes to leave an unreliable link. It
/// outlasts [`SOUND_TIME_MIN`], for which one end may be kept out.
pub(crate) const LINK_LEFT_WITHIN: Duration = Duration::from_secs(2 * 60);
/// The maximum number of links whose failures a leader remembers. More fail only with the network.
pub(crate) const LINKS_REMEMBERED_MAX: usize = 4_096;
/// The time after which a short chain raises an alarm unless a refill progresses. A new leader counts
/// again, and the alarm is still raised within about a minute.
pub(crate) const SHORT_ALARM_AFTER: Duration = Duration::from_secs(30);
/// The number of chains that get their own alarm for the same shortage of copies. A failed node can
/// shorten thousands, whose alarms would fill the event log.
pub(crate) const SHORTAGE_ALARMS_MAX: usize = 8;
/// The time that a chain waits for a lost member before it starts a state transfer to a spare. A
/// restart takes less, and the member's log is nearly current. A chain with only one in-sync member
/// does not wait.
pub const SPARE_AFTER: Duration = Duration::from_secs(10);
/// The time after which an unreachable learner is dropped. Until then its source must retain log
/// records, and no spare takes its position unless the chain is in danger.
pub const LEARNER_GONE_AFTER: Duration = Duration::from_secs(10);
/// The time after which a learner is replaced that does not report, or has no link to the tail. A
/// link reconnects several times within it.
pub(crate) const LEARNER_STUCK_AFTER: Duration = Duration::from_secs(10);
/// The longest time for which a chain keeps a stuck learner because those before it were stuck too.
pub(crate) const LEARNER_PATIENCE_MAX: Duration = Duration::from_secs(15 * 60);
/// The time for which a learner with a working link may make no progress. It waits up to this long
/// for its engine.
pub(crate) const LEARNER_IDLE_MAX: Duration = Duration::from_secs(30);
/// The maximum lag, in records, at which a learner counts as caught up (M4). This is less than one
/// batch of log records.
pub const LEARNER_LAG_RECORDS_MAX: u64 = 1_000;
/// The lag in time, at the current write rate, within which a learner has also caught up. Writes
/// pause for a fraction of it when the learner becomes the tail.
pub const LEARNER_LAG_TIME_MAX: Duration = Duration::from_secs(1);
/// The maximum number of chains in which one node is a learner, so that state transfers do not
/// overload it.
pub const LEARNERS_PER_NODE_MAX: usize = 16;
/// The step, in bytes, in which the refills that nodes receive are compared. Less takes seconds, and
/// is not worth a worse placement and the moves that correct it.
pub(crate) const REFILL_STEP_BYTES: u64 = 256 << 20;
/// The limit on concurrent state transfers of one kind in a small cluster. In a larger cluster the
/// limit is the number of nodes.
pub const TRANSFERS_MIN: usize = 16;
/// Moves may use one in this many of the concurrent state transfers. The rest are reserved for
/// repairs.
pub const MOVES_DIVISOR: usize = 4;
/// The maximum number of sync status changes proposed in one round, with up to 8,000 chains. When
/// they all start, a failover then waits for about a second of commands instead of all of them.
pub const SYNC_UPDATES_MAX: usize = 1_000;
/// The maximum number of holds and alarms that begin, and that end, in one round. Each searches the
/// event log on every master, and a failover waits for them.
pub(crate) const ALARM_CHANGES_MAX: usize = 100;
/// The time for which a chain, or the cluster, must be stable before zones and load are rebalanced.
/// Chains must not move between the steps of a rolling restart.
pub const REBALANCE_AFTER: Duration = Duration::from_secs(60);
/// The utilization from which a node is near its capacity. Queues grow quickly above it, and a split
/// and its move take a minute.
pub(crate) const NEAR_CAPACITY_PERCENT: u32 = 70;
/// The utilization below which a node must stay as the one head of its set's chains. It leaves room
/// for noise below [`NEAR_CAPACITY_PERCENT`], from which the heads would be spread again.
pub(crate) const ONE_HEAD_BELOW_PERCENT: u32 = 60;
/// The shortest time for which an imbalance of load must last before a move, with automatic
/// splitting on. The rates are already averages over several seconds.
pub const LOAD_REBALANCE_AFTER_MIN: Duration = Duration::from_secs(5);
/// The time for which a shard must be too large before it is split. Its size is measured several
/// times meanwhile.
pub const LARGE_SPLIT_AFTER: Duration = Duration::from_secs(3);
/// The longest time for which a move that balances waits for the split of its shard. It spans a few
/// minutes of the budget of splits, but not the rest of an hour.
pub(crate) const SPLIT_AWAITED_MAX: Duration = Duration::from_secs(5 * 60);
/// The time for which a shard must be clearly hot before it is split, so that a burst splits
/// nothing. Below twice the policy's excess, it is [`REBALANCE_AFTER`].
pub const HOT_SPLIT_AFTER: Duration = Duration::from_secs(10);
/// The time after a node's registration in which no hot shard is split. Nodes that are started
/// together then get their shares from one split.
pub const NODES_ARRIVE_WITHIN: Duration = Duration::from_secs(10);
/// The limit on automatic splits per minute in a small cluster. In a larger one it is the number of
/// nodes.
pub const SPLITS_PER_MINUTE_MIN: usize = 4;
/// The windows of the budget of automatic splits, each with its multiple of the limit per minute.
/// Merges are slow to follow, so a wandering hot spot must not use the limit of every minute.
pub const SPLIT_BUDGETS: [(Duration, usize); 2] = [
    (Duration::from_secs(60), 1),
    (Duration::from_secs(60 * 60), 10),
];
/// The time after which a move is canceled if its replacement cannot join. The old member stays,
/// and another replacement may be chosen.
pub const MOVE_CANCELED_AFTER: Duration = LEARNER_GONE_AFTER;
/// The ratio of a member's latency to that of its peers at which it is slow. A noisy neighbor, a
/// compaction or an older machine causes a factor of two or three.
pub const SLOW_FACTOR: u32 = 8;
/// The minimum log latency of a slow member. Below it, writes are hardly affected.
pub const SLOW_LOG_MIN: Duration = Duration::from_millis(50);
/// The minimum round-trip time of a slow member. A round trip between zones takes about 2 ms.
pub const SLOW_LINK_MIN: Duration = Duration::from_millis(20);
/// The time for which a member must be slow before an alarm is raised. A briefly busy disk needs no
/// attention.
pub const SLOW_ALARM_AFTER: Duration = Duration::from_secs(3);
/// The fsync latency from which a slow member is evicted. Below it, the member is worth more as a
/// copy than it costs.
pub(crate) const EVICTED_DISK_MIN: Duration = Duration::from_millis(100);
/// The round-trip time from which a slow member is evicted. One in another region is closer.
pub(crate) const EVICTED_LINK_MIN: Duration = Duration::from_millis(250);
/// The time for which a member must be slow before it is evicted. It outlasts a burst of writeback.
pub(crate) const SLOW_EVICTED_AFTER: Duration = Duration::from_secs(5);
/// The time for which a penalized node must be fast before it returns.
pub(crate) const SLOW_TRUSTED_AFTER: Duration = Duration::from_secs(5);
/// The duration of one disk call after which a member is excluded. Until then a node reports its
/// stall every half second, so the leader knows in time whether the other members are stalled too.
pub(crate) const STALL_EXCLUDED_AFTER: Duration = Duration::from_millis(1_500);
/// The duration of one disk call that restarts a node's probation. An idle node probes its disk once
/// a second, and so sees only the rest of a longer stall.
pub(crate) const STALL_RELAPSE_MIN: Duration = Duration::from_secs(1);
/// The in-sync members that a chain keeps when it evicts a slow one.
pub(crate) const EVICTION_LEAVES_MIN: usize = 2;
/// The time after which a slow head is moved to the tail. The chain is one member short while it
/// rejoins.
pub const SLOW_HEAD_DEMOTED_AFTER: Duration = Duration::from_secs(30);
/// The time after which a member with a full disk is replaced. Log trimming and compaction often
/// free enough space sooner, and the delay reveals members that fill up together.
pub const FULL_REPLACED_AFTER: Duration = Duration::from_secs(5);
/// The time for which the controllers remember that a node's disk was full.
pub const FULL_WINDOW: Duration = Duration::from_secs(10 * 60);
/// The number of times that a node's disk may fill within [`FULL_WINDOW`] before the node is no
/// longer chosen to replace a full member. Deleting its replicas frees its space, so it would
/// otherwise be chosen repeatedly.
pub const FULL_TIMES_MAX: usize = 2;
/// The time for which rule M5 must hold continuously before a removed replica is deleted. A report
/// is valid for [`SILENT_AFTER`], so every member has confirmed its replica several times by then.
pub const DELETED_AFTER: Duration = Duration::from_secs(5);
/// The maximum number of replicas that a node may delete per heartbeat, which is sent every second.
/// Its other replicas share the thread that deletes them.
pub const DELETIONS_PER_FRAME_MAX: usize = 16;
/// The time after which a pending split raises an alarm. A split takes milliseconds, or as long as
/// the exclusion of a member, which may have to wait for an earlier one.
pub const SPLIT_ALARM_AFTER: Duration = Duration::from_secs(20);
/// The time after which the plan of a merge is interrupted. A merge takes milliseconds, and the
/// right head waits twice for its open transactions within this time.
pub(crate) const MERGE_SEALED_WITHIN: Duration = Duration::from_secs(5);
/// The wait after the first canceled plan of a merge, in which the chains can change. It doubles
/// with each further one.
pub(crate) const MERGE_RETRY_AFTER: Duration = Duration::from_secs(1);
/// The number of canceled plans after which a merge is given up.
pub(crate) const MERGE_PLANS_MAX: u32 = 5;
/// The time after which a merge is given up that can neither be planned nor move a member. Until
/// then, its shards are not split or rebalanced.
pub(crate) const MERGE_WAIT_MAX: Duration = Duration::from_secs(5 * 60);
/// The time after which a merge is given up although its members keep moving.
pub(crate) const MERGE_ALIGNED_WITHIN: Duration = Duration::from_secs(24 * 60 * 60);
/// The time for which the head of a new shard must lack data after it has committed the split,
/// before it is removed. It spans two reports, since one may fall between the commit and the fork.
pub const UNFORKED_EXCLUDED_AFTER: Duration = Duration::from_secs(3);
/// The minimum interval between two reports from which a commit rate is computed.
pub const RATE_SPAN_MIN: Duration = Duration::from_millis(250);
/// A commit rate that no chain reaches. A higher one comes from a skip (V1), and would make any
/// learner seem to have caught up.
pub const COMMITS_PER_SECOND_MAX: u64 = 20_000_000;

const _: () = assert!(SILENT_AFTER.as_millis() > 1_000 + LINK_SILENCE_MS_DEFAULT as u128);
const _: () = assert!(ALARM_AFTER.as_millis() > 2 * LINK_SILENCE_MS_DEFAULT as u128);
const _: () = assert!(STALE_EXCLUDED_AFTER.as_secs() >= 3 * PUSH_RETRY_AFTER.as_secs());
// A restarted node waits `L_max` for old leases (R4), catches up, and is back before a spare is
// chosen.
const _: () = assert!(SPARE_AFTER.as_millis() > 2 * LEASE_MAX.as_millis());

/// Returns the maximum number of sync status changes in one round. A round visits every chain, so a
/// fixed number would make the start of a cluster quadratic.
pub(crate) fn sync_updates_max(chains: usize) -> usize {
    SYNC_UPDATES_MAX.max(chains / 8)
}

/// Returns the limit on concurrent state transfers, for repairs and moves together, in a cluster of
/// `nodes` nodes.
#[must_use]
pub const fn transfers_max(nodes: usize) -> usize {
    if nodes > TRANSFERS_MIN {
        nodes
    } else {
        TRANSFERS_MIN
    }
}

/// Returns the number of state transfers in flight, for repairs and moves together, at which no
/// further move starts.
#[must_use]
pub const fn moves_max(nodes: usize) -> usize {
    transfers_max(nodes) / MOVES_DIVISOR
}

/// Returns how many of `registered` nodes, in the cluster or in a zone, may be out of service
/// through exclusions: half, rounded down, and at least one. Without that minimum, a zone with one
/// node could never lose it.
#[must_use]
pub const fn out_of_service_max(registered: usize) -> usize {
    if registered < 4 { 1 } else { registered / 2 }
}
