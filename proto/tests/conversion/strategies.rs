//! Proptest strategies that generate valid domain values.

use bytes::Bytes;
use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::call::{
    Call, CallBody, CallId, CallResponse, Freshness, Header, ScanCall, ScanPage, ScanRow,
    StaleBound,
};
use catena_proto::codec::Frame;
use catena_proto::config::{
    Candidate, ChainConfig, ChainPhase, ClusterConfig, ConfigPosition, DeltaItem, KeyRange,
    Learner, MasterInfo, Member, NodeInfo, Settings,
};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::floor::Floors;
use catena_proto::ids::{
    ClusterId, ConfigVersion, DiskId, Epoch, Generation, MasterId, NodeId, RequestNo, Seq,
    SessionId, SettingsVersion, ShardId, SlotNo,
};
use catena_proto::level::Level;
use catena_proto::load::{NodeLoad, RequestSpan, ShardLoad};
use catena_proto::merge::{MergePlan, RetiredShard};
use catena_proto::op::{Command, Expect, Outcome, RequestId, Row, WriteOp};
use catena_proto::report::{Report, SettingsReport};
use catena_proto::split_policy::SplitPolicy;
use catena_proto::standby::{ClusterMode, StandbyConfig};
use catena_proto::stats::{LATENCY_BUCKETS, Latencies, RequestStats};
use catena_proto::{limits, markers};
use proptest::prelude::*;

use super::quotas::{quota_use, quotas};
use std::time::Duration;

pub(crate) fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..=max).prop_map(Bytes::from)
}

pub(crate) fn key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 1..24).prop_map(Bytes::from)
}

/// Generates values that are small, or just too large to be copied into a frame.
fn value() -> impl Strategy<Value = Bytes> {
    let large = |byte| Bytes::from(vec![byte; Frame::COPIED_BYTES_MAX + 1]);
    prop_oneof![bytes(32), any::<u8>().prop_map(large)]
}

fn seq() -> impl Strategy<Value = Seq> {
    any::<u64>().prop_map(Seq::new)
}

fn disk() -> impl Strategy<Value = DiskId> {
    any::<u128>().prop_map(DiskId::new)
}

pub(crate) fn cluster() -> impl Strategy<Value = ClusterId> {
    any::<u128>().prop_map(ClusterId::new)
}

fn chain() -> impl Strategy<Value = ChainConfig> {
    let members = prop::collection::btree_map(1..50_u64, (disk(), 1..=5_u64), 1..=7);
    let phase = prop_oneof![Just(ChainPhase::Creating), Just(ChainPhase::Serving)];
    let range = (bytes(8), any::<Option<u8>>());
    (any::<u64>(), 5..=u64::MAX, range, phase, members).prop_map(
        |(shard, epoch, (start, end), phase, members)| ChainConfig {
            shard: ShardId::new(shard),
            epoch: Epoch::new(epoch),
            range: KeyRange {
                end: end.map(|tail| [&start[..], &[tail]].concat().into()),
                start,
            },
            phase,
            recovered: Epoch::ZERO,
            version_target: Default::default(),
            members: members
                .into_iter()
                .map(|(node, (disk, joined))| Member {
                    node: NodeId::new(node),
                    disk,
                    joined_epoch: Epoch::new(joined),
                })
                .collect(),
        },
    )
}

pub(crate) fn node() -> impl Strategy<Value = NodeInfo> {
    let http = prop::sample::select(vec!["", "[::1]:80", "h:1"]);
    let addr = "[a-z0-9.]{1,20}:[1-9][0-9]{0,3}";
    (any::<u64>(), disk(), addr, http, ".{0,8}").prop_map(|(id, disk, addr, http, zone)| NodeInfo {
        node: NodeId::new(id),
        disk,
        addr,
        http: http.to_owned(),
        zone,
    })
}

fn learner(shard: u64) -> impl Strategy<Value = Learner> {
    (any::<u64>(), disk()).prop_map(move |(node, disk)| Learner {
        shard: ShardId::new(shard),
        node: NodeId::new(node),
        disk,
    })
}

fn settings() -> impl Strategy<Value = Settings> {
    let log = (64 << 20)..=(1_u64 << 42);
    let times = (10..=2000_u64, 1..=5_u64, 10..=60_000_u64);
    (any::<u64>(), times, log).prop_map(
        |(version, (lease_ms, lease_round_ms, link_silence_ms), log_retained_bytes)| Settings {
            version: SettingsVersion::new(version),
            lease_ms,
            lease_round_ms,
            link_silence_ms,
            log_retained_bytes,
            ..Settings::default()
        },
    )
}

fn candidate() -> impl Strategy<Value = Option<Candidate>> {
    let nodes = prop::collection::btree_set((1..50_u64).prop_map(NodeId::new), 0..5);
    prop::option::of(
        (settings(), nodes).prop_map(|(settings, nodes)| Candidate { settings, nodes }),
    )
}

pub(crate) fn position() -> impl Strategy<Value = ConfigPosition> {
    any::<(u64, u64)>().prop_map(|(generation, version)| ConfigPosition {
        generation: Generation::new(generation),
        version: ConfigVersion::new(version),
    })
}

/// Generates chains that partition the key space at random keys.
pub(crate) fn chains() -> impl Strategy<Value = Vec<ChainConfig>> {
    let cuts = prop::collection::btree_set(prop::collection::vec(any::<u8>(), 1..4), 0..5);
    (cuts, chain()).prop_map(|(cuts, like)| {
        let mut starts = vec![Bytes::new()];
        starts.extend(cuts.into_iter().map(Bytes::from));
        let chain = |(at, start): (usize, &Bytes)| ChainConfig {
            shard: ShardId::new(at as u64 + 1),
            range: KeyRange {
                start: start.clone(),
                end: starts.get(at + 1).cloned(),
            },
            ..like.clone()
        };
        starts.iter().enumerate().map(chain).collect()
    })
}

fn master() -> impl Strategy<Value = MasterInfo> {
    (any::<u64>(), 1..u16::MAX, any::<bool>()).prop_map(|(master, port, http)| MasterInfo {
        master: MasterId::new(master),
        addr: format!("m{master}.example:{port}"),
        http: if http {
            format!("h:{port}")
        } else {
            String::new()
        },
    })
}

fn pending_merge(no: u64) -> (ShardId, MergePlan) {
    let merged = ChainConfig {
        shard: ShardId::new(1),
        epoch: Epoch::new(no + 9),
        range: KeyRange::all(),
        phase: ChainPhase::Serving,
        recovered: Epoch::ZERO,
        version_target: Default::default(),
        members: vec![Member {
            node: NodeId::new(no),
            disk: DiskId::new(7),
            joined_epoch: Epoch::new(1),
        }],
    };
    let plan = MergePlan {
        right_epoch: Epoch::new(no),
        start: "m".into(),
        merged,
    };
    (ShardId::new(no), plan)
}

fn retired_shard(no: u64) -> (ShardId, RetiredShard) {
    let retired = RetiredShard {
        start: no.to_string().into(),
        into: ShardId::new(1),
        recovered: Epoch::new(no - 5),
        version: ConfigVersion::new(no + 1),
    };
    (ShardId::new(1_000 + no), retired)
}

pub(crate) fn cluster_config() -> impl Strategy<Value = ClusterConfig> {
    let nodes = prop::collection::vec(node(), 0..5);
    let learners = prop::collection::vec(learner(1), 0..3);
    let masters = prop::collection::vec(master(), 0..=3);
    let rest = (settings(), candidate(), learners, masters, 1..9_u32);
    (cluster(), position(), nodes, chains(), rest).prop_map(
        |(cluster, position, nodes, chains, mut rest)| ClusterConfig {
            cluster,
            position,
            nodes: nodes.into_iter().map(|n| (n.node, n)).collect(),
            chains: chains.into_iter().map(|c| (c.shard, c)).collect(),
            learners: {
                rest.2.sort();
                rest.2
            },
            settings: rest.0,
            masters: rest.3,
            candidate: rest.1,
            level: Level::new(rest.4),
            parents: (3..rest.4.into())
                .map(|child| (ShardId::new(child), ShardId::new(child / 2)))
                .collect(),
            split_policy: (rest.4 >= 4).then(|| split_policy(rest.4.into())),
            forced_thaw: Epoch::new(u64::from(rest.4) / 4),
            merges: (5..rest.4.into()).map(pending_merge).collect(),
            retired: (5..rest.4.into()).map(retired_shard).collect(),
            floors: if rest.4 >= 6 {
                floors(rest.4.into())
            } else {
                Floors::default()
            },
            lost_members: (5..rest.4.into()).map(lost_members).collect(),
            quotas: quotas(rest.4.into()),
            standby: standby(rest.4.into()),
        },
    )
}

fn lost_members(seed: u64) -> (ShardId, Vec<NodeId>) {
    let nodes = (0..=seed % 3).map(NodeId::new);
    (ShardId::new(seed), nodes.collect())
}

fn floors(seed: u64) -> Floors {
    Floors {
        changed_at: ConfigPosition {
            generation: Generation::new(1),
            version: ConfigVersion::new(seed),
        },
        min_copies: 2,
        shards: (0..seed % 3)
            .map(|shard| (ShardId::new(shard), 1))
            .collect(),
        short_splits: (0..seed % 2)
            .map(|_| (ShardId::new(seed), ShardId::new(1)))
            .collect(),
        replicas: (seed > 2).then_some(3),
        is_growing: seed == 3,
        is_chosen: seed == 4,
    }
}

fn split_policy(seed: u64) -> SplitPolicy {
    SplitPolicy {
        is_default_rate_chosen: seed.is_multiple_of(5),
        merges: seed.is_multiple_of(2),
        keep_together: vec!["tenant/*/".into()],
        paused: seed.is_multiple_of(2),
        enabled: seed.is_multiple_of(3),
        shard_bytes_max: seed + 1,
        hot_requests_per_s: seed + 2,
        hot_excess_percent: seed + 3,
    }
}

pub(crate) fn delta_item() -> impl Strategy<Value = DeltaItem> {
    prop_oneof![
        chain().prop_map(DeltaItem::Chain),
        node().prop_map(DeltaItem::Node),
        any::<u64>().prop_map(|n| DeltaItem::NodeForgotten(NodeId::new(n))),
        prop::collection::vec(learner(7), 0..3)
            .prop_map(|set| DeltaItem::Learners(ShardId::new(7), set)),
        settings().prop_map(DeltaItem::Settings),
        prop::collection::vec(master(), 0..=7).prop_map(DeltaItem::Masters),
        candidate().prop_map(DeltaItem::Candidate),
        (1..9_u32).prop_map(|level| DeltaItem::Level(Level::new(level))),
        (0..9_u64).prop_map(|seed| DeltaItem::SplitPolicy(split_policy(seed))),
        (0..9_u64).prop_map(|seed| DeltaItem::Floors(floors(seed))),
        (0..9_u64).prop_map(|seed| DeltaItem::Quotas(quotas(seed))),
        (0..9_u64).prop_map(|seed| DeltaItem::Standby(standby(seed))),
        (0..9_u64)
            .prop_map(lost_members)
            .prop_map(|(shard, nodes)| DeltaItem::LostMembers(shard, nodes)),
        any::<u64>().prop_map(|epoch| DeltaItem::ForcedThaw(Epoch::new(epoch))),
        (2..9_u64).prop_map(|child| DeltaItem::Parent {
            child: ShardId::new(child),
            parent: ShardId::new(child / 2),
        }),
    ]
}

fn latencies() -> impl Strategy<Value = Latencies> {
    any::<[u64; LATENCY_BUCKETS]>().prop_map(Latencies::new)
}

pub(crate) fn report() -> impl Strategy<Value = Report> {
    let stats = (any::<u64>(), latencies(), latencies());
    let refused = prop::option::of((1..=u64::MAX, ".{0,9}"));
    let settings = (any::<u64>(), any::<u32>(), refused);
    (position(), stats, settings, node_load()).prop_map(|(acked, stats, settings, load)| {
        let (version, crashes, refused) = settings;
        let (failed, reads, writes) = stats;
        Report {
            no: 1,
            acked,
            effective: acked,
            config_source: "push".into(),
            replicas: Vec::new(),
            links: Vec::new(),
            history_sources: vec![NodeId::new(version)],
            etcd_listener: (crashes > 9).then(|| catena_proto::report::EtcdListener {
                namespace: "default".into(),
                is_loading: version.is_multiple_of(2),
            }),
            quota_use: quota_use(version),
            forwarded: Vec::from_iter(version.is_multiple_of(4).then(|| {
                let lost = vec![NodeId::new(1), NodeId::new(version.max(2))];
                catena_proto::report::ForwardedLinks::new(NodeId::new(7), lost)
            })),
            read_only: false,
            uptime: Duration::from_secs(1),
            alarms: Vec::new(),
            figures: RequestStats {
                failed,
                reads,
                writes,
            },
            settings: SettingsReport {
                version: SettingsVersion::new(version),
                crashes,
                refused: refused.map(|(version, why)| (SettingsVersion::new(version), why)),
            },
            leaving: version.is_multiple_of(2),
            health: version
                .is_multiple_of(3)
                .then(|| catena_proto::report::NodeHealth {
                    disk_latency: Duration::from_micros(version % 1_000_003),
                    disk_stall: Duration::from_millis(version % 9_001),
                    last_stall: Duration::from_millis(version % 7_001),
                    is_overloaded: version.is_multiple_of(5),
                    has_bulk_traffic: version.is_multiple_of(7),
                    is_throttled: version.is_multiple_of(11),
                }),
            load,
        }
    })
}

fn node_load() -> impl Strategy<Value = NodeLoad> {
    let keys = || prop::collection::vec(key(), 0..4);
    let shard = (any::<[u64; 4]>(), keys(), keys()).prop_map(|(numbers, mut by_size, requests)| {
        by_size.sort();
        ShardLoad {
            shard: ShardId::new(numbers[0]),
            bytes: numbers[1],
            writes_per_s: numbers[2],
            reads_per_s: numbers[3],
            size_samples: by_size,
            request_spans: Vec::from_iter(requests.first().map(|last| RequestSpan {
                first: last.slice(..last.len() / 2),
                last: last.clone(),
            })),
            request_samples: requests,
            single_shard_batch_age: numbers[1]
                .checked_sub(numbers[2])
                .map(Duration::from_millis),
            blocking_shard: numbers[2].checked_sub(numbers[3]).map(ShardId::new),
        }
    });
    let shards = prop::collection::vec(shard, 0..3);
    (any::<(u64, u64)>(), shards).prop_map(|((free, total), shards)| NodeLoad {
        disk_free_bytes: free,
        disk_total_bytes: total,
        utilization_percent: (free < total).then_some(free as u32),
        shards,
    })
}

pub(crate) fn expect() -> impl Strategy<Value = Expect> {
    prop_oneof![
        seq().prop_map(Expect::Version),
        bytes(16).prop_map(Expect::Value),
        Just(Expect::Absent),
        Just(Expect::Present),
    ]
}

pub(crate) fn write_op() -> impl Strategy<Value = WriteOp> {
    prop_oneof![
        value().prop_map(|value| WriteOp::Put { value }),
        Just(WriteOp::Delete),
        (expect(), bytes(32)).prop_map(|(expect, value)| WriteOp::Cas { expect, value }),
        any::<i64>().prop_map(|by| WriteOp::Incr { by }),
        bytes(32).prop_map(|suffix| WriteOp::Append { suffix }),
    ]
}

/// Generates valid batches: not empty, and each key changed once.
pub(crate) fn batch() -> impl Strategy<Value = Batch> {
    let ttl = || prop::option::of((1..1_000_000_u64).prop_map(Duration::from_millis));
    let op = prop_oneof![
        (bytes(32), ttl()).prop_map(|(value, ttl)| ChangeOp::Put { value, ttl }),
        Just(ChangeOp::Delete),
        any::<i64>().prop_map(|by| ChangeOp::Incr { by }),
        bytes(32).prop_map(|value| ChangeOp::PutKeepingTtl { value }),
        bytes(32).prop_map(|suffix| ChangeOp::Append { suffix }),
        ttl().prop_map(|ttl| ChangeOp::SetTtl { ttl }),
    ];
    let condition = (key(), expect()).prop_map(|(key, expect)| Condition { key, expect });
    let changes = |least| {
        let changes = prop::collection::btree_map(key(), op.clone(), least..5);
        changes.prop_map(|changes| {
            let changes = changes.into_iter();
            changes.map(|(key, op)| Change { key, op }).collect()
        })
    };
    let conditions = prop::collection::vec(condition, 0..4);
    let reads = prop::collection::vec(key(), 0..3);
    let batches = (conditions, changes(1), changes(0), reads).prop_map(
        |(conditions, changes, otherwise, reads)| Batch {
            conditions,
            changes,
            otherwise,
            reads,
        },
    );
    batches.prop_filter("markers are parsed as an option", |batch| {
        matches!(markers::parse_batch(batch.clone()), Command::Batch(_))
    })
}

pub(crate) fn request_id() -> impl Strategy<Value = Option<RequestId>> {
    let slot = 0..limits::SESSION_SLOTS_MAX;
    let id = (1..=u64::MAX, slot, 1..=u64::MAX).prop_map(|(session, slot, no)| RequestId {
        session: SessionId::new(session),
        slot: SlotNo::new(slot),
        no: RequestNo::new(no),
    });
    prop::option::of(id)
}

pub(crate) fn stale() -> impl Strategy<Value = Option<StaleBound>> {
    let bound = (prop::option::of(1..u64::MAX), seq());
    prop::option::of(bound.prop_map(|(lag_ms_max, seen)| StaleBound { lag_ms_max, seen }))
}

fn call_body() -> impl Strategy<Value = CallBody> {
    let plain = |command| CallBody::Command {
        request: None,
        command,
    };
    let write = (request_id(), key(), write_op()).prop_map(|(request, key, op)| {
        let command = Command::Write { key, op };
        CallBody::Command { request, command }
    });
    let several = (request_id(), batch()).prop_map(|(request, batch)| {
        let command = Command::Batch(batch);
        CallBody::Command { request, command }
    });
    let range = (bytes(8), prop::option::of(bytes(8)));
    let scan = (range, 1..=1000_u64, stale(), any::<[bool; 2]>());
    let scan = scan.prop_map(|((start, end), limit, stale, [reverse, keys_only])| {
        CallBody::Scan(Box::new(ScanCall {
            header: Header::default(),
            range: KeyRange { start, end },
            limit: Some(limit),
            reverse,
            stale,
            keys_only,
            one_moment: false,
        }))
    });
    prop_oneof![
        (key(), stale()).prop_map(|(key, stale)| CallBody::Get { key, stale }),
        scan,
        write,
        several,
        Just(plain(Command::OpenSession)),
        any::<u64>().prop_map(move |id| plain(Command::CloseSession(SessionId::new(id)))),
    ]
}

pub(crate) fn call() -> impl Strategy<Value = Call> {
    let epoch = prop::option::of(1..u64::MAX);
    let timeout = prop::option::of(1..=u32::MAX);
    (any::<u64>(), any::<u64>(), epoch, timeout, call_body()).prop_map(
        |(id, shard, epoch, timeout, body)| Call {
            id: CallId::new(id),
            shard: ShardId::new(shard),
            epoch: epoch.map(Epoch::new),
            timeout: timeout.map(|ms| Duration::from_millis(ms.into())),
            body,
        },
    )
}

pub(crate) fn outcome() -> impl Strategy<Value = Outcome> {
    let actual = prop::option::of((1..u64::MAX).prop_map(Seq::new));
    prop_oneof![
        seq().prop_map(|version| Outcome::Written { version }),
        (seq(), any::<bool>()).prop_map(|(version, existed)| Outcome::Deleted { version, existed }),
        actual
            .clone()
            .prop_map(|actual| Outcome::CasFailed { actual }),
        (any::<u16>(), actual.clone())
            .prop_map(|(condition, actual)| Outcome::ConditionFailed { condition, actual }),
        (seq(), any::<u16>(), actual).prop_map(|(version, condition, actual)| {
            Outcome::Otherwise {
                version,
                condition,
                actual,
            }
        }),
        (seq(), any::<i64>()).prop_map(|(version, value)| Outcome::Incremented { version, value }),
        Just(Outcome::NotANumber),
        Just(Outcome::Overflow),
        Just(Outcome::ValueTooLarge),
        any::<u64>().prop_map(|id| Outcome::SessionOpened {
            session: SessionId::new(id)
        }),
        Just(Outcome::SessionClosed),
    ]
}

pub(crate) fn freshness() -> impl Strategy<Value = Freshness> {
    let stale = (seq(), any::<u64>()).prop_map(|(applied, lag_ms)| Freshness { applied, lag_ms });
    prop_oneof![stale, Just(Freshness::default())]
}

pub(crate) fn row() -> impl Strategy<Value = Row> {
    let ttl = prop::option::of(any::<u64>().prop_map(Duration::from_millis));
    (value(), seq(), ttl).prop_map(|(value, version, ttl)| Row {
        value,
        version,
        ttl,
    })
}

pub(crate) fn refusal() -> impl Strategy<Value = Refusal> {
    let reason = prop::sample::select(Reason::ALL);
    let pause = prop::option::of(1..60_000_u64);
    let route = prop::option::of((chain(), prop::collection::vec(node(), 0..=7)));
    (reason, ".{0,40}", pause, any::<bool>(), route).prop_map(
        |(reason, message, pause, indefinite, route)| {
            let mut refusal = Refusal::new(reason, message);
            refusal.indefinite |= indefinite;
            if let Some(ms) = pause {
                refusal = refusal.retry_after(Duration::from_millis(ms));
            }
            match route {
                Some((chain, nodes)) => refusal.route(chain, nodes),
                None => refusal,
            }
        },
    )
}

pub(crate) fn response() -> impl Strategy<Value = CallResponse> {
    let scan_row = (key(), row()).prop_map(|(key, row)| ScanRow { key, row });
    let rows = prop::collection::vec(scan_row, 0..4);
    let page = (any::<u64>(), rows, freshness()).prop_map(|(shard, rows, freshness)| {
        CallResponse::Page(Box::new(ScanPage {
            shard: ShardId::new(shard),
            rows,
            freshness,
        }))
    });
    prop_oneof![
        page,
        (row(), freshness()).prop_map(|(row, freshness)| CallResponse::Row { row, freshness }),
        freshness().prop_map(|freshness| CallResponse::Absent { freshness }),
        outcome().prop_map(CallResponse::Outcome),
        refusal().prop_map(CallResponse::Refused),
    ]
}

pub(crate) fn header() -> impl Strategy<Value = Header> {
    (prop::option::of(cluster()), any::<bool>())
        .prop_map(|(cluster, forwarded)| Header { cluster, forwarded })
}

fn standby(seed: u64) -> StandbyConfig {
    let modes = [
        ClusterMode::Open,
        ClusterMode::Standby,
        ClusterMode::ReadOnly,
    ];
    StandbyConfig {
        mode: modes[seed as usize % 3],
        since_ms: seed,
        primary: (seed % 2 == 1).then(|| ClusterId::new(seed.into())),
        cut_ms: 2 * seed,
        last_write_ms: 3 * seed,
        lifted_fence_ms: 4 * seed,
        follower: 5 * seed,
        promoted_seq: Seq::new(6 * seed),
        ..StandbyConfig::default()
    }
}
