//! Facts that catena 0.5 sends and expects as texts or as shapes of other fields. The literals here
//! are that release's.

use catena_proto::alarm_subject::AlarmSubject;
use catena_proto::batch::Batch;
use catena_proto::call::{Call, CallBody};
use catena_proto::conversion::write::WriteOrBatch;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Epoch, MasterId, NodeId, Seq, ShardId};
use catena_proto::op::Command;
use catena_proto::replica_data::ReplicaData;
use catena_proto::report::{ReplicaReport, master_unreachable_detail};
use catena_proto::{markers, refusal_marks, wire};

use crate::conversion::round_trip;

#[test]
fn a_report_has_the_state_of_its_data_as_a_field_and_as_the_released_text() {
    let parse = |sent: wire::ReplicaReport| {
        ReplicaReport::try_from(round_trip(sent)).expect("a valid report")
    };
    for (data, why) in [
        (ReplicaData::Complete, "reworded"),
        (
            ReplicaData::Incomplete,
            "its copy of the state is incomplete",
        ),
        (
            ReplicaData::Ceded,
            "it lost its data during a split, and must rejoin the chain",
        ),
    ] {
        let mut report = parse(wire::ReplicaReport {
            standing: wire::Standing::Outside.into(),
            why: why.into(),
            ..wire::ReplicaReport::default()
        });
        assert_eq!((report.data, report.detached_at), (data, None));

        report.why = "reworded".into();
        report.detached_at = Some((Epoch::new(3), Seq::new(7)));
        let mut sent = wire::ReplicaReport::from(report.clone());
        assert_eq!(sent.why, why);
        sent.why.clone_from(&report.why);
        assert_eq!(parse(sent), report);
    }
}

#[test]
fn a_batch_that_deletes_a_key_which_it_requires_to_be_absent_has_markers() {
    let mut declared = Batch::default();
    markers::declare(&mut declared, "gate".into());
    for (deleted, across_shards) in [("gate", false), ("gate", true), ("k", false), ("k", true)] {
        let mut sent = wire::Batch::from(declared.clone());
        (sent.changes[0].key, sent.across_shards) = (deleted.into(), across_shards);
        let op = Some(wire::request::Op::Batch(Box::new(sent.clone())));
        let piped = wire::Request {
            op: op.clone(),
            ..wire::Request::default()
        };
        let piped = Call::try_from(piped).expect("a valid request");
        let has_markers = matches!(
            &piped.body,
            CallBody::Command { command: Command::Transaction(whole), .. } if whole.has_markers()
        );
        assert_eq!(has_markers, deleted == "gate");
        assert_eq!(
            wire::Request::from(piped).op,
            op,
            "an older head gets the same batch"
        );

        let unary = wire::BatchRequest {
            batch: Some(sent),
            ..wire::BatchRequest::default()
        };
        let has_markers = matches!(
            WriteOrBatch::try_from(unary),
            Ok(WriteOrBatch::Transaction(call)) if call.transaction.has_markers()
        );
        assert_eq!(has_markers, deleted == "gate");
    }
}

#[test]
fn a_retry_delay_of_two_milliseconds_marks_a_merge() {
    let plain = Refusal::new(Reason::NotReady, "wait");
    assert!(!refusal_marks::is_merging(&plain));
    let marked = refusal_marks::mark_merging(plain);
    let sent = wire::PipeError::from(&marked);
    assert_eq!(sent.retry_after_ms, 2);
    for received in [sent.into(), Refusal::from_status(&marked.to_status())] {
        assert!(refusal_marks::is_merging(&received));
    }
}

#[test]
fn the_subject_of_an_alarm_is_in_its_detail() {
    let (master, unreachable) = (MasterId::new(3), "the leader does not reach master 3");
    assert_eq!(master_unreachable_detail(master), unreachable);
    for (name, detail, subject) in [
        (
            "MASTER_UNREACHABLE",
            unreachable,
            Some(AlarmSubject::UnreachableMaster(master)),
        ),
        (
            "DISK_FULL",
            "node 2: shard 1 is full",
            Some(AlarmSubject::Node(NodeId::new(2))),
        ),
        (
            "REPLICA_FENCED",
            "shard 4 node 2: fenced",
            Some(AlarmSubject::Chain(ShardId::new(4))),
        ),
        ("ROLLOUT_HOLD", "node 2: slow", Some(AlarmSubject::Rollout)),
        ("BOOTSTRAP_INCOMPLETE", "waiting for node 2", None),
    ] {
        assert_eq!(AlarmSubject::parse(name, detail), subject, "{name}");
    }
}
