//! Accepting and persisting cluster configs. At startup the sources are the node's own disk, then
//! the snapshot store, then the masters.
//!
//! The stored config provides routes, addresses and settings. A chain's epoch is also stored with
//! the replica's data, and only that copy is authoritative (C1).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_daemon::atomic_file::replace;
use catena_proto::config::{ChainPhase, ClusterConfig, ConfigPosition, NodeInfo};
use catena_proto::conversion::config::ParsedDelta;
use catena_proto::ids::{ClusterId, Generation, NodeId};
use catena_proto::report::ItemRefused;
use catena_proto::{limits, snapshot};
use catena_snapshots::{SnapshotStore, StoreError};
use parking_lot::Mutex;

use super::fault_switch::{FaultSwitch, Mode};
use super::settings::SettingsStore;
use crate::control::acceptor::{self, AcceptError, Decision};
use crate::control::restore_fence::RestoreFence;
use crate::replica::Input;
use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::{DriverInbox, Work};
use crate::runtime::storage::Storage;

/// Intervals for polling the snapshot store while no master is connected: normally, and while a
/// shard is being created.
const POLL_EVERY: Duration = Duration::from_secs(1);
const POLL_CREATING_EVERY: Duration = Duration::from_millis(100);
/// The longest wait for a config that is being stored. It covers the syncs of a slow disk, and is
/// half of the time that a new leader gives the nodes to subscribe.
const STORING_WAIT_MAX: Duration = Duration::from_millis(1_500);
const STORING_POLL: Duration = Duration::from_millis(5);
/// The file that holds the restore fence: the generation beyond which the restored masters
/// continue. It exists only while the node waits for their first config.
const RESTORE_FENCE_FILE: &str = "testimony";

/// The reason why a full config was not loaded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Refused(#[from] AcceptError),
    #[error(transparent)]
    Panicked(#[from] tokio::task::JoinError),
}

/// Returns the newest intact config in `dir`. Corrupt files are logged and skipped.
pub(crate) fn load_newest_config(dir: &Path, cluster: ClusterId) -> Option<ClusterConfig> {
    for name in stored_names(dir).into_iter().rev() {
        let Ok(bytes) = std::fs::read(dir.join(&name)) else {
            continue;
        };
        match snapshot::decode(&bytes.into(), Some(cluster)) {
            Ok(config) => return Some(config),
            Err(why) => tracing::warn!(name, %why, "skipping an unreadable stored config"),
        }
    }
    None
}

/// Returns the newest config in a data directory, without locking or changing the directory.
#[must_use]
pub fn stored_config(dir: &Path, cluster: ClusterId) -> Option<ClusterConfig> {
    load_newest_config(&dir.join("config"), cluster)
}

/// Loads the restore fence that the previous process left. The fence is lifted if the node's
/// config, at position `held`, already comes from the restored masters.
pub(crate) fn load_restore_fence(dir: &Path, held: ConfigPosition) -> RestoreFence {
    let (now, mut fence) = (clock::now(), RestoreFence::default());
    if let Ok(text) = std::fs::read_to_string(dir.join(RESTORE_FENCE_FILE)) {
        // A corrupt file admits no config until the masters query the node again or the fence
        // expires.
        fence.engage(now, Generation::new(text.parse().unwrap_or(u64::MAX)));
        fence.on_config_accepted(now, held);
    }
    fence
}

fn store_restore_fence(dir: &Path, beyond: Generation) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    replace(dir, RESTORE_FENCE_FILE, beyond.get().to_string().as_bytes())
}

/// Returns the file names of the stored configs, oldest first.
fn stored_names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(|e| e.ok()?.file_name().into_string().ok())
        .filter(|name| snapshot::position(name).is_some())
        .collect();
    names.sort();
    names
}

/// Persists a config and deletes all but the newest few.
fn store_config(dir: &Path, config: &ClusterConfig) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let bytes = snapshot::encode(config);
    if bytes.len() > limits::CONFIG_BYTES_MAX {
        // A larger file could not be read back.
        return Err(std::io::Error::other(format!(
            "the config has {} bytes; the limit is {}",
            bytes.len(),
            limits::CONFIG_BYTES_MAX
        )));
    }
    replace(dir, &snapshot::name(config.position), &bytes)?;
    let names = stored_names(dir);
    for old in names
        .iter()
        .take(names.len().saturating_sub(limits::CONFIGS_KEPT))
    {
        // A leftover old config is harmless.
        let _ = std::fs::remove_file(dir.join(old));
    }
    Ok(())
}

/// The state that accepting a config reads and updates.
pub(crate) struct ConfigContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) signals: Arc<ControlSignals>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) settings: Arc<SettingsStore>,
    pub(crate) restore_fence: Arc<Mutex<RestoreFence>>,
}

/// The single entry point for new configs, whatever their source.
pub(crate) struct ConfigStore {
    ctx: ConfigContext,
    dir: PathBuf,
    pub(crate) fault_switch: FaultSwitch,
    /// Serializes the sources, so that no other config arrives between a check and its change.
    gate: Mutex<()>,
}

impl ConfigStore {
    pub(crate) fn new(ctx: ConfigContext) -> Self {
        Self {
            dir: ctx.storage.data_dir.config_dir(),
            ctx,
            fault_switch: FaultSwitch::default(),
            gate: Mutex::new(()),
        }
    }

    /// Sets the fault switch.
    #[cfg(feature = "testing")]
    pub(crate) fn set_fault_mode(&self, mode: Mode) {
        self.fault_switch.set(mode);
        if mode == Mode::Off {
            // Configs accepted meanwhile take effect, and a new subscription fetches the rest.
            self.ctx
                .inbox
                .push(Work::Config(self.ctx.topology.config()));
            self.ctx.signals.resubscribe.notify_one();
        }
    }

    /// Accepts a newer full config item by item, never going backwards, and persists it before use
    /// (C1). Blocks on the disk.
    ///
    /// # Errors
    /// [`AcceptError`]; the current config is unchanged.
    pub(crate) fn accept(
        &self,
        offered: &ClusterConfig,
        source: &'static str,
    ) -> Result<(), AcceptError> {
        let _one_at_a_time = self.gate.lock();
        if !self.fault_switch.is_off() {
            return Err(AcceptError::Switch);
        }
        let held = self.ctx.topology.config();
        let decision = self.rules(&held).full(offered)?;
        self.apply_decision(decision, source).map(drop)
    }

    /// Accepts a delta that a master pushed, item by item, and persists it before use. A repeated
    /// delta is acknowledged again. Returns the refused items. Blocks on the disk.
    ///
    /// # Errors
    /// [`AcceptError`] if the whole delta is refused; the current config is unchanged.
    pub(crate) fn accept_delta(
        &self,
        pushed: &ParsedDelta,
    ) -> Result<Vec<ItemRefused>, AcceptError> {
        let _one_at_a_time = self.gate.lock();
        if self.fault_switch.mode() == Mode::Nack {
            return Err(AcceptError::Switch);
        }
        let held = self.ctx.topology.config();
        let unreadable = pushed.refused.iter();
        let unreadable = unreadable.map(|(index, why)| acceptor::refusal(*index, why));
        let decision = self
            .rules(&held)
            .push(&pushed.delta, unreadable.collect())?;
        if decision.next.is_none() && self.fault_switch.is_off() {
            // Send the config again to any replica that has not adopted it.
            self.ctx.inbox.push(Work::Config(held));
        }
        self.apply_decision(decision, "push")
    }

    /// Waits for a config that is being stored, for at most [`STORING_WAIT_MAX`].
    pub(crate) async fn wait_until_stored(&self) {
        let until = clock::now().plus(STORING_WAIT_MAX);
        while self.gate.is_locked() && clock::now() < until {
            tokio::time::sleep(STORING_POLL).await;
        }
    }

    fn rules<'a>(&self, held: &'a ClusterConfig) -> acceptor::Acceptor<'a> {
        acceptor::Acceptor {
            held,
            restore_fence: *self.ctx.restore_fence.lock(),
            now: clock::now(),
            mutant: None,
        }
    }

    /// Applies the acceptor's decision and returns the refused items.
    fn apply_decision(
        &self,
        decision: Decision,
        source: &'static str,
    ) -> Result<Vec<ItemRefused>, AcceptError> {
        for chain in decision.conflicts {
            self.ctx.inbox.send_input(chain.shard, Input::Config(chain));
        }
        for ItemRefused { index, reason } in &decision.refused {
            tracing::warn!(index, reason, source, "config item refused");
        }
        if let Some(next) = decision.next {
            self.adopt(next, source)?;
        }
        Ok(decision.refused)
    }

    /// Returns this node's config for restored masters, including newer chain configs that its
    /// replicas hold. Engages the restore fence, so that configs of the previous masters are
    /// refused from now on. Blocks on the disk, and while another config is being accepted.
    pub(crate) fn report_held_configs(
        &self,
        beyond: Generation,
    ) -> std::io::Result<Box<ClusterConfig>> {
        let _one_at_a_time = self.gate.lock();
        let reserve = self.ctx.storage.data_dir.reserve();
        reserve.lend_to_file(|| store_restore_fence(&self.dir, beyond))?;
        // Engage the fence first: a config that a replica learns from a peer meanwhile is then
        // either included below or refused.
        self.ctx.restore_fence.lock().engage(clock::now(), beyond);
        let mut config = (*self.ctx.topology.config()).clone();
        for shard in self.ctx.topology.shards.read().values() {
            if let Some(newest) = shard.replica.read().newest_config() {
                acceptor::take_newer_chain(&mut config, newest);
            }
        }
        Ok(Box::new(config))
    }

    /// Records the address that a node advertises for itself. The masters distribute it too, but
    /// until they do, peers and clients would use the old address. The caller must have verified
    /// the node's id and disk id. Blocks on the disk, because the address survives a restart.
    ///
    /// # Errors
    /// [`AcceptError::Persist`]; the current config is unchanged.
    pub(crate) fn update_address(
        &self,
        node: NodeId,
        addr: &str,
        http: &str,
    ) -> Result<(), AcceptError> {
        let _one_at_a_time = self.gate.lock();
        let held = self.ctx.topology.config();
        let Some(info) = held.nodes.get(&node).filter(|info| info.addr != addr) else {
            return Ok(());
        };
        tracing::info!(%node, from = info.addr, to = addr, "node address changed");
        let info = NodeInfo {
            addr: addr.to_owned(),
            http: http.to_owned(),
            ..info.clone()
        };
        let mut next = (*held).clone();
        next.nodes.insert(node, info);
        let source = *self.ctx.topology.config_source.lock();
        self.adopt(next, source)
    }

    /// Persists `next`, then puts it in force.
    fn adopt(&self, next: ClusterConfig, source: &'static str) -> Result<(), AcceptError> {
        let not_persisted = |why: std::io::Error| AcceptError::Persist(why.to_string());
        let data_dir = &self.ctx.storage.data_dir;
        let reserve = data_dir.reserve();
        reserve
            .lend_to_file(|| store_config(&self.dir, &next))
            .map_err(not_persisted)?;
        let updated = data_dir.update_format(&next);
        updated.map_err(|why| AcceptError::Persist(why.to_string()))?;
        let settings = next.settings_of(self.ctx.identity.node);
        self.ctx.settings.adopt(settings).map_err(not_persisted)?;
        tracing::info!(version = %next.position.version, source, "config accepted");
        *self.ctx.topology.config_source.lock() = source;
        if self
            .ctx
            .restore_fence
            .lock()
            .on_config_accepted(clock::now(), next.position)
        {
            // A leftover file has no effect once a newer config is stored.
            let _ = std::fs::remove_file(self.dir.join(RESTORE_FENCE_FILE));
        }
        self.ctx.topology.mode.configure(next.standby);
        let next = Arc::new(next);
        *self.ctx.topology.config.write() = Arc::clone(&next);
        if self.fault_switch.is_off() {
            self.ctx.inbox.push(Work::Config(next));
        }
        self.ctx.signals.report_wanted.notify_one();
        Ok(())
    }

    /// Polls the snapshot store, which is the only source of newer configs while no master is
    /// connected.
    pub(crate) async fn follow_store(self: Arc<Self>, store: SnapshotStore) {
        let mut has_logged = false;
        while !self.ctx.lifecycle.is_stopping() {
            let config = self.ctx.topology.config();
            let creating = config
                .chains
                .values()
                .any(|c| c.phase == ChainPhase::Creating);
            let is_bootstrapping = creating || config.chains.is_empty();
            if !self.ctx.signals.master_connected.load(Ordering::Relaxed) {
                match self.read_store(&store).await {
                    Ok(_) => has_logged = false,
                    Err(why) if !has_logged => {
                        has_logged = true;
                        tracing::warn!(
                            why = why.to_string(),
                            "cannot read the snapshot store; serving with the current config"
                        );
                    }
                    Err(_) => {}
                }
            }
            let pause = if is_bootstrapping {
                store.poll_every_min().max(POLL_CREATING_EVERY)
            } else {
                POLL_EVERY
            };
            self.ctx.lifecycle.sleep(pause).await;
        }
    }

    /// Accepts the store's newest config. Returns true if it was newer than the current one.
    /// An error does not affect serving.
    pub(crate) async fn read_store(
        self: &Arc<Self>,
        store: &SnapshotStore,
    ) -> Result<bool, LoadError> {
        let held = self.ctx.topology.config().position;
        let found = store.newest(self.ctx.identity.cluster, held).await;
        match found? {
            None => Ok(false),
            Some(newer) => self.accept_async(newer, "snapshot").await,
        }
    }

    /// Like [`ConfigStore::read_store`] with a short timeout, for a caller that falls back to a
    /// master.
    pub(crate) async fn try_store(
        self: &Arc<Self>,
        store: &SnapshotStore,
    ) -> Result<bool, LoadError> {
        let read = tokio::time::timeout(store.head_start(), self.read_store(store));
        let slow = |_| StoreError::Slow(store.head_start());
        read.await.map_err(slow)?
    }

    /// Runs [`ConfigStore::accept`] on a blocking thread. Returns true if the config was accepted.
    /// A config that has been superseded meanwhile is not an error.
    pub(crate) async fn accept_async(
        self: &Arc<Self>,
        offered: ClusterConfig,
        source: &'static str,
    ) -> Result<bool, LoadError> {
        let configs = Arc::clone(self);
        let accepting = tokio::task::spawn_blocking(move || configs.accept(&offered, source));
        match accepting.await? {
            Ok(()) => Ok(true),
            Err(AcceptError::Older { .. }) => Ok(false),
            Err(why) => Err(why.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_fence_survives_a_restart() {
        let dir = tempfile::tempdir().expect("a directory");
        let of = |generation| ConfigPosition {
            generation: Generation::new(generation),
            ..ConfigPosition::default()
        };
        let now = clock::now();
        assert!(load_restore_fence(dir.path(), of(1)).admits(now, of(2)));
        store_restore_fence(dir.path(), Generation::new(50)).expect("written");
        assert!(!load_restore_fence(dir.path(), of(1)).admits(now, of(2)));
        assert_eq!(
            load_restore_fence(dir.path(), of(51)),
            RestoreFence::default()
        );
    }
}
