//! Reading a backup while the store fails, or the machine has no directory for temporary files.

use axum::http::StatusCode;

use super::backups::{backup, contents, directory, fill, instant, start, wait_restorable};
use super::contract::Location;
use super::s3::S3Server;
use crate::harness::Cluster;

#[test]
#[ignore = "slow"]
fn list_verify_and_restore_outlast_a_failing_store_and_give_up_on_a_dead_one() {
    let server = S3Server::start();
    let store = server.location();
    let flags = [
        "--masters",
        "1",
        "--nodes",
        "1",
        "--split-keys",
        "b,c",
        "--backup-interval",
        "200ms",
    ];
    let old = start(&store, &flags);
    for prefix in ["a", "b", "c"] {
        fill(&old, prefix, 50, "v");
    }
    let expected = contents(&old);
    wait_restorable(&store, instant());
    drop(old);
    let new = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    for (command, victim) in [
        ("list", "copies"),
        ("verify", "/rows/"),
        ("restore", "/log/"),
    ] {
        // More than the bucket's client retries by itself.
        let (mut first, mut failures) = (None, 0);
        server.set_script(move |_, uri| {
            let fails = uri.contains(victim) && first.get_or_insert_with(|| uri.to_owned()) == uri;
            failures += u32::from(fails);
            (fails && failures <= 6).then_some(StatusCode::SERVICE_UNAVAILABLE)
        });
        backup(Some(&new), &store, command, &["--timeout", "60s"]).ended(0);
    }
    assert_eq!(contents(&new), expected);
    server.set_script(|_, uri| {
        uri.contains("/rows/")
            .then_some(StatusCode::SERVICE_UNAVAILABLE)
    });
    let error = backup(None, &store, "verify", &["--timeout", "2s"])
        .ended(5)
        .error();
    assert!(error.to_string().contains("--timeout"), "{error}");
}

#[test]
fn a_log_that_exceeds_the_sort_buffer_is_restored_without_temporary_files() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(&scratch.path().join("store"));
    let cluster = start(
        &store,
        &[
            "--masters",
            "1",
            "--nodes",
            "1",
            "--backup-interval",
            "200ms",
        ],
    );
    wait_restorable(&store, instant());
    fill(&cluster, "k", 300, &"v".repeat(64 << 10));
    wait_restorable(&store, instant());
    let read_only = Location {
        address: store.address.clone(),
        variables: vec![(
            "TMPDIR".into(),
            scratch.path().join("missing").display().to_string(),
        )],
    };
    let file = scratch.path().join("all.jsonl").display().to_string();
    let [with, without] = [&store, &read_only].map(|store| {
        let stderr = backup(None, store, "restore", &["--to-file", &file])
            .ended(0)
            .stderr;
        (std::fs::read_to_string(&file).expect("an export"), stderr)
    });
    assert_eq!(with.0.lines().count(), 302);
    assert!(with.0 == without.0);
    assert!(
        without.1.contains("set TMPDIR") && with.1.is_empty(),
        "{}",
        without.1
    );
}
