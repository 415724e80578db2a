//! An abstract model of the chain protocol, checked exhaustively with `stateright`.
//!
//! Random runs miss bugs that need one particular order of a few rare steps; an exhaustive search
//! at small bounds finds them. Each receipt of a lease round, the end of each lease window, and
//! each phase of a read is a separate step. [`check()`] runs the search. A [`Mutation`] weakens one
//! protocol rule to show that the search detects it, and [`script`] converts a trace for the
//! production replicas.
//!
//! [`split`] is a separate model of a shard split, `recovery` of the recoveries after one, `merge` of
//! a merge, `floor` of the floor, `transaction` of transactions across shards, `turn` of turns on a
//! contended key, `stamp` of the stamps of a missing key, and `standby` of a standby's followers.
//!
//! Rule numbers such as C3 and R2 refer to `docs/internals/protocol.md`.
//!
//! # Granularity of the steps
//!
//! - *Records, the watermark, the commit point and round completions* pass between neighbors in one
//!   exchange. They only increase on one link, and frames of another link or epoch are refused (C3,
//!   L3), so a late frame has the effect of an earlier exchange. The two mutations that accept late
//!   frames have their own steps.
//! - *Rounds* are the exception, because the time of their receipt matters (R2). They are in flight
//!   on a link, and are delivered later or lost with it.
//! - *Time* is only an order. On receiving a round, a member opens a **window**, which becomes a
//!   lease once the round is known to be complete. A window can end at any time. A promise records
//!   the windows that were open when it was last made, and lasts until they have all ended; R1, R2
//!   and the drift bound ρ guarantee no more.
//! - Steps that only enable progress happen immediately: an announcement clears lease waits (C5), a
//!   promise without open windows expires, a member gets in sync, the tail commits, and the head
//!   responds. A window ends only if a node waits for that.
//!
//! # Not covered
//!
//! - Multiple keys, sessions, log time, scans and state transfer (M4); the simulation covers these.
//!   Records have only an identity.
//! - Skips (V1). A skip is a run of records without effects from one origin, sent and synced as one.
//! - The master's reports and evidence: it knows which members are in sync at the time of a removal
//!   (M2), and its changes form one sequence (C2).
//! - Clock drift beyond ρ, and liveness.
//! - A truncation that is not yet durable at a crash; a crash loses only a suffix of the log.
//! - A durable applied position: a crash always loses it, the worst case of L5.
//! - A disk rollback across epochs ([`Bounds::rollbacks`]), which a sole member cannot detect.
//! - The `creating` epoch (C4), and recovery by an operator (M3).

#[macro_use]
mod mutation_list;

mod bounds;
mod check;
mod deletion;
pub mod floor;
mod lease;
mod master;
pub mod merge;
mod mutation;
mod properties;
pub mod recovery;
mod replay;
mod replication;
mod rules;
pub mod split;
pub mod stamp;
pub mod standby;
mod state;
mod step;
pub mod transaction;
pub mod turn;

pub use self::bounds::{Bounds, Scenario};
pub use self::check::{Limits, Report, check, scenario};
pub use self::mutation::Mutation;
pub use self::replay::script;
pub use self::rules::Rules;
pub use self::state::State;
pub use self::step::{Step, format_steps};
