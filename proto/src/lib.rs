//! Types shared by all parts of Catena: domain types, wire types, limits and errors.
//!
//! Pure code uses only the domain types. [`conversion`] validates wire messages and converts
//! between the two.

pub mod access;
#[doc(hidden)]
pub mod batch;
pub mod call;
pub mod candidate;
pub mod codec;
mod compat;
pub mod config;
pub mod conversion;
pub mod errors;
pub mod ids;
#[doc(hidden)]
pub mod internal;
pub mod level;
pub mod limits;
pub mod load;
pub mod masters;
pub mod message;
pub mod named;
pub mod op;
pub mod range;
pub mod record;
pub mod redirect;
pub mod repair;
pub mod report;
pub mod restore;
pub mod rng;
pub mod settings;
pub mod shared_map;
pub mod snapshot;
pub mod split_policy;
pub mod stats;
pub mod time;
pub mod watch;

#[doc(hidden)]
pub use crate::compat::figures;

#[allow(missing_docs, unreachable_pub, clippy::all, clippy::allow_attributes_without_reason, reason = "generated")]
#[rustfmt::skip]
pub mod wire {
    //! Wire types generated from `proto/catena/v1`. Only I/O boundaries use them.
    include!("../generated/catena.v1.rs");

    /// The encoded file descriptors, for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");
}
