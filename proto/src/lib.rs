//! Types shared by all parts of Catena: domain types, wire types, limits and errors.
//!
//! Pure code uses only the domain types. [`conversion`] validates wire messages and converts
//! between the two.

pub mod access;
pub mod backoff;
mod cluster;
pub mod codec;
pub mod conversion;
pub mod errors;
pub mod ids;
pub mod limits;
pub mod listener_rows;
pub mod named;
mod replication;
mod request;
pub mod rng;
pub mod shared_map;
pub mod time;

pub use self::cluster::{
    alarm_subject, audit, config, floor, keep_together, level, load, merge, node_quotas, quota,
    reachability, redirect, replica_data, report, settings, snapshot, split_policy, standby, stats,
    stop,
};
pub use crate::replication::{message, packed_rows, record, repair, restore, salvage, transaction};
pub use crate::request::{
    batch, call, counter, lock_rows, markers, op, range, refusal_marks, seams, turn, watch,
    withdrawal,
};

#[allow(missing_docs, unreachable_pub, clippy::all, clippy::allow_attributes_without_reason, reason = "generated")]
#[rustfmt::skip]
pub mod wire {
    //! Wire types generated from `proto/catena/v1`. Only I/O boundaries use them.
    include!("../generated/catena.v1.rs");

    /// The encoded file descriptors, for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");
}
