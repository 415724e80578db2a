//! Whatever we send is read back as it was; whatever else arrives is refused, and nothing panics.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::batch::*;
use catena_proto::call::*;
use catena_proto::codec::Frame;
use catena_proto::config::*;
use catena_proto::conversion::config::ParsedDelta;
use catena_proto::conversion::frames::{
    CallBodyRef, CallQueue, Calls, Responses, Route, put_response,
};
use catena_proto::conversion::pipe;
use catena_proto::conversion::write::{UnaryWrite, WriteOrBatch};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::*;
use catena_proto::level::Level;
use catena_proto::op::*;
use catena_proto::report::{Report, SettingsReport};
use catena_proto::stats::{LATENCY_BUCKETS, Latencies, RequestStats};
use catena_proto::{limits, wire};
use proptest::prelude::*;
use prost::Message;

fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..=max).prop_map(Bytes::from)
}

fn key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 1..24).prop_map(Bytes::from)
}

/// Small, or too large to be copied into a frame.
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

fn cluster() -> impl Strategy<Value = ClusterId> {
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

fn node() -> impl Strategy<Value = NodeInfo> {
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

fn position() -> impl Strategy<Value = ConfigPosition> {
    any::<(u64, u64)>().prop_map(|(generation, version)| ConfigPosition {
        generation: Generation::new(generation),
        version: ConfigVersion::new(version),
    })
}

/// Chains that share out the key space at random cuts.
fn chains() -> impl Strategy<Value = Vec<ChainConfig>> {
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

fn cluster_config() -> impl Strategy<Value = ClusterConfig> {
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
        },
    )
}

fn delta_item() -> impl Strategy<Value = DeltaItem> {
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
    ]
}

fn latencies() -> impl Strategy<Value = Latencies> {
    any::<[u64; LATENCY_BUCKETS]>().prop_map(Latencies::new)
}

fn report() -> impl Strategy<Value = Report> {
    let figures = (any::<u64>(), latencies(), latencies());
    let refused = prop::option::of((1..=u64::MAX, ".{0,9}"));
    let settings = (any::<u64>(), any::<u32>(), refused);
    (position(), figures, settings).prop_map(|(acked, figures, (version, crashes, refused))| {
        let (failed, reads, writes) = figures;
        Report {
            no: 1,
            acked,
            effective: acked,
            config_source: "push".into(),
            replicas: Vec::new(),
            links: Vec::new(),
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
        }
    })
}

fn expect() -> impl Strategy<Value = Expect> {
    prop_oneof![
        seq().prop_map(Expect::Version),
        bytes(16).prop_map(Expect::Value),
        Just(Expect::Absent),
        Just(Expect::Present),
    ]
}

fn write_op() -> impl Strategy<Value = WriteOp> {
    prop_oneof![
        value().prop_map(|value| WriteOp::Put { value }),
        Just(WriteOp::Delete),
        (expect(), bytes(32)).prop_map(|(expect, value)| WriteOp::Cas { expect, value }),
        any::<i64>().prop_map(|by| WriteOp::Incr { by }),
        bytes(32).prop_map(|suffix| WriteOp::Append { suffix }),
    ]
}

/// Well formed: something in it, each key changed once.
fn batch() -> impl Strategy<Value = Batch> {
    let ttl = || prop::option::of((1..1_000_000_u64).prop_map(Duration::from_millis));
    let op = prop_oneof![
        (bytes(32), ttl()).prop_map(|(value, ttl)| ChangeOp::Put { value, ttl }),
        Just(ChangeOp::Delete),
        any::<i64>().prop_map(|by| ChangeOp::Incr { by }),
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
    (conditions, changes(1), changes(0), reads).prop_map(
        |(conditions, changes, otherwise, reads)| Batch {
            conditions,
            changes,
            otherwise,
            reads,
        },
    )
}

fn request_id() -> impl Strategy<Value = Option<RequestId>> {
    let slot = 0..limits::SESSION_SLOTS_MAX;
    let id = (1..=u64::MAX, slot, 1..=u64::MAX).prop_map(|(session, slot, no)| RequestId {
        session: SessionId::new(session),
        slot: SlotNo::new(slot),
        no: RequestNo::new(no),
    });
    prop::option::of(id)
}

fn stale() -> impl Strategy<Value = Option<StaleBound>> {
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
    prop_oneof![
        (key(), stale()).prop_map(|(key, stale)| CallBody::Get { key, stale }),
        write,
        several,
        Just(plain(Command::OpenSession)),
        any::<u64>().prop_map(move |id| plain(Command::CloseSession(SessionId::new(id)))),
    ]
}

fn call() -> impl Strategy<Value = Call> {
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

fn outcome() -> impl Strategy<Value = Outcome> {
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

fn freshness() -> impl Strategy<Value = Freshness> {
    let stale = (seq(), any::<u64>()).prop_map(|(applied, lag_ms)| Freshness { applied, lag_ms });
    prop_oneof![stale, Just(Freshness::default())]
}

fn row() -> impl Strategy<Value = Row> {
    let ttl = prop::option::of(any::<u64>().prop_map(Duration::from_millis));
    (value(), seq(), ttl).prop_map(|(value, version, ttl)| Row {
        value,
        version,
        ttl,
    })
}

fn refusal() -> impl Strategy<Value = Refusal> {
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

fn answer() -> impl Strategy<Value = Answer> {
    prop_oneof![
        (row(), freshness()).prop_map(|(row, freshness)| Answer::Row { row, freshness }),
        freshness().prop_map(|freshness| Answer::Absent { freshness }),
        outcome().prop_map(Answer::Outcome),
        refusal().prop_map(Answer::Refused),
    ]
}

fn header() -> impl Strategy<Value = Header> {
    (prop::option::of(cluster()), any::<bool>())
        .prop_map(|(cluster, forwarded)| Header { cluster, forwarded })
}

/// Over the wire: encoded and decoded.
fn travel<W: Message + Default>(wire: W) -> W {
    W::decode(&wire.encode_to_vec()[..]).expect("our own encoding")
}

proptest! {
    #[test]
    fn configurations_travel_unchanged(config in cluster_config()) {
        prop_assume!(config.check().is_ok());
        let wire = travel(wire::ClusterConfig::from(&config));
        prop_assert_eq!(ClusterConfig::try_from(wire), Ok(config));
    }

    #[test]
    fn reports_travel(report in report()) {
        let back = Report::try_from(travel(wire::Report::from(report.clone())));
        prop_assert_eq!(back, Ok(report));
    }

    #[test]
    fn deltas_travel_unchanged(
        cluster in cluster(),
        base in position(),
        to in position(),
        items in prop::collection::vec(delta_item(), 0..6),
    ) {
        let delta = Delta { cluster, base, to, items };
        let parsed = ParsedDelta::try_from(travel(wire::Delta::from(&delta)));
        prop_assert_eq!(parsed, Ok(ParsedDelta { delta, refused: Vec::new() }));
    }

    #[test]
    fn calls_travel_unchanged_unless_given_up(calls in prop::collection::vec((call(), any::<bool>()), 0..12)) {
        let mut queue = CallQueue::default();
        for (call, _) in &calls {
            let ask = match &call.body {
                CallBody::Get { key, stale } => CallBodyRef::Get(key, stale.as_ref()),
                CallBody::Command { request, command } => CallBodyRef::Command(command, request.as_ref()),
            };
            let route = Route { shard: call.shard, epoch: call.epoch.unwrap_or(Epoch::ZERO) };
            queue.push(call.id, route, ask);
        }
        let (room, mut asked) = (queue.bytes(), calls.iter());
        let frame = queue.pack(Duration::from_millis(7), |_| {
            let (call, wanted) = asked.next()?;
            wanted.then(|| call.timeout.map_or(0, |left| left.as_millis() as u32))
        });
        let frame = frame.unwrap_or_default().to_bytes();
        prop_assert!(frame.len() <= room && queue.bytes() == 0);
        let sent: Vec<_> = calls.into_iter().filter_map(|(call, wanted)| wanted.then_some(Ok(call))).collect();
        let wire = wire::PipeRequest::decode(frame.clone())?;
        prop_assert_eq!(wire.sent_ms, sent.first().map(|_| 7));
        // Either end may be one that has the generated types only.
        for frame in [frame, Frame::of(&wire).to_bytes()] {
            let read: Vec<_> = Calls::of(&frame)?.1.map(|part| part?.1).collect();
            prop_assert_eq!(&read, &sent);
        }
        prop_assert_eq!(wire.requests.into_iter().map(Call::try_from).collect::<Vec<_>>(), sent);
    }

    #[test]
    fn answers_travel_unchanged(answers in prop::collection::vec((any::<u64>(), answer()), 0..12)) {
        let (mut frame, mut wire, mut sent) = (Frame::default(), wire::PipeResponse::default(), Vec::new());
        for (id, answer) in answers {
            let id = CallId::new(id);
            put_response(&mut frame, id, &answer);
            wire.responses.push(pipe::response(id, answer.clone()));
            sent.push(Ok((id, Ok(answer))));
        }
        prop_assert_eq!(&wire::PipeResponse::decode(frame.to_bytes())?, &wire);
        for frame in [frame, Frame::of(&wire)] {
            prop_assert_eq!(&Responses::of(&frame.to_bytes()).collect::<Vec<_>>(), &sent);
        }
    }

    #[test]
    fn unary_reads_travel_unchanged(
        header in header(),
        key in key(),
        stale in stale(),
        range in (bytes(8), prop::option::of(bytes(8))),
        limit in prop::option::of(1..u64::MAX),
        reverse in any::<bool>(),
    ) {
        let get = GetCall { header, key, stale };
        prop_assert_eq!(GetCall::try_from(travel(wire::GetRequest::from(get.clone()))), Ok(get));
        let range = KeyRange { start: range.0, end: range.1 };
        let (keys_only, one_moment) = (!reverse, limit.is_none());
        let scan = ScanCall { header, range, limit, reverse, stale, keys_only, one_moment };
        prop_assert_eq!(ScanCall::try_from(travel(wire::ScanRequest::from(scan.clone()))), Ok(scan));
    }

    #[test]
    fn unary_writes_travel_unchanged(header in header(), request in request_id(), key in key(), op in write_op()) {
        let write = WriteCall { header, request, key, op };
        let parsed = match UnaryWrite::from(write.clone()) {
            UnaryWrite::Put(w) => WriteCall::try_from(travel(w)),
            UnaryWrite::Delete(w) => WriteCall::try_from(travel(w)),
            UnaryWrite::CompareAndSwap(w) => WriteCall::try_from(travel(w)),
            UnaryWrite::Increment(w) => WriteCall::try_from(travel(w)),
            UnaryWrite::Append(w) => WriteCall::try_from(travel(w)),
        };
        prop_assert_eq!(parsed, Ok(write));
    }

    #[test]
    fn unary_batches_travel_unchanged(header in header(), request in request_id(), batch in batch()) {
        let call = BatchCall { header, request, batch };
        let wire = travel(wire::BatchRequest::from(call.clone()));
        prop_assert_eq!(BatchCall::try_from(wire), Ok(call));
    }

    #[test]
    fn a_put_or_swap_with_a_time_to_live_is_a_batch(key in key(), value in bytes(8), expect in expect(), ms in 1..1000_u64) {
        let write = |op| WriteCall { header: Header::default(), request: None, key: key.clone(), op };
        let put = UnaryWrite::from(write(WriteOp::Put { value: value.clone() }));
        let swap = UnaryWrite::from(write(WriteOp::Cas { expect: expect.clone(), value: value.clone() }));
        let (UnaryWrite::Put(put), UnaryWrite::CompareAndSwap(swap)) = (put, swap) else {
            panic!("each has a request of its own");
        };
        let change = Change { key: key.clone(), op: ChangeOp::Put { value, ttl: Some(Duration::from_millis(ms)) } };
        let condition = Condition { key, expect };
        let calls = [
            (WriteOrBatch::try_from(wire::PutRequest { ttl_ms: ms, ..put }), vec![]),
            (WriteOrBatch::try_from(wire::CompareAndSwapRequest { ttl_ms: ms, ..swap }), vec![condition]),
        ];
        for (parsed, conditions) in calls {
            let batch = Batch { conditions, changes: vec![change.clone()], ..Batch::default() };
            let call = BatchCall { header: Header::default(), request: None, batch };
            prop_assert_eq!(parsed, Ok(WriteOrBatch::Batch(call)));
        }
    }

    #[test]
    fn a_delete_that_tells_what_was_there_is_decided_by_whether_the_key_exists(key in key()) {
        let delete = wire::DeleteRequest { key: key.clone(), previous_wanted: true, ..Default::default() };
        let batch = Batch {
            conditions: vec![Condition { key: key.clone(), expect: Expect::Present }],
            changes: vec![Change { key: key.clone(), op: ChangeOp::Delete }],
            reads: vec![key],
            ..Batch::default()
        };
        let call = BatchCall { header: Header::default(), request: None, batch };
        prop_assert_eq!(WriteOrBatch::try_from(delete), Ok(WriteOrBatch::Batch(call)));
    }

    #[test]
    fn unary_answers_travel_unchanged(
        shard in any::<u64>(),
        row in prop::option::of(row()),
        freshness in freshness(),
        outcome in outcome(),
        found in prop::option::of(prop::option::of(row())),
        rows in prop::collection::vec((key(), row()), 0..5),
    ) {
        let shard = ShardId::new(shard);
        let get = GetAnswer { shard, row, freshness };
        prop_assert_eq!(GetAnswer::try_from(travel(wire::GetResponse::from(get.clone()))), Ok(get));
        let found = found.map(|row| [row, None].into());
        let write = WriteAnswer { shard, outcome, found };
        prop_assert_eq!(WriteAnswer::try_from(travel(wire::WriteResponse::from(write.clone()))), Ok(write));
        let rows = rows.into_iter().map(|(key, row)| ScanRow { key, row }).collect();
        let page = ScanPage { shard, rows, freshness };
        prop_assert_eq!(ScanPage::try_from(travel(wire::ScanResponse::from(page.clone()))), Ok(page));
    }

    #[test]
    fn only_who_says_so_removes_every_key(start in prop::option::of(key()), end in prop::option::of(key()), every in any::<bool>()) {
        let request = wire::DeleteRangeRequest {
            start_key: start.clone().unwrap_or_default(),
            end_key: end.clone(),
            every_key: every,
            ..wire::DeleteRangeRequest::default()
        };
        let bounded = start.is_some() || end.is_some();
        prop_assert_eq!(DeleteRangeCall::try_from(request).is_ok(), bounded || every);
    }

    #[test]
    fn routes_travel_unchanged(
        cluster in cluster(),
        chains in chains(),
        nodes in prop::collection::vec(node(), 0..4),
        next in prop::option::of(bytes(8)),
    ) {
        let routes = RoutesPage { cluster, chains, nodes, next };
        let wire = travel(wire::RoutesResponse::from(&routes));
        prop_assert_eq!(RoutesPage::try_from(wire), Ok(routes));
    }

    #[test]
    fn refusals_travel_unchanged_both_ways(refusal in refusal()) {
        prop_assert_eq!(Refusal::from_status(&refusal.to_status()), refusal.clone());
        prop_assert_eq!(Refusal::from(travel(wire::PipeError::from(&refusal))), refusal);
    }

    #[test]
    fn random_details_of_a_status_never_panic(code in 0..17_i32, details in bytes(64)) {
        let status = tonic::Status::with_details(code.into(), "x", details);
        let _ = Refusal::from_status(&status);
    }

    #[test]
    fn random_bytes_are_refused_or_parsed_but_never_panic(raw in bytes(200)) {
        parse_everything(&raw);
    }

    #[test]
    fn damaged_messages_are_refused_or_parsed_but_never_panic(
        config in cluster_config(),
        call in call(),
        answer in answer(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        for mut raw in [
            wire::ClusterConfig::from(&config).encode_to_vec(),
            wire::Request::from(call).encode_to_vec(),
            pipe::response(CallId::new(1), answer).encode_to_vec(),
        ] {
            for (at, byte) in &flips {
                let at = at.index(raw.len());
                raw[at] = *byte;
            }
            parse_everything(&raw);
        }
    }
}

#[test]
fn a_long_queue_leaves_in_frames_that_allocate_nothing_for_each_call() {
    const CALLS: u64 = 10_000;
    let route = Route {
        shard: ShardId::new(1),
        epoch: Epoch::new(1),
    };
    let keys: Vec<Bytes> = (0..CALLS).map(|no| no.to_string().into()).collect();
    let (mut queue, mut wanted) = (CallQueue::default(), keys.iter());
    let cost = allocation_counter::measure(|| {
        for (no, key) in (0..).zip(&keys) {
            queue.push(CallId::new(no), route, CallBodyRef::Get(key, None));
        }
        while let Some(frame) = queue.pack(Duration::ZERO, |_| Some(1)) {
            let frame = frame.to_bytes();
            assert!(frame.len() <= limits::PIPE_FRAME_BYTES_MAX);
            for part in Calls::of(&frame).expect("a frame").1 {
                let Ok((
                    _,
                    Ok(Call {
                        body: CallBody::Get { key, .. },
                        ..
                    }),
                )) = part
                else {
                    panic!("{part:?}");
                };
                assert_eq!(Some(&key), wanted.next());
            }
        }
    });
    assert_eq!(wanted.next(), None);
    assert!(cost.count_total <= CALLS / 100, "{cost:?}");
}

fn parse_everything(raw: &[u8]) {
    fn parse<W: Message + Default, D: TryFrom<W>>(raw: &[u8]) {
        if let Ok(wire) = W::decode(raw) {
            drop(D::try_from(wire));
        }
    }
    parse::<wire::ClusterConfig, ClusterConfig>(raw);
    parse::<wire::ChainConfig, ChainConfig>(raw);
    parse::<wire::NodeInfo, NodeInfo>(raw);
    parse::<wire::Settings, Settings>(raw);
    parse::<wire::Delta, ParsedDelta>(raw);
    parse::<wire::Request, Call>(raw);
    parse::<wire::GetRequest, GetCall>(raw);
    parse::<wire::PutRequest, WriteCall>(raw);
    parse::<wire::CompareAndSwapRequest, WriteCall>(raw);
    parse::<wire::BatchRequest, BatchCall>(raw);
    parse::<wire::ScanRequest, ScanCall>(raw);
    parse::<wire::ScanResponse, ScanPage>(raw);
    parse::<wire::RoutesRequest, RoutesCall>(raw);
    parse::<wire::RoutesResponse, RoutesPage>(raw);
    parse::<wire::GetResponse, GetAnswer>(raw);
    parse::<wire::WriteResponse, WriteAnswer>(raw);
    parse::<wire::PipeError, Refusal>(raw);
    if let Ok(response) = wire::Response::decode(raw) {
        drop(pipe::parse_response(response.result));
    }
}
