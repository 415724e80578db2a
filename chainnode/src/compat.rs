//! Released names of items that have since been renamed or moved.
//!
//! Each module here is re-exported by the public module of the same name. New code must not use
//! these names.
#![allow(
    missing_docs,
    clippy::missing_const_for_fn,
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    reason = "hidden aliases of documented items"
)]

use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_proto::config::{ChainConfig, ConfigPosition, MasterInfo, Settings};
use catena_proto::ids::{Generation, LogTime, NodeId, Seq, ShardId};
use catena_proto::op::Row;
use catena_proto::record::Group;
use catena_proto::time::Mono;
use catena_proto::watch::WatchBatch;

use crate::control::crash_loop::CrashLoopGuard;
use crate::control::restore_fence::RestoreFence;
use crate::engine::StoredRow;
use crate::node_log::LogContents;
use crate::repair::{TransferSlots, TransferThrottle, Volume};
use crate::replica::{
    AppendDeltas, Identity, MemoryBudget, MissingBase, Mutant, Outputs, Recovered, Refusal,
    Replica, ReplicaSettings, Watch, WatchEnd, WatchStep,
};
use crate::runtime::MasterSelector;
use crate::runtime::data_dir::{DataDir, DataDirError};

pub(crate) mod root {
    pub mod probation {
        pub use crate::control::crash_loop::{CRASH_WINDOW, CRASHES_MAX, SOAK};
        #[deprecated(note = "renamed to `CrashLoopGuard`")]
        pub type Probation = crate::control::crash_loop::CrashLoopGuard;
    }

    pub mod testimony {
        pub use crate::control::restore_fence::FENCE_DURATION as BINDS;
        #[deprecated(note = "renamed to `RestoreFence`")]
        pub type Testimony = crate::control::restore_fence::RestoreFence;
    }

    #[cfg(any(test, feature = "sim"))]
    pub mod stage {
        pub use crate::sim::ReadResponse as Answer;
        pub use crate::sim::*;
        #[deprecated(note = "renamed to `ScriptResult`")]
        pub type Played = crate::sim::ScriptResult;
        #[deprecated(note = "renamed to `StaleReadResponse`")]
        pub type StaleAnswer = crate::sim::StaleReadResponse;
    }
}

pub(crate) mod engine {
    pub use crate::engine::row_digest as print_of;
    #[deprecated(note = "renamed to `ExpiredKeys`")]
    pub type DueKeys = crate::engine::ExpiredKeys;
    #[deprecated(note = "renamed to `RowRepair`")]
    pub type Mend = crate::engine::RowRepair;
    pub use crate::engine::RepairOutcome as Mended;
    #[deprecated(note = "renamed to `RowDigests`")]
    pub type Prints = crate::engine::RowDigests;
    #[deprecated(note = "renamed to `TransferProgress`")]
    pub type ScanProgress = crate::engine::TransferProgress;
}

pub(crate) mod node_log {
    #[deprecated(note = "renamed to `LogContents`")]
    pub type Found = crate::node_log::LogContents;
}

pub(crate) mod repair {
    pub use crate::repair::resolve as judge;
    #[deprecated(note = "renamed to `Volume`")]
    pub type Amount = crate::repair::Volume;
    #[deprecated(note = "renamed to `TransferThrottle`")]
    pub type Beside = crate::repair::TransferThrottle;
    #[deprecated(note = "renamed to `KeyDigest`")]
    pub type Held = crate::repair::KeyDigest;
    #[deprecated(note = "renamed to `RateLimiter`")]
    pub type Pace = crate::repair::RateLimiter;
    #[deprecated(note = "renamed to `TransferSlots`")]
    pub type Turns = crate::repair::TransferSlots;
}

pub(crate) mod replica {
    pub use crate::replica::apply_delta as lengthen;
    #[deprecated(note = "renamed to `CatchUpProgress`")]
    pub type CatchingUp = crate::replica::CatchUpProgress;
    #[deprecated(note = "renamed to `CatchUpBytes`")]
    pub type Copied = crate::replica::CatchUpBytes;
    #[deprecated(note = "renamed to `ExpiryResponse`")]
    pub type Due = crate::replica::ExpiryResponse;
    #[deprecated(note = "renamed to `ExpiryRequest`")]
    pub type DueRead = crate::replica::ExpiryRequest;
    pub use crate::replica::WatchStep as Look;
    #[deprecated(note = "renamed to `ChunkRead`")]
    pub type PageRead = crate::replica::ChunkRead;
    #[deprecated(note = "renamed to `AppendDeltas`")]
    pub type Pieces = crate::replica::AppendDeltas;
    #[deprecated(note = "renamed to `PrereadRows`")]
    pub type Prior = crate::replica::PrereadRows;
    #[deprecated(note = "renamed to `MemoryBudget`")]
    pub type Room = crate::replica::MemoryBudget;
    #[deprecated(note = "renamed to `TransferCursor`")]
    pub type ScanCursor = crate::replica::TransferCursor;
    #[deprecated(note = "renamed to `MissingBase`")]
    pub type Torn = crate::replica::MissingBase;
}

#[doc(hidden)]
impl CrashLoopGuard {
    #[deprecated(note = "renamed to `adopt`")]
    pub fn take(&mut self, now: Mono, settings: &Settings) -> bool {
        self.adopt(now, settings)
    }

    #[deprecated(note = "renamed to `is_soaked`")]
    pub fn is_over(&self, now: Mono) -> bool {
        self.is_soaked(now)
    }

    #[deprecated(note = "renamed to `mark_good`")]
    pub fn acquit(&mut self) {
        self.mark_good();
    }
}

#[doc(hidden)]
impl RestoreFence {
    #[deprecated(note = "renamed to `engage`")]
    pub fn give(&mut self, now: Mono, beyond: Generation) {
        self.engage(now, beyond);
    }

    #[deprecated(note = "renamed to `on_config_accepted`")]
    pub fn took(&mut self, now: Mono, position: ConfigPosition) -> bool {
        self.on_config_accepted(now, position)
    }

    #[deprecated(note = "renamed to `admits_peer_config`")]
    pub fn hears(&self, now: Mono, from: NodeId, held: Option<&ChainConfig>) -> bool {
        self.admits_peer_config(now, from, held)
    }
}

#[doc(hidden)]
impl StoredRow {
    #[deprecated(note = "renamed to `into_row`")]
    pub fn told(self, now: LogTime) -> Row {
        self.into_row(now)
    }
}

#[doc(hidden)]
impl LogContents {
    #[deprecated(note = "renamed to `corruption`")]
    pub fn damage(&self, shard: ShardId) -> Option<&str> {
        self.corruption(shard)
    }
}

#[doc(hidden)]
impl TransferThrottle {
    #[deprecated(note = "renamed to `record_writes`")]
    pub fn wrote(&mut self, now: Mono, groups: impl Iterator<Item = (ShardId, Volume)>) {
        self.record_writes(now, groups);
    }

    #[deprecated(note = "renamed to `record_transfer`")]
    pub fn copied(&mut self, now: Mono, shard: ShardId, volume: Volume) {
        self.record_transfer(now, shard, volume);
    }

    #[deprecated(note = "renamed to `min_bytes_per_s`")]
    pub fn needed(&self, now: Mono) -> u64 {
        self.min_bytes_per_s(now)
    }
}

#[doc(hidden)]
impl TransferSlots {
    #[deprecated(note = "renamed to `try_acquire`")]
    pub fn ask(&mut self, shard: ShardId, now: Mono) -> bool {
        self.try_acquire(shard, now)
    }

    #[deprecated(note = "renamed to `release`")]
    pub fn done(&mut self, shard: ShardId) {
        self.release(shard);
    }
}

#[doc(hidden)]
impl AppendDeltas {
    #[deprecated(note = "renamed to `resolve`")]
    pub fn on(self, row: Option<Row>) -> Result<Option<Row>, MissingBase> {
        self.resolve(row)
    }
}

#[doc(hidden)]
impl MemoryBudget {
    #[deprecated(note = "renamed to `per_replica`")]
    pub fn of_one_among(replicas: usize) -> Self {
        Self::per_replica(replicas)
    }
}

#[doc(hidden)]
impl Refusal {
    #[deprecated(note = "renamed to `to_client_error`")]
    pub fn told(&self) -> catena_proto::errors::Refusal {
        self.to_client_error()
    }
}

#[doc(hidden)]
impl Replica {
    #[deprecated(note = "renamed to `recover_with_mutant`")]
    pub fn recover_planted(
        id: Identity,
        settings: ReplicaSettings,
        recovered: Recovered,
        mutant: Option<Mutant>,
        now: Mono,
        out: &mut Outputs,
    ) -> Self {
        Self::recover_with_mutant(id, settings, recovered, mutant, now, out)
    }

    #[deprecated(note = "renamed to `synced_chain`")]
    pub fn whole_copy(&self) -> Option<&ChainConfig> {
        self.synced_chain()
    }

    #[deprecated(note = "renamed to `has_pending_writes`")]
    pub fn owes_answers(&self) -> bool {
        self.has_pending_writes()
    }

    #[deprecated(note = "an orphan has a `newest_config` but no `chain`")]
    pub const fn is_orphan(&self) -> bool {
        self.orphaned_in().is_some()
    }

    #[deprecated(note = "use `is_deleted`, which also covers removed replicas")]
    pub fn is_void(&self) -> bool {
        !self.ownership().may_have_rows()
    }

    #[deprecated(note = "renamed to `step_timestamped`")]
    pub fn step_stamped(
        &mut self,
        now: Mono,
        wall_ms: Option<u64>,
        input: crate::replica::Input,
        out: &mut Outputs,
    ) {
        self.step_timestamped(now, wall_ms, input, out);
    }
}

#[doc(hidden)]
impl Watch {
    #[deprecated(note = "renamed to `poll`")]
    pub fn look(&mut self, replica: &Replica, now: Mono) -> WatchStep {
        self.poll(replica, now)
    }

    #[deprecated(note = "renamed to `consume`")]
    pub fn take(&mut self, groups: &[Group], now: Mono) -> Result<Vec<WatchBatch>, WatchEnd> {
        self.consume(groups, now)
    }

    #[deprecated(note = "renamed to `consume_stored`")]
    pub fn take_stored(
        &mut self,
        groups: &[Group],
        commit: Seq,
        now: Mono,
    ) -> Result<Vec<WatchBatch>, WatchEnd> {
        self.consume_stored(groups, commit, now)
    }
}

#[doc(hidden)]
impl WatchEnd {
    #[deprecated(note = "renamed to `to_client_error`")]
    pub fn told(&self, shard: ShardId, commit: Seq) -> catena_proto::errors::Refusal {
        self.to_client_error(shard, commit)
    }
}

#[cfg(any(test, feature = "sim"))]
mod sim {
    use bytes::Bytes;
    use catena_proto::config::{ChainConfig, KeyRange, Member};
    use catena_proto::ids::{Epoch, NodeId, Seq, ShardId};
    use catena_proto::time::Mono;
    use catena_proto::watch::WatchBatch;

    use crate::replica::{Watch, WatchEnd};
    use crate::sim::{Oracle, ReadResponse, World};

    #[doc(hidden)]
    impl Oracle {
        #[deprecated(note = "renamed to `report_violation`")]
        pub fn on_rule(&mut self, rule: &'static str, what: String) {
            self.report_violation(rule, what);
        }

        #[deprecated(note = "renamed to `on_epoch_active`")]
        pub fn on_moved(&mut self, node: NodeId, epoch: Epoch, now: Mono) {
            self.on_epoch_active(node, epoch, now);
        }

        #[deprecated(note = "renamed to `left_epoch_at`")]
        pub fn moved_beyond(&self, node: NodeId, epoch: Epoch) -> Option<Mono> {
            self.left_epoch_at(node, epoch)
        }

        #[deprecated(note = "renamed to `min_version`")]
        pub fn least_version(&self, key: &Bytes) -> Seq {
            self.min_version(key)
        }

        #[deprecated(note = "renamed to `min_version_in`")]
        pub fn least_version_in(&self, range: &KeyRange) -> Seq {
            self.min_version_in(range)
        }
    }

    #[doc(hidden)]
    impl World {
        #[deprecated(note = "renamed to `has_all_committed`")]
        pub fn holds_all(&self, member: &Member) -> bool {
            self.has_all_committed(member)
        }

        #[deprecated(note = "renamed to `invalid_step`")]
        pub const fn foul(&self) -> Option<&'static str> {
            self.invalid_step()
        }

        #[deprecated(note = "renamed to `config_at`")]
        pub fn made(&self, epoch: Epoch) -> Option<&ChainConfig> {
            self.config_at(epoch)
        }

        #[deprecated(note = "renamed to `may_restore_disk`")]
        pub fn may_go_back(&self, n: u64) -> bool {
            self.may_restore_disk(n)
        }

        #[deprecated(note = "renamed to `starts_with_restored_disk`")]
        pub fn begins_behind(&self, members: &[Member]) -> bool {
            self.starts_with_restored_disk(members)
        }

        #[deprecated(note = "renamed to `resume_from`")]
        pub fn go_on_from(&mut self, chain: &ChainConfig) {
            self.resume_from(chain);
        }

        #[deprecated(note = "renamed to `had_all_committed_at`")]
        pub fn held_all_at(&self, member: &Member, at: Mono) -> bool {
            self.had_all_committed_at(member, at)
        }

        #[deprecated(note = "renamed to `crash_torn`")]
        pub fn tear(&mut self, n: u64, seed: u64) {
            self.crash_torn(n, seed);
        }

        #[deprecated(note = "renamed to `finish_read`")]
        pub fn answer(&mut self, n: u64) -> Result<ReadResponse, String> {
            self.finish_read(n)
        }

        #[deprecated(note = "renamed to `config_count`")]
        pub fn configs_made(&self) -> u64 {
            self.config_count()
        }

        #[deprecated(note = "renamed to `shards_with_pending_read`")]
        pub fn reading(&self, n: u64) -> Vec<ShardId> {
            self.shards_with_pending_read(n)
        }

        #[deprecated(note = "renamed to `select_shard`")]
        pub fn look_at(&mut self, shard: ShardId) -> ShardId {
            self.select_shard(shard)
        }

        #[deprecated(note = "renamed to `collect_violations`")]
        pub fn gather(&mut self) {
            self.collect_violations();
        }

        #[deprecated(note = "renamed to `poll_watch`")]
        pub fn tell(&mut self, n: u64, watch: &mut Watch) -> Result<Vec<WatchBatch>, WatchEnd> {
            self.poll_watch(n, watch)
        }

        #[deprecated(note = "renamed to `log`")]
        pub fn say(&mut self, line: &str) {
            self.log(line);
        }

        #[deprecated(note = "renamed to `set_ignores_configs`")]
        pub fn set_deaf(&mut self, n: u64, ignores: bool) {
            self.set_ignores_configs(n, ignores);
        }

        #[deprecated(note = "renamed to `break_link`")]
        pub fn break_wire(&mut self, from: u64, to: u64) {
            self.break_link(from, to);
        }

        #[deprecated(note = "renamed to `busy_links`")]
        pub fn busy_wires(&self) -> Vec<(u64, u64)> {
            self.busy_links()
        }

        #[deprecated(note = "renamed to `is_partitioned`")]
        pub fn is_cut(&self, a: u64, b: u64) -> bool {
            self.is_partitioned(a, b)
        }
    }
}

pub(crate) mod runtime {
    pub mod folder {
        pub use crate::runtime::data_dir::format;

        #[deprecated(note = "renamed to `data_dir::DataDir`")]
        pub type Folder = crate::runtime::data_dir::DataDir;
        pub use crate::runtime::data_dir::DataDirError as FolderError;
    }

    #[deprecated(note = "renamed to `MasterSelector`")]
    pub type Masters = crate::runtime::MasterSelector;
}

#[doc(hidden)]
impl DataDir {
    #[deprecated(note = "renamed to `mark_log_used`")]
    pub fn note_log_used(&self) -> Result<(), DataDirError> {
        self.mark_log_used()
    }

    #[deprecated(note = "renamed to `reset_as_new_disk`")]
    pub fn renew(&mut self) -> Result<(), DataDirError> {
        self.reset_as_new_disk()
    }

    #[deprecated(note = "renamed to `mark_state_corrupt`")]
    pub fn condemn_state(&self) -> Result<(), DataDirError> {
        self.mark_state_corrupt()
    }

    #[deprecated(note = "renamed to `is_state_marked_corrupt`")]
    pub fn is_state_condemned(&self) -> bool {
        self.is_state_marked_corrupt()
    }

    #[deprecated(note = "renamed to `clear_state_corrupt_mark`")]
    pub fn acquit_state(&self) -> Result<(), DataDirError> {
        self.clear_state_corrupt_mark()
    }

    #[deprecated(note = "renamed to `quarantine`")]
    pub fn put_aside(&self, subdir: &Path) -> Result<PathBuf, DataDirError> {
        self.quarantine(subdir)
    }
}

#[doc(hidden)]
impl MasterSelector {
    #[deprecated(note = "renamed to `update`")]
    pub fn learn(&mut self, current: &[MasterInfo]) {
        self.update(current);
    }

    #[deprecated(note = "renamed to `reset_backoff`")]
    pub fn was_of_use(&mut self) {
        self.reset_backoff();
    }

    #[deprecated(note = "renamed to `follow_redirect`")]
    pub fn follow(&mut self, leader: String) -> Duration {
        self.follow_redirect(leader)
    }

    #[deprecated(note = "renamed to `reconnect`")]
    pub fn again(&mut self, addr: String) -> Duration {
        self.reconnect(addr)
    }

    #[deprecated(note = "renamed to `backoff`")]
    pub fn pause(&mut self) -> Duration {
        self.backoff()
    }

    #[deprecated(note = "renamed to `backoff_after`")]
    pub fn later(&mut self, retry_after: Duration) -> Duration {
        self.backoff_after(retry_after)
    }

    #[deprecated(note = "renamed to `long_backoff`")]
    pub fn slowly(&mut self) -> Duration {
        self.long_backoff()
    }
}
