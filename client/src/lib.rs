//! The client SDK: finds the cluster behind any live node, keeps one batched
//! stream to each node it needs, and gives every operation one of three outcomes:
//! `Ok`, [`Error::Failed`] or [`Error::Unknown`].

mod admin;
mod answer;
mod batch;
mod client;
mod compaction;
mod contact;
mod data;
mod error;
mod limits;
mod node;
mod options;
mod pipe;
pub mod plan;
mod refresh;
mod scan;
mod session;
mod shared;
mod status;
mod topology;
mod turns;
mod watch;

pub use admin::{Events, Masters, Told, replica_sizes_at, status_at};
pub use answer::{
    Consistency, Counter, Deleted, Previous, ScanRange, ScanRow, Swap, Value, Written,
};
pub use batch::{Batch, BatchAnswer, BatchDone};
pub use catena_proto::call::Freshness;
pub use catena_proto::config::{ChainConfig, KeyRange, NodeInfo};
pub use catena_proto::ids::{ClusterId, NodeId, Seq, ShardId};
pub use catena_proto::op::Expect;
pub use catena_proto::watch::KeyNow;
pub use client::Client;
pub use compaction::{Compaction, CompactionStatus, compact_at};
pub use error::{Cause, Error};
pub use options::{Options, ReadFrom};
pub use scan::Scan;
pub use status::node_status_at;
pub use watch::{Watch, WatchEvent, WatchRange};
