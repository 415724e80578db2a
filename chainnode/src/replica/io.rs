//! The one way into a replica and the one way out: plain data both ways.
//!
//! `Input` is everything that can happen to a replica; `Outputs` is everything
//! it asks its runtime to do. The disk is asynchronous in this model: a
//! [`Persist`] goes out, an [`Input::Persisted`] comes in, and a crash can fall
//! between them. Nothing that has to wait for durability goes out before that
//! input came in, so a runtime may carry outputs out in any order, except that
//! `persist` and `apply` are queues, and messages to one node stay in order.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ConfigError};
use catena_proto::ids::{
    DiskId, Epoch, Incarnation, LinkId, LogGeneration, LogTime, NodeId, Origin, Seq, ShardId,
};
use catena_proto::level::Level;
use catena_proto::limits;
use catena_proto::message::{Message, OriginSpan, SessionState, StatePage, StateRow};
use catena_proto::op::{Command, Found, Outcome, RequestId};
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::expiry::{ExpiryRequest, ExpiryResponse};
use super::meta::Meta;
use super::preread::PrereadRows;
use super::refusal::Refusal;

/// Who a replica is: constant while its process lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The node.
    pub node: NodeId,
    /// Its folder.
    pub disk: DiskId,
    /// This start.
    pub incarnation: Incarnation,
    /// The shard that it replicates.
    pub shard: ShardId,
}

/// The settings that a replica acts by; they may change at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaSettings {
    /// L of the rules R, in milliseconds; at most `L_max`.
    pub lease_ms: u32,
    /// Time between lease rounds, in milliseconds.
    pub round_ms: u32,
    /// Longest value that the head logs whole after an append, in bytes.
    pub whole_bytes: usize,
}

/// Leases of idle chains last this many times as long, and never beyond `L_max`.
const STRETCH_MAX: u32 = 4;

/// How much a chain has to do, as its head knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// Somebody writes.
    Busy,
    /// Nobody has written since the last lease round.
    Quiet,
    /// Nobody has written or read for a while.
    Idle,
}

impl ReplicaSettings {
    /// Time between two lease rounds (R1). A chain that nobody writes to has no frames for them to share, and makes half as
    /// many, as long as a second one still falls well within the lease of the first.
    pub(super) fn round_every(&self, activity: Activity) -> Duration {
        let (lease, round) = (u64::from(self.lease_ms), u64::from(self.round_ms.max(1)));
        let is_busy = activity == Activity::Busy;
        let rounds = if !is_busy && 5 * round <= lease { 2 } else { 1 };
        Duration::from_millis(rounds * round * u64::from(self.stretch(activity)))
    }

    /// L of the next round, in milliseconds.
    pub(super) fn lease_ms(&self, activity: Activity) -> u32 {
        self.lease_ms * self.stretch(activity)
    }

    /// Leases of an idle chain last longer, and rounds are as much rarer. If a member dies meanwhile, whoever comes next may
    /// have to wait for up to `L_max`, and mostly nobody comes.
    fn stretch(&self, activity: Activity) -> u32 {
        match activity {
            Activity::Busy | Activity::Quiet => 1,
            Activity::Idle => {
                let longest = u32::try_from(limits::LEASE_MAX.as_millis()).unwrap_or(u32::MAX);
                (longest / self.lease_ms.max(1)).clamp(1, STRETCH_MAX)
            }
        }
    }
}

/// Numbers the metadata that a replica asks to persist, from 1, rising.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MetaNo(pub u64);

/// What a process finds of a replica when it starts.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// Since when this process holds the folder: no earlier one has promised anything after it (R4). `None`: since now.
    pub held_since: Option<Mono>,
    /// The newest persisted metadata; `None` if this disk never held the replica.
    pub meta: Option<Meta>,
    /// The state's progress, from the engine.
    pub state: StateProgress,
    /// The sessions at the state's applied position, from the engine.
    pub sessions: Vec<SessionState>,
    /// The log holds records after this position.
    pub log_start: Seq,
    /// The end of the log; already made durable (rule L5). `log_start` if it is empty.
    pub log_end: Seq,
    /// Origins of the retained log, in order, and of `log_start` if the log knows it.
    pub origins: Vec<OriginSpan>,
    /// The log's groups after `state.applied`, contiguous up to `log_end`.
    pub groups: Vec<Group>,
    /// The log's generation.
    pub generation: LogGeneration,
    /// What the log or the engine found damaged; the replica starts unsynced.
    pub damage: Option<String>,
}

/// How far the state in the engine has come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateProgress {
    /// Records up to here are in the state.
    pub applied: Seq,
    /// The origin of the record at `applied`.
    pub applied_origin: Option<Origin>,
    /// The replicated clock at `applied`.
    pub log_time: LogTime,
    /// Rows may be newer than `applied`, up to here.
    pub merge_until: Seq,
    /// A scan is under way.
    pub scan: Option<TransferCursor>,
}

/// Where a scan goes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferCursor {
    /// The last key copied; `None` before the first.
    pub after: Option<Bytes>,
    /// The next page's number.
    pub page_no: u64,
}

/// Everything that can happen to a replica.
#[derive(Clone, Debug)]
pub enum Input {
    /// A chain config is offered, from whatever source; rules C1 and C2 are checked here.
    Config(ChainConfig),
    /// The node is (or is no longer) asked to follow this chain as a learner (rule M4).
    Learn(bool),
    /// The master allows a removed replica to delete its log and state (rule M5).
    Delete {
        /// The epoch for which the rule holds; a replica in another epoch ignores the input.
        epoch: Epoch,
    },
    /// A fellow's message arrived.
    Message {
        /// The fellow; the runtime has checked cluster and node.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// The stream to this fellow broke: messages sent to it may be lost.
    LinkLost {
        /// The fellow.
        to: NodeId,
    },
    /// Clients' requests, in order; all that the inbox holds.
    Requests(Vec<Request>),
    /// The log has made durable everything asked for up to and including these.
    Persisted {
        /// The generation that `durable` counts in; an older one is ignored (rule L3).
        generation: LogGeneration,
        /// The last `seq` of the newest durable group of that generation (or the cut's or reset's position).
        durable: Seq,
        /// The newest metadata that is durable.
        meta: MetaNo,
    },
    /// The engine has applied records up to `applied`; those up to `flushed` survive a crash (none while a scan
    /// is under way: a copy that is not whole is nothing).
    Applied {
        /// Visible to reads.
        applied: Seq,
        /// Survives a crash.
        flushed: Seq,
    },
    /// The engine has written a scan's page (see [`Apply::Page`]).
    PageApplied {
        /// The page.
        page_no: u64,
    },
    /// The answer to a [`LogRead`].
    LogRead {
        /// The link that wanted it.
        link: LinkId,
        /// Contiguous groups, starting with the one after the position asked for; empty if the log no longer has it.
        groups: Vec<Group>,
    },
    /// The answer to a [`ChunkRead`].
    PageRead {
        /// The follower.
        to: NodeId,
        /// The page.
        page: Box<StatePage>,
    },
    /// The answer to a [`ExpiryRequest`].
    Due(ExpiryResponse),
    /// The runtime trimmed the log: it holds records after this position only.
    LogTrimmed {
        /// The new start.
        start: Seq,
    },
    /// Whether the disk is too full for more data. The head then accepts only deletes (D1).
    ReadOnly(bool),
    /// Whether the log is too full for any record. The head then accepts nothing (D1).
    LogFull(bool),
    /// Settings changed.
    Settings(ReplicaSettings),
    /// This replica's share of the node's memory.
    Room(MemoryBudget),
    /// The cluster has risen to this level: everybody reads what came with it ([`Replica::level`](super::Replica::level)).
    Level(Level),
    /// Clients have read at this replica since the last time.
    Asked,
    /// A timer that [`Outputs::timers`] set has come due.
    Timer(Timer),
}

/// How much of a node's memory a replica may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// Bytes of records that may wait for their commit; [`limits::PENDING_BYTES_MAX`] at most.
    pub pending: usize,
    /// Bytes of applied groups that stay in memory for followers and watches that are a little behind.
    pub kept: usize,
}

impl MemoryBudget {
    /// The share of one replica among `replicas` of a node.
    #[must_use]
    pub fn per_replica(replicas: usize) -> Self {
        let share = |bytes| bytes / replicas.max(1);
        let pending = share(limits::PENDING_BYTES_PER_NODE_MAX).max(limits::GROUP_BYTES_MAX);
        Self {
            pending: pending.min(limits::PENDING_BYTES_MAX),
            kept: share(limits::LOG_CACHE_BYTES_PER_NODE_MAX).min(limits::LOG_CACHE_BYTES_MAX),
        }
    }
}

/// A replica's timers; setting one again replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// The head starts the next lease round.
    Round,
    /// Something unanswered is said again: Hello, Announce, Follow.
    Retry,
    /// A debt runs out.
    Debt,
}

/// Where an answer goes: chosen by the runtime, opaque here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplyTo {
    /// The connection.
    pub connection: u64,
    /// The request on it.
    pub request: u64,
}

/// A client's request to the head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Where the answer goes.
    pub reply_to: ReplyTo,
    /// Its name for exactly-once; `None` is at most once.
    pub id: Option<RequestId>,
    /// What to do.
    pub command: Command,
    /// What the engine has of the keys that decide about it ([`Command::needs_prior`]).
    pub prior: Option<PrereadRows>,
    /// When it is worth nothing any more: it is refused before any work.
    pub deadline: Mono,
}

/// Everything a replica asks for. Reused by the caller from step to step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outputs {
    /// For the log, in order.
    pub persist: Vec<Persist>,
    /// For fellows; messages to one node stay in order.
    pub send: Vec<Send>,
    /// For the engine, in order.
    pub apply: Vec<Apply>,
    /// For clients.
    pub replies: Vec<Reply>,
    /// Timers to set.
    pub timers: Vec<(Timer, Mono)>,
    /// Parts of the log to read for a follower that is far behind.
    pub log_reads: Vec<LogRead>,
    /// Pages of state to read for a follower that scans.
    pub page_reads: Vec<ChunkRead>,
    /// Keys to look for whose time is up.
    pub due_reads: Vec<ExpiryRequest>,
    /// What an operator would want in the log; alarms among them.
    pub events: Vec<Event>,
}

impl Outputs {
    /// Empties every queue and keeps their memory.
    pub fn clear(&mut self) {
        self.persist.clear();
        self.send.clear();
        self.apply.clear();
        self.replies.clear();
        self.timers.clear();
        self.log_reads.clear();
        self.page_reads.clear();
        self.due_reads.clear();
        self.events.clear();
    }
}

/// Something to make durable. The order in the queue is the order in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Persist {
    /// Append a group.
    Append(Group),
    /// Everything after this position is void (rule L2).
    Cut {
        /// The last position kept.
        after: Seq,
        /// The log's generation from here on (rule L3).
        generation: LogGeneration,
    },
    /// The log starts anew behind this position: a scan replaces the state.
    Reset {
        /// The next record is the one after it.
        base: Seq,
        /// The origin of the record at `base`.
        origin: Origin,
        /// The log's generation from here on.
        generation: LogGeneration,
    },
    /// New metadata.
    Meta {
        /// Its number, for [`Input::Persisted`].
        no: MetaNo,
        /// The metadata; rare, and large beside the rest.
        meta: Box<Meta>,
    },
}

/// A message to a fellow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Send {
    /// The fellow.
    pub to: NodeId,
    /// The message.
    pub message: Message,
}

/// Something for the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Apply {
    /// Committed records, in `seq` order; answered by [`Input::Applied`].
    Groups {
        /// The records. Consecutive outputs are contiguous.
        groups: Vec<Group>,
        /// Rows may be newer than these records: compare versions up to here.
        merge_until: Seq,
    },
    /// Drop the state: a scan begins, whose sessions come with page 0, or the replica is deleted.
    Wipe,
    /// A page of a scan; answered by [`Input::PageApplied`].
    Page {
        /// The rows.
        rows: Vec<StateRow>,
        /// All sessions, with the first page.
        sessions: Option<Vec<SessionState>>,
        /// The progress that stands once the page is in (with the cursor behind it; without one after the last page).
        progress: Box<StateProgress>,
        /// The page's number.
        page_no: u64,
    },
}

/// An answer to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// Where it goes.
    pub to: ReplyTo,
    /// The committed outcome, or why there is none.
    pub result: Result<Outcome, Refusal>,
    /// The rows that a batch read.
    pub found: Found,
}

impl Reply {
    pub(super) const fn done(to: ReplyTo, outcome: Outcome, found: Found) -> Self {
        Self {
            to,
            result: Ok(outcome),
            found,
        }
    }

    /// There is no outcome.
    #[must_use]
    pub const fn refused(to: ReplyTo, why: Refusal) -> Self {
        Self {
            to,
            result: Err(why),
            found: None,
        }
    }
}

/// A part of the log to read for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRead {
    /// The link that wants it; echoed in [`Input::LogRead`].
    pub link: LinkId,
    /// Records after this position.
    pub after: Seq,
    /// Bytes, at most, but at least one group.
    pub bytes_max: usize,
    /// It is for a learner, and nobody's write waits for it.
    pub learner: bool,
}

/// A page of state to read for a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkRead {
    /// The follower; echoed in [`Input::PageRead`].
    pub to: NodeId,
    /// The link.
    pub link: LinkId,
    /// The page's number.
    pub page_no: u64,
    /// Keys after this one; `None` asks for the first page, which brings the sessions.
    pub after: Option<Bytes>,
}

/// Something that an operator, a test or a controller wants to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A config was accepted and persisted, and is in force.
    EpochEntered {
        /// Its epoch.
        epoch: Epoch,
    },
    /// An offered config was refused.
    ConfigRefused(ConfigError),
    /// The replica is in sync in this epoch (rule S2).
    InSync {
        /// The epoch.
        epoch: Epoch,
        /// The start of its stint.
        joined_epoch: Epoch,
    },
    /// All debts are paid (rule R3).
    DebtsPaid {
        /// The epoch.
        epoch: Epoch,
    },
    /// The log was cut by a handshake.
    LogCut {
        /// The end before.
        from: Seq,
        /// The end now.
        to: Seq,
    },
    /// A link downwards is up.
    LinkUp {
        /// The follower.
        to: NodeId,
        /// It is a learner.
        learner: bool,
    },
    /// A scan of the source's state began or ended.
    Scan {
        /// It ended.
        done: bool,
    },
    /// The replica begins to delete its log and state (rule M5).
    Deleting,
    /// A peer sent what makes no sense; it was refused.
    PeerRefused {
        /// The peer.
        from: NodeId,
        /// Why.
        why: String,
    },
    /// An alarm: the replica stops and keeps everything (rules C2, L2).
    Fenced {
        /// The evidence.
        evidence: String,
    },
    /// An operator chose this replica's data (rule M3): the alarm is over.
    Unfenced {
        /// What it was.
        evidence: String,
    },
    /// The replica starts unsynced because something is damaged.
    Damaged {
        /// What.
        what: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_less_a_chain_has_to_do_the_fewer_rounds_it_makes_as_far_as_its_leases_allow() {
        use Activity::{Busy, Idle, Quiet};
        let intervals = |lease_ms, round_ms| {
            let settings = ReplicaSettings {
                lease_ms,
                round_ms,
                whole_bytes: 0,
            };
            [Busy, Quiet, Idle].map(|activity| {
                let every = settings.round_every(activity).as_millis();
                (settings.lease_ms(activity), every)
            })
        };
        assert_eq!(intervals(500, 100), [(500, 100), (500, 200), (2000, 800)]);
        assert_eq!(intervals(499, 100), [(499, 100), (499, 100), (1996, 400)]);
        // L_max is a constant of the protocol.
        assert_eq!(
            intervals(1500, 100),
            [(1500, 100), (1500, 200), (1500, 200)]
        );
        assert!(intervals(500, 0)[0].1 > 0, "a timer that never rests");
    }
}
