//! Types shared by all parts of Catena: domain types, wire types, limits and errors.
//!
//! Pure code uses only the domain types. [`conversion`] validates wire messages and converts
//! between the two.

pub mod access;
mod cluster;
pub mod codec;
pub mod conversion;
pub mod errors;
pub mod ids;
#[doc(hidden)]
pub mod internal;
pub mod limits;
pub mod named;
mod replication;
mod request;
pub mod rng;
pub mod shared_map;
pub mod time;

pub use crate::cluster::{
    candidate, config, level, load, masters, redirect, report, settings, snapshot, split_policy,
    stats,
};
pub use crate::replication::{message, record, repair, restore};
#[doc(hidden)]
pub use crate::request::batch;
pub use crate::request::{call, op, range, watch};

#[allow(missing_docs, unreachable_pub, clippy::all, clippy::allow_attributes_without_reason, reason = "generated")]
#[rustfmt::skip]
pub mod wire {
    //! Wire types generated from `proto/catena/v1`. Only I/O boundaries use them.
    include!("../generated/catena.v1.rs");

    /// The encoded file descriptors, for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");
}
