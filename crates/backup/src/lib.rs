//! Continuous backup of user data, and reading it back as of a point in time.
//!
//! ```text
//! tail of each chain ──[`ship`]──▶ STORE/CLUSTER/… ──[`read`]──▶ `catena backup restore`
//!                                                            └──▶ `catena standby follow`
//! ```
//!
//! The backup of a shard is its committed log, plus full copies from which a replay can start.
//! Nothing here talks to a master. Every member of a chain has the same committed records, so
//! objects from several writers may overlap but never contradict each other, and writers need no
//! lock. `docs/internals/backup.md` describes the format.

mod catalog;
mod fence;
mod metadata;
mod names;
mod objects;
pub mod read;
pub mod ship;
pub mod standby;
mod store;
mod timeline;

pub use self::fence::Fence;
pub use self::metadata::{Metadata, is_forgotten};
pub use self::store::{BackupError, BackupStore};
