//! Construction of the state that several parts of the runtime share.
//!
//! [`Components`] exists only during startup. No task holds it: each gets the handles that it
//! needs.

use std::sync::Arc;

use catena_backup::BackupStore;
use catena_backup::ship::{Options, Shipper};
use catena_proto::time::Mono;
use catena_security::Security;
use catena_shares::load::Load;
use catena_shares::{FairBudget, Throttle, Traffic};
use parking_lot::Mutex;

use super::shutdown::ShutdownContext;
use crate::control::restore_fence::RestoreFence;
use crate::runtime::access::AccessStore;
use crate::runtime::backup::{BackupSource, read_state_file};
use crate::runtime::base::identity::{AdvertisedInfo, NodeIdentity};
use crate::runtime::base::limits::AdmissionLimits;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::config::failpoints::Slowdown;
use crate::runtime::config::settings::SettingsStore;
use crate::runtime::config::store::{ConfigContext, ConfigStore, load_restore_fence};
use crate::runtime::driver::expiry::ExpiryContext;
use crate::runtime::peer::PeerContext;
use crate::runtime::peer::duplicates::Duplicates;
use crate::runtime::peer::liveness::Peers;
use crate::runtime::read::ReadPath;
use crate::runtime::server::ScanPermits;
use crate::runtime::server::ServerContext;
use crate::runtime::server::budget::ResponseBudget;
use crate::runtime::server::bulk::BulkQueue;
use crate::runtime::server::unary::large_keys::{HEAVY_GETS_KIB, LargeKeys};
use crate::runtime::standby;
use crate::runtime::state::audit::AuditTrail;
use crate::runtime::state::lifecycle::{AliveGuard, EtcdHandle, Lifecycle};
use crate::runtime::state::misrouted::Refusals;
use crate::runtime::state::replies::ReplyRouter;
use crate::runtime::state::settings::CurrentSettings;
use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::DriverInbox;
use crate::runtime::storage::Storage;
use crate::runtime::storage::corruption::CorruptRows;
use crate::runtime::storage::disk_watch::DiskWatch;
use crate::runtime::storage::log_thread::LogQueue;
use crate::runtime::storage::prev_values::PrevValues;
use crate::runtime::storage::throttle::RepairThrottle;
use crate::scrub::runtime::RepairContext;
use crate::space::disk::runtime::shared::SpaceState;
use crate::space::eviction::runtime::EvictionContext;
use crate::space::eviction::runtime::members::Members;
use crate::space::quota::runtime::QuotaState;
use crate::space::quota::runtime::exchange::UsageExchange;
use crate::watch::history::runtime::{Archive, History, HistoryContext};
use crate::watch::runtime::Watches;

/// The control state that startup has read from the data directory.
pub(super) struct Loaded {
    pub(super) topology: Topology,
    pub(super) settings_store: SettingsStore,
    pub(super) access: AccessStore,
}

/// One handle to each shared component of a node.
pub(super) struct Components {
    pub(super) identity: NodeIdentity,
    pub(super) advertised: AdvertisedInfo,
    pub(super) security: Security,
    pub(super) access: Arc<AccessStore>,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) topology: Arc<Topology>,
    pub(super) admission: AdmissionLimits,
    pub(super) traffic: Traffic,
    pub(super) load: Arc<Load>,
    pub(super) inbox: Arc<DriverInbox>,
    pub(super) replies: Arc<ReplyRouter>,
    pub(super) signals: Arc<ControlSignals>,
    pub(super) settings: Arc<CurrentSettings>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) storage: Arc<Storage>,
    pub(super) log: Arc<LogQueue>,
    pub(super) disk: Arc<DiskWatch>,
    pub(super) space: Arc<SpaceState>,
    pub(super) throttle: Arc<RepairThrottle>,
    pub(super) corruption: Arc<CorruptRows>,
    pub(super) prev_values: Arc<PrevValues>,
    pub(super) settings_store: Arc<SettingsStore>,
    pub(super) restore_fence: Arc<Mutex<RestoreFence>>,
    pub(super) peers: Arc<Peers>,
    pub(super) duplicates: Arc<Duplicates>,
    pub(super) watches: Arc<Watches>,
    pub(super) history: Arc<History>,
    pub(super) quotas: Arc<QuotaState>,
    pub(super) usage: Arc<UsageExchange>,
    pub(super) audit: Arc<AuditTrail>,
    pub(super) backup: Option<Arc<Shipper>>,
}

impl Components {
    pub(super) fn new(
        identity: NodeIdentity,
        advertised: AdvertisedInfo,
        started: Mono,
        etcd: Option<EtcdHandle>,
        loaded: Loaded,
        storage: Storage,
        alive: AliveGuard,
    ) -> Self {
        let Loaded {
            topology,
            settings_store,
            access,
        } = loaded;
        standby::load_fence(&storage, &topology.mode);
        let admission = AdmissionLimits::of_this_process();
        let metrics = Metrics::default();
        metrics.register_security(&access.security);
        let replies = Arc::new(ReplyRouter::default());
        let lifecycle = Arc::new(Lifecycle::new(started, etcd, Arc::clone(&replies), alive));
        let settings = Arc::clone(settings_store.current());
        let (topology, metrics) = (Arc::new(topology), Arc::new(metrics));
        let quotas = Arc::new(QuotaState::new(Arc::clone(&topology)));
        metrics.register_collector(Box::new(Arc::clone(&quotas)));
        let usage = UsageExchange::new(identity, Arc::clone(&topology), access.security.clone());
        let throttle = RepairThrottle::new(
            Arc::clone(&lifecycle),
            Arc::clone(&settings),
            Arc::clone(&topology),
            Arc::clone(&metrics),
        );
        let (log, prev_values) = (Arc::new(LogQueue::new()), Arc::default());
        let watches = Watches::new(Arc::clone(&log), Arc::clone(&prev_values));
        let restore_fence =
            load_restore_fence(&storage.data_dir.config_dir(), topology.config().position);
        let archive = Archive::load(storage.data_dir.root(), started);
        let (storage, space, throttle) = (Arc::new(storage), Arc::default(), Arc::new(throttle));
        let history = HistoryContext {
            identity,
            security: access.security.clone(),
            lifecycle: Arc::clone(&lifecycle),
            topology: Arc::clone(&topology),
            settings: Arc::clone(&settings),
            metrics: Arc::clone(&metrics),
            storage: Arc::clone(&storage),
            space: Arc::clone(&space),
            throttle: Arc::clone(&throttle),
            log: Arc::clone(&log),
        };
        Self {
            identity,
            advertised,
            security: access.security.clone(),
            access: Arc::new(access),
            lifecycle,
            topology,
            admission,
            traffic: Traffic::default(),
            load: Arc::default(),
            inbox: Arc::new(DriverInbox::new(admission.inbox_bytes())),
            replies,
            signals: Arc::default(),
            settings,
            metrics,
            storage,
            log,
            disk: Arc::default(),
            space,
            throttle,
            corruption: Arc::default(),
            prev_values,
            settings_store: Arc::new(settings_store),
            restore_fence: Arc::new(Mutex::new(restore_fence)),
            peers: Arc::default(),
            duplicates: Arc::default(),
            watches: Arc::new(watches),
            history: Arc::new(History::new(history, archive)),
            quotas,
            usage: Arc::new(usage),
            audit: Arc::default(),
            backup: None,
        }
    }

    /// Creates the node's backup, before any task starts.
    pub(super) fn add_backup(&mut self, store: &BackupStore, options: Options) {
        let NodeIdentity { cluster, node, .. } = self.identity;
        let source = Arc::new(BackupSource {
            node,
            security: self.security.clone(),
            topology: Arc::clone(&self.topology),
            peers: Arc::clone(&self.peers),
            watches: Arc::clone(&self.watches),
            storage: Arc::clone(&self.storage),
            corruption: Arc::clone(&self.corruption),
            audit: Arc::clone(&self.audit),
            saved: read_state_file(&self.storage),
            saving: Arc::default(),
        });
        let backup = Arc::new(Shipper::new(store, cluster, node, source, options));
        self.metrics.register_collector(backup.metrics());
        self.backup = Some(backup);
    }

    /// Creates the config store. A node has exactly one, because it serializes config changes.
    pub(super) fn config_store(&self) -> Arc<ConfigStore> {
        Arc::new(ConfigStore::new(ConfigContext {
            identity: self.identity,
            lifecycle: Arc::clone(&self.lifecycle),
            topology: Arc::clone(&self.topology),
            inbox: Arc::clone(&self.inbox),
            signals: Arc::clone(&self.signals),
            storage: Arc::clone(&self.storage),
            settings: Arc::clone(&self.settings_store),
            restore_fence: Arc::clone(&self.restore_fence),
        }))
    }

    pub(super) fn peer_context(&self) -> Arc<PeerContext> {
        Arc::new(PeerContext {
            identity: self.identity,
            advertised: self.advertised.clone(),
            security: self.security.clone(),
            lifecycle: Arc::clone(&self.lifecycle),
            topology: Arc::clone(&self.topology),
            inbox: Arc::clone(&self.inbox),
            signals: Arc::clone(&self.signals),
            settings: Arc::clone(&self.settings),
            disk: Arc::clone(&self.disk),
            peers: Arc::clone(&self.peers),
            duplicates: Arc::clone(&self.duplicates),
        })
    }

    pub(super) fn repair_context(&self) -> Arc<RepairContext> {
        Arc::new(RepairContext {
            identity: self.identity,
            security: self.security.clone(),
            lifecycle: Arc::clone(&self.lifecycle),
            topology: Arc::clone(&self.topology),
            signals: Arc::clone(&self.signals),
            metrics: Arc::clone(&self.metrics),
            storage: Arc::clone(&self.storage),
            throttle: Arc::clone(&self.throttle),
            corruption: Arc::clone(&self.corruption),
        })
    }

    pub(super) fn expiry_context(&self) -> Arc<ExpiryContext> {
        Arc::new(ExpiryContext {
            lifecycle: Arc::clone(&self.lifecycle),
            topology: Arc::clone(&self.topology),
            inbox: Arc::clone(&self.inbox),
            storage: Arc::clone(&self.storage),
        })
    }

    pub(super) fn eviction_context(&self) -> Arc<EvictionContext> {
        let (topology, security) = (Arc::clone(&self.topology), self.security.clone());
        Arc::new(EvictionContext {
            lifecycle: Arc::clone(&self.lifecycle),
            reads: self.read_path(),
            replies: Arc::clone(&self.replies),
            quotas: Arc::clone(&self.quotas),
            members: Members::new(self.identity, topology, security),
            part_count: Default::default(),
        })
    }

    pub(super) fn read_path(&self) -> Arc<ReadPath> {
        Arc::new(ReadPath {
            inbox: Arc::clone(&self.inbox),
            topology: Arc::clone(&self.topology),
            metrics: Arc::clone(&self.metrics),
            storage: Arc::clone(&self.storage),
            corruption: Arc::clone(&self.corruption),
            refusals: self.refusals(),
            slowdown: self.slowdown(),
        })
    }

    pub(super) fn server_context(&self) -> Arc<ServerContext> {
        Arc::new(ServerContext {
            traffic: self.traffic.clone(),
            load: Arc::clone(&self.load),
            waiting_writes: FairBudget::new(self.admission.writes_bytes()),
            identity: self.identity,
            speaks: self.advertised.speaks.clone(),
            security: self.security.clone(),
            lifecycle: Arc::clone(&self.lifecycle),
            topology: Arc::clone(&self.topology),
            inbox: Arc::clone(&self.inbox),
            replies: Arc::clone(&self.replies),
            metrics: Arc::clone(&self.metrics),
            refusals: self.refusals(),
            slowdown: self.slowdown(),
            reads: self.read_path(),
            watches: Arc::clone(&self.watches),
            history: Arc::clone(&self.history),
            quotas: Arc::clone(&self.quotas),
            scan_permits: ScanPermits::default(),
            bulk: BulkQueue::default(),
            large_keys: LargeKeys::default(),
            large_gets: Throttle::new(HEAVY_GETS_KIB).sharing(self.traffic.clone()),
            responses: ResponseBudget::for_caches(self.storage.cache_bytes),
            audit: Arc::clone(&self.audit),
        })
    }

    pub(super) fn shutdown_context(&self) -> ShutdownContext {
        ShutdownContext {
            identity: self.identity,
            lifecycle: Arc::clone(&self.lifecycle),
            topology: Arc::clone(&self.topology),
            inbox: Arc::clone(&self.inbox),
            signals: Arc::clone(&self.signals),
            settings: Arc::clone(&self.settings_store),
            storage: Arc::clone(&self.storage),
            duplicates: Arc::clone(&self.duplicates),
            backup: self.backup.clone(),
        }
    }

    fn refusals(&self) -> Refusals {
        Refusals {
            node: self.identity.node,
            topology: Arc::clone(&self.topology),
            metrics: Arc::clone(&self.metrics),
        }
    }

    fn slowdown(&self) -> Slowdown {
        Slowdown {
            settings: Arc::clone(&self.settings_store),
            lifecycle: Arc::clone(&self.lifecycle),
        }
    }
}
