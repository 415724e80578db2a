//! Admission by a real replica.

use std::sync::Arc;

use catena_proto::ids::{NodeId, RequestNo, Seq, ShardId, SlotNo};
use catena_proto::internal::quota::Policy;
use catena_proto::op::{Command, Outcome, RequestId, WriteOp};
use catena_proto::range::KeyRange;

use crate::quota::messages::Report;
use crate::quota::sampling::{Reading, Unit};
use crate::quota::{Allowances, Collector, Ledger, Limit, QuotaInput, Survey};
use crate::replica::{Input, Refusal};
use crate::sim::{World, execute};

fn submit(world: &mut World, id: Option<RequestId>, command: Command) -> Result<Outcome, Refusal> {
    world.submit(1, id, command);
    execute(world, "run 100").expect("a valid command");
    world.replies.pop().expect("a reply").1
}

/// Reports an empty prefix, and passes the grant to the head.
fn grant(world: &mut World, limit: Limit) {
    let reading = Reading {
        bytes: 0,
        is_rough: false,
        unit: Unit::for_size(limit.bytes),
        weights: Arc::default(),
    };
    let (shard, applied) = (ShardId::ZERO, Seq::ZERO);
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
    grant(world, limit);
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
