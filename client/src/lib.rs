//! The client SDK: finds the cluster behind any live node, keeps one batched
//! stream to each node it needs, and gives every operation one of three outcomes:
//! `Ok`, [`Error::Failed`] or [`Error::Unknown`].

mod admin;
mod batch;
mod client;
mod compat;
mod context;
mod error;
mod execute;
mod limits;
mod node;
mod options;
mod pipe;
pub mod plan;
mod request;
mod response;
mod routing;
mod scan;
mod session;
mod watch;

pub use admin::{
    Compaction, CompactionStatus, Events, Masters, ProcessStatus, compact_at, node_status_at,
    replica_sizes_at, status_at,
};
pub use batch::{Batch, BatchOutcome, BatchResponse};
pub use catena_proto::call::Freshness;
pub use catena_proto::config::{ChainConfig, KeyRange, NodeInfo};
pub use catena_proto::ids::{ClusterId, NodeId, Seq, ShardId};
pub use catena_proto::op::Expect;
pub use catena_proto::watch::KeyChange;
pub use client::Client;
#[doc(hidden)]
pub use compat::root::*;
pub use error::{Cause, Error};
pub use options::{Options, ReadFrom};
pub use request::{Consistency, ScanRange};
pub use response::{Counter, Deleted, Previous, ScanRow, Swap, Value, Written};
pub use scan::Scan;
pub use watch::{Watch, WatchEvent, WatchRange};
