//! Admission by a real replica.

use std::sync::Arc;

use catena_proto::ids::{NodeId, RequestNo, SlotNo};
use catena_proto::op::{Command, Outcome, RequestId, WriteOp};
use catena_proto::quota::Policy;
use catena_proto::range::KeyRange;

use crate::replica::{Input, Refusal};
use crate::sim::{World, execute};
use crate::space::quota::messages::Report;
use crate::space::quota::sampling::{Hashing, Reading, Unit};
use crate::space::quota::{Allowances, Collector, Ledger, Limit, QuotaInput, Survey};

fn submit(world: &mut World, id: Option<RequestId>, command: Command) -> Result<Outcome, Refusal> {
    world.submit(1, id, command);
    execute(world, "run 100").expect("a valid command");
    world.replies.pop().expect("a reply").1
}

/// Reports a prefix of `bytes` whose rows are not sampled, and passes the grant to the head.
fn grant(world: &mut World, limit: Limit, bytes: u64) {
    let reading = Reading {
        bytes,
        squares: 0,
        hashing: Hashing::Public,
        is_rough: false,
        has_unread_rows: false,
        unit: Unit::for_size(limit.bytes),
        weights: Arc::default(),
    };
    // A head uses no first grant that rests on an outdated reading.
    let shard = world.shard();
    let applied = world.replicas(1)[&shard].last();
    let keys = KeyRange::prefix(limit.prefix.clone());
    let mut part = Allowances::default().part(&limit, keys, applied..applied, &reading);
    part.is_head = true;
    let surveys = vec![(
        limit,
        vec![Survey {
            shard,
            applied,
            reading,
            part,
        }],
    )];
    let mut ledger = Ledger::default();
    let report = Report {
        prefixes: ledger.report(&surveys),
        ..Report::default()
    };
    let summary = Collector::default().on_report(world.clock(1), 1, NodeId::new(1), report);
    for (_, input) in ledger.on_summary(surveys, &summary.prefixes) {
        world.step(1, Input::Quota(input));
    }
}

#[test]
fn a_full_prefix_admits_retries_and_deletes() {
    let world = &mut World::default();
    for line in ["nodes 1", "chain 1", "run 3000"] {
        execute(world, line).expect("a valid command");
    }
    let write = |key: &'static str, op| Command::Write {
        key: key.into(),
        op,
    };
    let put = |key| {
        write(
            key,
            WriteOp::Put {
                value: vec![0; 997].into(),
            },
        )
    };
    let limit = Limit {
        prefix: "p/".into(),
        bytes: 1000,
        policy: Policy::Refuse,
    };
    world.step(1, Input::Quota(QuotaInput::Limits(vec![limit.clone()])));
    let Ok(Outcome::SessionOpened { session }) = submit(world, None, Command::OpenSession) else {
        panic!("a session needs no room");
    };
    let id = Some(RequestId {
        session,
        slot: SlotNo::new(0),
        no: RequestNo::new(1),
    });
    assert_eq!(
        submit(world, id, put("p/a")),
        Err(Refusal::AwaitsQuota {
            prefix: "p/".into()
        })
    );
    grant(world, limit, 0);
    let oversized = submit(world, None, put("p/aa"));
    assert!(matches!(oversized, Err(Refusal::OverQuota { .. })));
    let first = submit(world, id, put("p/a")).expect("it has room");
    assert_eq!(
        submit(world, None, put("p/b")),
        Err(Refusal::OverQuota {
            prefix: "p/".into()
        })
    );
    assert_eq!(submit(world, id, put("p/a")), Ok(first));
    for command in [put("q/a"), write("p/a", WriteOp::Delete), put("p/b")] {
        submit(world, None, command).expect("it is admitted");
    }
}

/// Returns a chain whose prefix `p/` is exactly full.
fn with_full_prefix() -> World {
    with_prefix(Policy::Refuse, 1 << 20)
}

/// Returns a chain whose prefix `p/` has `used_bytes`, and a quota of 1 MiB.
fn with_prefix(policy: Policy, used_bytes: u64) -> World {
    let mut world = World::default();
    for line in ["nodes 1", "chain 1", "run 3000"] {
        execute(&mut world, line).expect("a valid command");
    }
    let limit = Limit {
        prefix: "p/".into(),
        bytes: 1 << 20,
        policy,
    };
    assert!(is_admitted(
        &mut world,
        &format!("batch put p/a 1234567 + put p/z {:087}", 0)
    ));
    world.step(1, Input::Quota(QuotaInput::Limits(vec![limit.clone()])));
    grant(&mut world, limit, used_bytes);
    world
}

fn is_admitted(world: &mut World, request: &str) -> bool {
    for line in [&format!("at 1 {request}"), "run 100"] {
        execute(world, line).expect("a valid command");
    }
    match world.replies.pop().expect("a reply").1 {
        Ok(_) => true,
        Err(Refusal::OverQuota { .. } | Refusal::ReadOnly { .. }) => false,
        Err(other) => panic!("{request}: {other}"),
    }
}

#[test]
fn a_batch_that_frees_space_does_not_wait_for_evictions() {
    for (deleted, must_wait) in [("p/z", false), ("p/missing", true)] {
        let mut world = with_prefix(Policy::Lru, 2 << 20);
        let request = format!("at 1 batch del {deleted} + keep p/a 12345678");
        for line in [&request, "run 100"] {
            execute(&mut world, line).expect("a valid command");
        }
        let (_, result) = world.replies.pop().expect("a reply");
        let has_waited = matches!(result, Err(Refusal::AwaitsQuota { .. }));
        assert_eq!((has_waited, result.is_ok()), (must_wait, !must_wait));
    }
}

#[test]
fn a_full_prefix_admits_whatever_does_not_grow_it_and_declared_batches() {
    for (request, expected) in [
        ("batch del p/a + put p/b 1234567", true),
        ("batch del p/a + put p/b 12345678", false),
        ("batch del p/missing + put p/b 1", false),
        ("batch keep p/a 7654321", true),
        ("batch if p/a present + live p/a 7654321 5000", true),
        ("batch ttl p/a 5000 + put q/a 1", true),
        ("batch append p/a 1", false),
        ("put p/a 1", true),
        ("put p/a 7654321", true),
        ("put p/a 76543210", false),
        ("put p/b 1", false),
        ("batch put p/a 12345678 + put p/z 1", true),
        ("batch if p/gone present + del p/gone + put p/b 1", true),
        (
            "batch if p/gone present + del p/gone + else + put p/b 1",
            false,
        ),
        // The etcd listener probes for space like this.
        ("batch if p/gone present + put p/b 1", false),
        (
            "transaction growing + live p/b 1 5000 + keep p/a 12345678",
            true,
        ),
        // A range makes the coordinator divide the batch into parts.
        ("transaction range x..y + put p/b 1", false),
        ("transaction range x..y + freeing + put p/b 1", true),
    ] {
        assert_eq!(
            is_admitted(&mut with_full_prefix(), request),
            expected,
            "{request}"
        );
    }
}

#[test]
fn a_pop_passes_a_full_quota_on_a_disk_whose_reserve_is_spent() {
    let new_row = format!("freeing + del p/a + put q/a {:0600}", 0);
    for (request, with_reserve, without) in [
        ("keep p/a 12345678 + del p/z", false, false),
        ("freeing + keep p/a 12345678 + del p/z", true, true),
        ("freeing + del p/z + put p/moved 1", true, true),
        ("freeing + range x..y + keep p/a 12345678", true, true),
        ("growing + live p/lock 1 5000", true, false),
        (&new_row, true, false),
    ] {
        for (disk, expected) in [("full 1", with_reserve), ("full 1 spent", without)] {
            let world = &mut with_full_prefix();
            execute(world, disk).expect("a valid command");
            assert_eq!(
                is_admitted(world, &format!("transaction {request}")),
                expected,
                "{disk}: {request:.50}"
            );
        }
    }
}

#[test]
fn a_batch_gets_only_the_room_that_the_reserve_has() {
    let large = |kind| format!("{kind} + put q/a {}", "0".repeat(600 << 10));
    for (request, room_kib, expected) in [
        (large("freeing"), 590, false),
        (large("freeing"), 610, true),
        (large("growing"), 610, false),
        (large("growing"), 1000, true),
        ("taking 500000 + del p/z".into(), 850, false),
        ("taking 500000 + del p/z".into(), 900, true),
    ] {
        let world = &mut with_full_prefix();
        execute(world, "full 1").expect("a valid command");
        world.step(1, Input::ReserveRoom(room_kib << 10));
        execute(world, &format!("at 1 transaction {request}")).expect("a valid command");
        let is_refused = matches!(
            world.replies.last(),
            Some((_, Err(Refusal::ReadOnly { .. })))
        );
        assert_eq!(!is_refused, expected, "{room_kib} KiB: {request:.50}");
    }
}

#[test]
fn uncommitted_records_of_all_shards_count_against_the_reserve() {
    for (second, chain, refusals) in [
        ("at 1 transaction freeing + put b", "1,2", 1),
        ("s2 at 1 transaction freeing + put x", "1,2", 1),
        ("s2 at 1 transaction freeing + put x", "1,3", 0),
    ] {
        let world = &mut World::default();
        let mut refusals_after = |script: &str| {
            for line in script.split("; ") {
                execute(world, line).expect("a valid command");
            }
            let replies = world.replies.iter();
            replies
                .filter(|reply| matches!(reply.1, Err(Refusal::ReadOnly { .. })))
                .count()
        };
        let value = "0".repeat(100 << 10);
        refusals_after(&format!(
            "shards m; nodes 1,2,3; chain 1,2; s2 chain {chain}"
        ));
        refusals_after("full 2 tight; full 3 tight; stabilize");
        let first = format!("pause 2; at 1 transaction freeing + put a {value}");
        assert_eq!(refusals_after(&first), 0);
        assert_eq!(refusals_after(&format!("{second} {value}")), refusals);
        assert_eq!(
            refusals_after(&format!("resume 2; stabilize; {second} {value}")),
            refusals
        );
    }
}

#[test]
fn a_prepare_keeps_its_room_until_it_is_resolved() {
    let world = &mut World::default();
    let transaction = format!("at 2 transaction put a 1 + put x/a {:0600}", 0);
    let run = |world: &mut World, lines: &[&str]| {
        for line in lines {
            execute(world, line).expect("a valid command");
        }
    };
    run(
        world,
        &["shards m", "nodes 1,2", "chain 2", "s2 chain 1", "run 3000"],
    );
    // The part is prepared before the head knows the quota, as under an earlier head.
    run(
        world,
        &[&transaction, "pause 2", "deliver 2->1 all", "run 100"],
    );
    let limit = Limit {
        prefix: "x/".into(),
        bytes: 1000,
        policy: Policy::Refuse,
    };
    let shard = *world.replicas(1).keys().next_back().expect("a replica");
    world.select_shard(shard);
    world.step(1, Input::Quota(QuotaInput::Limits(vec![limit.clone()])));
    grant(world, limit, 0);
    let head = world.replicas(1)[&shard];
    assert!(head.allowances().has_ample_room(0, 300));
    assert!(!head.allowances().has_ample_room(0, 600));
}
