//! Raft's timeouts and log retention, each with its reason.
//!
//! Every timeout that depends on the network derives from [`Timing`].

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use catena_transport::Keepalive;
use openraft::{Config, SnapshotPolicy};

use super::types::SNAPSHOT_CHUNK_BYTES;

/// The default election timeout. It covers two round trips of 200 ms (a TCP handshake and a
/// request), with a margin.
const ELECTION_TIMEOUT_DEFAULT: Duration = Duration::from_millis(500);
/// The valid election timeouts. Below this range scheduling delays cause elections; above it the
/// unit is probably wrong.
const ELECTION_TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(60);
/// The minimum heartbeat interval. A shorter one would only keep idle masters busy.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The minimum number of heartbeats per election timeout, so that a late one causes no election.
const HEARTBEATS_MIN: u32 = 3;
/// The factor by which a write may take longer than this master's own last one and still count as
/// slow, not stalled. A write that starts a new segment takes several fsyncs.
pub(super) const SLOW_WRITE_FACTOR: u32 = 3;
/// The range of the silence before a campaign, in thousandths of the election timeout. The margin
/// above the leader's lease lets the target of a leadership transfer campaign first.
const ELECTION_DELAY_PERMILLE: Range<u32> = 1300..1700;
/// The delay before a new leader retries a failed linearizable read barrier.
pub(super) const BARRIER_RETRY: Duration = Duration::from_millis(50);
/// The maximum number of proposals in flight; further ones wait. Queued proposals are batched (see
/// `proposals`).
pub(super) const PROPOSALS_MAX: usize = 256;
/// The maximum number of commands in one entry. It amortizes fsyncs, and keeps the entries that are
/// cached and replayed at a start below 100,000 commands.
pub(super) const COMMANDS_PER_ENTRY_MAX: usize = 32;
/// The delay before an unreachable master is retried. It is shorter than an election.
pub(super) const UNREACHABLE_BACKOFF: Duration = Duration::from_millis(100);
/// The number of entries between snapshots. `ENTRIES_KEPT` more are retained for masters that are
/// slightly behind. Their sum bounds the replay at a start and the cache of `log_store`.
const SNAPSHOT_INTERVAL_ENTRIES: u64 = 2_000;
const ENTRIES_KEPT: u64 = 500;
/// The maximum number of entries in one message. Entries are usually small, and a message that is
/// too large is halved.
const ENTRIES_PER_MESSAGE: u64 = 64;
/// The size in bytes above which a message of several entries is halved. A message must cross a
/// slow link within one election timeout, since no heartbeat overtakes it.
pub(super) const ENTRIES_BYTES_TARGET: usize = 256 << 10;
/// The interval between handshakes of a master without a leader, which waits for an operator or an
/// election.
pub(super) const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between handshakes during bootstrap. The masters start together, and all wait for
/// the last one.
pub(super) const BOOTSTRAP_HANDSHAKE_INTERVAL: Duration = Duration::from_millis(50);
/// The lag in entries within which a learner is promoted to voter.
pub(super) const LEARNER_LAG_MAX: u64 = 64;
/// The delay before a failed membership change is retried.
pub(super) const MEMBERSHIP_CHANGE_RETRY: Duration = Duration::from_millis(200);

/// The heartbeat interval and election timeout of a master. All masters should use the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    heartbeat_interval: Duration,
    election_timeout: Duration,
}

/// The error for a timing value that is out of range, from [`Timing::new`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{value:?} is not between {min:?} and {max:?}")]
#[non_exhaustive]
pub struct TimingError {
    /// The config key: `election_timeout` or `heartbeat_interval`.
    pub key: &'static str,
    value: Duration,
    min: Duration,
    max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self::derived(ELECTION_TIMEOUT_DEFAULT)
    }
}

impl Timing {
    /// Creates a validated timing. The election timeout defaults to 500 ms, and the heartbeat
    /// interval to 30 % of the election timeout.
    ///
    /// # Errors
    /// A value is out of range, or fewer than three heartbeats fit into the election timeout.
    pub fn new(
        election_timeout: Option<Duration>,
        heartbeat_interval: Option<Duration>,
    ) -> Result<Self, TimingError> {
        let check = |key, value, range: RangeInclusive<Duration>| {
            let (min, max) = (*range.start(), *range.end());
            let error = TimingError {
                key,
                value,
                min,
                max,
            };
            range.contains(&value).then_some(value).ok_or(error)
        };
        let timeout = election_timeout.unwrap_or(ELECTION_TIMEOUT_DEFAULT);
        let mut timing = Self::derived(check("election_timeout", timeout, ELECTION_TIMEOUT_RANGE)?);
        if let Some(interval) = heartbeat_interval {
            let max = Duration::from_millis(ms(timeout / HEARTBEATS_MIN));
            let range = HEARTBEAT_INTERVAL_MIN..=max;
            timing.heartbeat_interval = check("heartbeat_interval", interval, range)?;
        }
        Ok(timing)
    }

    fn derived(election_timeout: Duration) -> Self {
        Self {
            heartbeat_interval: election_timeout * 3 / 10,
            election_timeout,
        }
    }

    /// Returns the time between two heartbeats of the leader.
    #[must_use]
    pub const fn heartbeat_interval(self) -> Duration {
        self.heartbeat_interval
    }

    /// Returns the time limit of a request to another master. It is also the leader's lease: for
    /// this long after the leader's last message, a follower votes for no other master.
    #[must_use]
    pub const fn election_timeout(self) -> Duration {
        self.election_timeout
    }

    /// Returns the leader silence after which a master campaigns, chosen by `random`.
    pub(super) fn election_delay(self, random: u32) -> Duration {
        let Range { start, end } = ELECTION_DELAY_PERMILLE;
        self.election_timeout * (start + random % (end - start)) / 1000
    }

    /// Returns the delay of a campaign against a leader with a stalled disk: half the random part
    /// of `election_delay`. The followers give up on that leader together, and have waited enough.
    pub(super) fn jitter_of(self, election_delay: Duration) -> Duration {
        election_delay.saturating_sub(self.election_delay(0)) / 2
    }

    /// Returns the time after its start at which a master may first campaign. It suffices for the
    /// leader to reconnect.
    pub(super) fn start_delay(self) -> Duration {
        self.election_timeout * 2
    }

    /// Returns the time without a response to an append after which a leader also sends pings: one
    /// heartbeat has then been missed.
    pub(super) fn ping_after(self) -> Duration {
        self.heartbeat_interval * 3 / 2
    }

    /// Returns the duration below which no write counts as stalled. It is the longest election
    /// delay, so that a leader with a hung disk is replaced about as soon as a silent one.
    pub(super) fn write_patience_min(self) -> Duration {
        self.election_timeout * ELECTION_DELAY_PERMILLE.end / 1000
    }

    /// Returns the duration from which a write counts as hung, however slow the other disks are.
    pub(super) fn write_timeout(self) -> Duration {
        self.scaled(10)
    }

    /// Returns the time for which a slow write of this master's own excuses slow writes. It spans
    /// the pauses within one repair, and ends soon after the disks have recovered.
    pub(super) fn write_memory(self) -> Duration {
        self.scaled(20)
    }

    /// Returns the time without a response after which a peer is unreachable. A leader that reaches
    /// no majority stops acting as one.
    pub(super) fn silence_max(self) -> Duration {
        self.election_timeout * 2
    }

    /// Returns the time after which the outcome of an uncommitted command is reported as unknown,
    /// unless slow disks are the cause.
    pub(super) fn propose_timeout(self) -> Duration {
        self.scaled(6)
    }

    /// Returns the limit of `propose_timeout` on slow disks. A command may wait for the entry
    /// before its own, and each takes the leader's fsync and then a follower's.
    pub(super) fn slow_commit_timeout(self) -> Duration {
        self.write_timeout() * 4
    }

    /// Returns the time limit of one snapshot chunk. The last one includes storing the snapshot.
    pub(super) fn snapshot_chunk_timeout(self) -> Duration {
        self.scaled(10)
    }

    /// Returns the delay before a leadership transfer, in which the followers' leases expire.
    pub(super) fn transfer_delay(self) -> Duration {
        self.election_timeout * 11 / 10
    }

    /// Returns the time that the target of a leadership transfer has to win its election.
    pub(super) fn transfer_timeout(self) -> Duration {
        self.scaled(4)
    }

    /// Returns the connect and keepalive timeouts of the connections to other masters.
    pub(super) fn keepalive(self) -> Keepalive {
        Keepalive {
            connect_timeout: self.scaled(2),
            interval: self.scaled(2),
            timeout: self.scaled(4),
        }
    }

    /// Returns `factor` times the election timeout, or times the default if that is longer. The
    /// result must also cover process pauses, which a fast network does not shorten.
    fn scaled(self, factor: u32) -> Duration {
        self.election_timeout.max(ELECTION_TIMEOUT_DEFAULT) * factor
    }

    /// Returns openraft's settings. Its timers are off: `timers` explains why.
    pub(super) fn config(self, cluster_name: String) -> Config {
        let timeout_ms = ms(self.election_timeout);
        Config {
            cluster_name,
            enable_heartbeat: false,
            enable_elect: false,
            // With the timers off, these are the timeouts of appends and of votes, and the lease.
            // openraft requires them to ascend.
            heartbeat_interval: timeout_ms - 2,
            election_timeout_min: timeout_ms - 1,
            election_timeout_max: timeout_ms,
            install_snapshot_timeout: ms(self.snapshot_chunk_timeout()),
            snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES as u64,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_INTERVAL_ENTRIES),
            max_in_snapshot_log_to_keep: ENTRIES_KEPT,
            replication_lag_threshold: SNAPSHOT_INTERVAL_ENTRIES,
            max_payload_entries: ENTRIES_PER_MESSAGE,
            ..Config::default()
        }
    }
}

fn ms(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
