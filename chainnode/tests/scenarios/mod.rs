//! Golden transcripts: each text file here is a script with its complete expected output.
//! They are the examples of `docs/internals/protocol.md`.
//!
//! `UPDATE=1 cargo test --workspace --test main scenarios::` rewrites the output. Review the diff.
#![allow(clippy::disallowed_methods, reason = "a test reads its files")]

use std::path::Path;

use catena_chainnode::sim;
use catena_proto::report::RANGE_CEDED;
use catena_testkit::transcripts;

#[test]
fn every_scenario_matches_its_transcript() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    transcripts::check(&dir, |text| {
        let played = sim::play(text, None).map_err(|e| e.to_string())?;
        match played.violation {
            Some(violation) => Err(format!("{violation:?}")),
            None => Ok(played.transcript),
        }
    });
}

/// The masters may never see such a member unsynced. If it kept its mark, they could remove every
/// member that can still fork (rule P5).
#[test]
fn a_member_that_has_ceded_reports_that_it_is_not_synced_until_it_rejoins() {
    let mut world = sim::World::default();
    let mut report_after = |script: &str| {
        for command in script.split("; ") {
            sim::execute(&mut world, command).expect("a valid command");
        }
        assert_eq!(world.oracle.violation(), None);
        let replica = world.nodes[&2].replica.as_ref().expect("node 2 runs");
        let report = replica.report(world.now).expect("the replica has a config");
        assert!(report.serving_reads, "{report:?}");
        (report.synced, report.in_sync, report.why)
    };
    let (synced, ceded) = (
        (true, true, String::new()),
        (false, false, RANGE_CEDED.to_owned()),
    );
    assert_eq!(report_after("nodes 1,2; chain 1,2"), synced);
    let corruption = "split m; persist 2; crash 2; restart 2 damaged; run 3000";
    assert_eq!(report_after(corruption), ceded);
    assert_eq!(report_after("crash 2; restart 2; run 3000"), ceded);
    assert_eq!(
        report_after("config 1; run 100; config 1,2; run 3000"),
        synced
    );
}
