//! The node's `Admin` service: status and replica sizes. Requests meant for a master are refused.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_backup::ship::Shipper;
use catena_platform::process::Process;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::ShardId;
use catena_proto::{limits, wire};
use catena_security::Security;
use catena_shares::load::Load;
use tonic::{Request, Response, Status};

use crate::engine::{EngineError, PageLimit};
use crate::runtime::base::clock;
use crate::runtime::base::identity::{AdvertisedInfo, NodeIdentity};
use crate::runtime::base::metrics::Metrics;
use crate::runtime::control::alarms;
use crate::runtime::peer::duplicates;
use crate::runtime::peer::duplicates::Duplicates;
use crate::runtime::standby;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::misrouted::check_cluster_id;
use crate::runtime::state::settings::CurrentSettings;
use crate::runtime::state::topology::{Shard, Topology};
use crate::runtime::storage::Storage;
use crate::runtime::storage::corruption::CorruptRows;
use crate::runtime::storage::read_pool::Lane;
use crate::space::disk::runtime::shared::SpaceState;

/// The sources of a status response.
pub(crate) struct AdminContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) advertised: AdvertisedInfo,
    pub(crate) security: Security,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) settings: Arc<CurrentSettings>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) space: Arc<SpaceState>,
    pub(crate) corruption: Arc<CorruptRows>,
    pub(crate) backup: Option<Arc<Shipper>>,
    pub(crate) duplicates: Arc<Duplicates>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) load: Arc<Load>,
}

/// The `Admin` service.
pub(crate) struct AdminService {
    pub(crate) ctx: Arc<AdminContext>,
    /// The master addresses that the node was started with.
    pub(crate) masters: Vec<String>,
}

#[tonic::async_trait]
impl wire::admin_server::Admin for AdminService {
    async fn node_status(
        &self,
        request: Request<wire::NodeStatusRequest>,
    ) -> Result<Response<wire::NodeStatusResponse>, Status> {
        let ctx = &self.ctx;
        check_cluster_id(ctx.identity.cluster, &request.get_ref().cluster_id)
            .map_err(|r| r.to_status())?;
        let shards: Vec<_> = ctx.topology.shards.read().values().cloned().collect();
        let replicas: Vec<_> = shards.iter().filter_map(|s| replica_status(s)).collect();
        let fenced = shards.iter().filter_map(|shard| {
            let evidence = shard.replica.read().status(clock::now()).fenced?;
            Some(wire::Alarm {
                name: alarms::FENCED.into(),
                since_ms: shard
                    .fenced_since_ms
                    .load(std::sync::atomic::Ordering::Relaxed),
                detail: format!("fenced: {evidence}"),
            })
        });
        let others = alarms::node_alarms(
            &ctx.space,
            &ctx.security,
            ctx.backup.as_deref(),
            &ctx.corruption,
            &*ctx.storage.engine,
            &ctx.topology,
        )
        .into_iter();
        let config = ctx.topology.config();
        let locks = shards.iter().filter_map(|shard| {
            let lock = alarms::OverdueLock::of(&shard.replica.read(), &config)?;
            Some(lock.alarm(shard.id))
        });
        let mode = &ctx.topology.mode;
        let others = others.chain(locks).chain(standby::alarms(mode));
        let others = others.map(|alarm| wire::Alarm {
            name: alarm.name.to_owned(),
            since_ms: alarm.since_ms,
            detail: alarm.detail,
        });
        let alarms = fenced.chain(others).collect();
        let uptime = clock::now().since(ctx.lifecycle.started);
        let etcd = ctx.lifecycle.etcd.as_ref();
        let mut response = Response::new(wire::NodeStatusResponse {
            cluster_id: Bytes::copy_from_slice(&ctx.identity.cluster.to_bytes()),
            node_id: ctx.identity.node.get(),
            disk_id: Bytes::copy_from_slice(&ctx.identity.disk.to_bytes()),
            incarnation: ctx.identity.incarnation.get(),
            version: ctx.advertised.speaks.program.clone(),
            speaks: Some((&ctx.advertised.speaks).into()),
            config: Some((&*config).into()),
            config_source: (*ctx.topology.config_source.lock()).to_owned(),
            replicas,
            alarms,
            uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
            masters: self.masters.clone(),
            settings_version: ctx.settings.get().version.get(),
            usage: Some(usage(ctx)),
            etcd_namespace: etcd.map(|it| it.namespace.clone()).unwrap_or_default(),
            etcd_request_bytes_max: etcd.map_or(0, |it| it.request_bytes_max),
            now_ms: clock::wall_ms(),
            standby: standby::status(mode),
            fence_ms: mode.fence_ms().unwrap_or(0),
            backup: Some(
                ctx.backup
                    .as_deref()
                    .map(Shipper::status)
                    .unwrap_or_default(),
            ),
        });
        *response.metadata_mut() =
            duplicates::on_status(ctx.identity.node, &ctx.duplicates, &ctx.lifecycle, &request);
        Ok(response)
    }

    async fn measure_replicas(
        &self,
        request: Request<wire::MeasureReplicasRequest>,
    ) -> Result<Response<wire::MeasureReplicasResponse>, Status> {
        let request = request.into_inner();
        check_cluster_id(self.ctx.identity.cluster, &request.cluster_id)
            .map_err(|r| r.to_status())?;
        let ctx = Arc::clone(&self.ctx);
        let measure = move || measure_replicas(&ctx.topology, &ctx.storage, &request);
        let measured = self
            .ctx
            .storage
            .read_pool
            .run_background(Lane::Admin, measure);
        let replicas = measured
            .await
            .map_err(|why| Status::unavailable(why.to_string()))?
            .map_err(|why| Status::unavailable(why.to_string()))?;
        Ok(Response::new(wire::MeasureReplicasResponse { replicas }))
    }

    async fn change_node(
        &self,
        _: Request<wire::ChangeNodeRequest>,
    ) -> Result<Response<wire::ChangeNodeResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn why(
        &self,
        _: Request<wire::WhyRequest>,
    ) -> Result<Response<wire::WhyResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn master_status(
        &self,
        _: Request<wire::MasterStatusRequest>,
    ) -> Result<Response<wire::MasterStatusResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn change_chain(
        &self,
        _: Request<wire::ChangeChainRequest>,
    ) -> Result<Response<wire::ChangeChainResponse>, Status> {
        Err(self.not_a_master())
    }

    type EventsStream = futures::stream::Empty<Result<wire::ControlEvent, Status>>;

    async fn events(
        &self,
        _: Request<wire::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        Err(self.not_a_master())
    }

    async fn switch_controller(
        &self,
        _: Request<wire::SwitchControllerRequest>,
    ) -> Result<Response<wire::SwitchControllerResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn list_settings(
        &self,
        _: Request<wire::ListSettingsRequest>,
    ) -> Result<Response<wire::ListSettingsResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn change_settings(
        &self,
        _: Request<wire::ChangeSettingsRequest>,
    ) -> Result<Response<wire::ChangeSettingsResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn change_masters(
        &self,
        _: Request<wire::ChangeMastersRequest>,
    ) -> Result<Response<wire::ChangeMastersResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn thaw_masters(
        &self,
        _: Request<wire::ThawMastersRequest>,
    ) -> Result<Response<wire::ThawMastersResponse>, Status> {
        Err(self.not_a_master())
    }

    type BackupStream = futures::stream::Empty<Result<wire::BackupPiece, Status>>;

    async fn backup(
        &self,
        _: Request<wire::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        Err(self.not_a_master())
    }

    async fn rollout_status(
        &self,
        _: Request<wire::RolloutStatusRequest>,
    ) -> Result<Response<wire::RolloutStatusResponse>, Status> {
        Err(self.not_a_master())
    }

    async fn change_rollout(
        &self,
        _: Request<wire::ChangeRolloutRequest>,
    ) -> Result<Response<wire::ChangeRolloutResponse>, Status> {
        Err(self.not_a_master())
    }
}

impl AdminService {
    fn not_a_master(&self) -> Status {
        let node = self.ctx.identity.node;
        Status::unimplemented(format!(
            "this is node {node}, not a master: send the request to a master"
        ))
    }
}

fn usage(ctx: &AdminContext) -> wire::NodeUsage {
    let space = ctx.space.measured();
    let log_bytes = ctx.space.log.lock().bytes;
    let process = Process::current();
    let cpu_time = process.cpu_time().unwrap_or_default();
    let [shared_reads, shared_writes] = ctx.load.shared_totals();
    wire::NodeUsage {
        shared_reads,
        shared_writes,
        requests: Some(ctx.metrics.stats.snapshot().into()),
        client_reads: ctx.metrics.reads.get(),
        disk_total_bytes: space.total_bytes,
        disk_free_bytes: space.free_bytes,
        state_bytes: ctx.storage.engine.disk_usage().disk_bytes,
        log_bytes,
        cpu_time_ms: u64::try_from(cpu_time.as_millis()).unwrap_or(u64::MAX),
        resident_memory_bytes: process.resident_memory_bytes().unwrap_or(0),
        memory_budget_bytes: ctx.storage.memory_budget_bytes,
    }
}

fn replica_status(shard: &Shard) -> Option<wire::ReplicaStatus> {
    let replica = shard.replica.read();
    let chain = replica.chain().filter(|_| !replica.is_deleted())?;
    let status = replica.status(clock::now());
    let lag = replica.read_view().lag(clock::now());
    Some(wire::ReplicaStatus {
        chain: Some(chain.into()),
        role: status.standing.as_str().to_owned(),
        in_sync: status.in_sync,
        synced: status.synced,
        serving_reads: status.serving_reads,
        last_seq: status.last.get(),
        durable_seq: status.durable.get(),
        commit_seq: status.commit.get(),
        applied_seq: status.applied.get(),
        why: status.why,
        fenced: status.fenced.is_some(),
        pending_bytes: status.pending_bytes as u64,
        catching_up: status.catching_up.map(|run| wire::CatchingUp {
            bytes: run.bytes,
            all_bytes: run.bytes_all,
            bytes_per_s: run.bytes_per_s,
            left_ms: run
                .left
                .map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
        }),
        copied_log_bytes: status.copied.log_bytes,
        copied_state_bytes: status.copied.state_bytes,
        has_stopped_writes: replica.has_stopped_writes(clock::now()),
        usage: shard.load(&replica).as_ref().map(Into::into),
        lag_ms: lag.map_or(0, |lag| u64::try_from(lag.as_millis()).unwrap_or(u64::MAX)),
    })
}

/// The longest scan for one request, to leave the disk to other work.
const DURATION_MAX: Duration = Duration::from_secs(5);

/// Measures the requested replicas that this node holds, within one time budget for all of them.
/// Operators plan moves with the result.
///
/// Sizes are not tracked, because every write would have to read the row that it replaces. They are
/// measured by scanning the rows for a limited time.
fn measure_replicas(
    topology: &Topology,
    storage: &Storage,
    request: &wire::MeasureReplicasRequest,
) -> Result<Vec<wire::ReplicaSize>, EngineError> {
    let within = Duration::from_millis(u64::from(request.within_ms)).min(DURATION_MAX);
    let end = clock::now().plus(within);
    let mut sizes = Vec::new();
    let mut left = u32::try_from(request.shard_ids.len()).unwrap_or(u32::MAX);
    for id in &request.shard_ids {
        let shard = topology.shards.read().get(&ShardId::new(*id)).cloned();
        let range = shard.and_then(|s| s.replica.read().chain().map(|c| c.range.clone()));
        // A small replica leaves its unused time to the others.
        let now = clock::now();
        let until = now.plus(end.since(now) / left.max(1));
        left = left.saturating_sub(1);
        if let Some(range) = range {
            let (bytes, rest) = measure_range(storage, range, || clock::now() < until)?;
            sizes.push(wire::ReplicaSize {
                shard_id: *id,
                bytes,
                whole: rest.is_none(),
            });
        }
    }
    Ok(sizes)
}

/// Returns the bytes of keys and values in `range`, and the part of the range that was not scanned.
/// Scans at least one page, and more while `should_continue` returns true.
fn measure_range(
    storage: &Storage,
    mut range: KeyRange,
    mut should_continue: impl FnMut() -> bool,
) -> Result<(u64, Option<KeyRange>), EngineError> {
    let limit = PageLimit {
        rows: limits::SCAN_PAGE_ROWS_MAX,
        bytes: limits::SCAN_PAGE_BYTES_MAX,
    };
    let mut bytes = 0;
    loop {
        // One view per page, so that the engine need not retain overwritten rows.
        let page = storage.engine.view()?.page(&range, limit, false)?;
        let row_bytes = page
            .rows
            .iter()
            .map(|(key, row)| key.len() + row.value.len());
        bytes += row_bytes.sum::<usize>() as u64;
        match page.rows.last() {
            Some((key, _)) if page.more => range.start = key_after(key),
            _ => return Ok((bytes, None)),
        }
        if !should_continue() {
            return Ok((bytes, Some(range)));
        }
    }
}
