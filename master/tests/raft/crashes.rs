//! A master that is killed at any point of installing a snapshot starts again.

use std::path::PathBuf;
use std::sync::Arc;

use catena_master::raft::{
    Entry, FatalSignal, InitMode, LogId, LogStore, StartError, StateMachine, Vote,
};
use catena_master::state::MasterState;
use catena_testkit::soon;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{CommittedLeaderId, EntryPayload, RaftLogReader, RaftSnapshotBuilder};

use crate::raft::harness::{CLUSTER, Masters, create, master, note, subjects};

/// The last entry of the snapshot that is installed.
const SNAPSHOT_INDEX: u64 = 40;
const SNAPSHOT_TERM: u64 = 20;

/// The log at the crash.
#[derive(Clone, Copy, Debug)]
enum Log {
    /// Ends before the snapshot.
    Short,
    /// Ends before the snapshot, in an uncommitted entry of a later term.
    ShortInLaterTerm,
    /// Conflicted with the snapshot, and was truncated.
    Truncated,
    /// Holds the snapshot's entries and more.
    Long,
    /// Was purged up to the snapshot.
    Purged,
}

/// The snapshot file at the crash.
#[derive(Clone, Copy, Debug)]
enum File {
    Absent,
    HalfWritten,
    Written,
    Renamed,
}

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        log_id: LogId::new(CommittedLeaderId::new(term, master(1)), index),
        payload: EntryPayload::Normal(note(format!("entry-{index}")).into()),
    }
}

/// Returns a stopped master whose directory is in the given state.
async fn crashed(shape: Log, file: File) -> Masters {
    let mut masters = Masters::start(1).await;
    masters.propose(&create()).await;
    masters.propose(&note("before")).await;
    let disk = masters.raft(master(1)).disk_id();
    masters.stop_all().await;
    let dir = masters.dir(master(1));
    let mut log =
        LogStore::open(&dir.join("log"), disk, &FatalSignal::default()).expect("it opens");
    let held = log.try_get_log_entries(0..).await.expect("readable");
    let next = held.len() as u64;
    let missed = |last| (next..=last).map(|index| entry(SNAPSHOT_TERM, index));

    let scratch = tempfile::tempdir().expect("a directory");
    let leader = StateMachine::open(scratch.path(), CLUSTER, master(1), FatalSignal::default());
    let mut leader = leader.expect("it opens");
    let all = held.into_iter().chain(missed(SNAPSHOT_INDEX));
    leader.apply(all).await.expect("applied");
    let built = leader.get_snapshot_builder().await.build_snapshot().await;
    let bytes = built.expect("built").snapshot.into_inner();

    let vote = Vote::new(SNAPSHOT_TERM + 2, master(1));
    log.save_vote(&vote).await.expect("saved");
    match shape {
        Log::Short => Ok(()),
        Log::ShortInLaterTerm => log.blocking_append([entry(SNAPSHOT_TERM + 1, next)]).await,
        Log::Truncated => {
            let stale = (next..SNAPSHOT_INDEX + 5).map(|index| entry(SNAPSHOT_TERM - 1, index));
            log.blocking_append(stale).await.expect("appended");
            log.truncate(entry(SNAPSHOT_TERM - 1, next).log_id).await
        }
        Log::Long => log.blocking_append(missed(SNAPSHOT_INDEX + 5)).await,
        Log::Purged => log.purge(entry(SNAPSHOT_TERM, SNAPSHOT_INDEX).log_id).await,
    }
    .expect("written");
    log.stopper().stop().await;
    match file {
        File::Absent => Ok(()),
        File::HalfWritten => std::fs::write(temporary(&masters), &bytes[..bytes.len() / 2]),
        File::Written => std::fs::write(temporary(&masters), bytes),
        File::Renamed => std::fs::write(dir.join("state/snapshot.json"), bytes),
    }
    .expect("written");
    masters
}

fn temporary(masters: &Masters) -> PathBuf {
    masters.dir(master(1)).join("state/snapshot.json.new")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn every_crash_point_of_an_installation_leaves_a_directory_that_works() {
    let logs = [
        Log::Short,
        Log::ShortInLaterTerm,
        Log::Truncated,
        Log::Long,
        Log::Purged,
    ];
    for log in logs {
        for file in [
            File::Absent,
            File::HalfWritten,
            File::Written,
            File::Renamed,
        ] {
            println!("log: {log:?}, snapshot: {file:?}");
            let mut masters = crashed(log, file).await;
            let started = masters.restart(master(1)).await;
            // Only release 0.2 purged this early. The entries are lost, so it must not vote.
            if let (Log::Purged, File::Absent | File::HalfWritten) = (log, file) {
                let refused = started.expect_err("entries are lost");
                assert!(matches!(refused, StartError::Damaged { .. }), "{refused}");
                assert!(refused.to_string().contains("catena master remove"));
                continue;
            }
            started.expect("it starts");
            masters.propose(&note("after")).await;
            masters.stop_all().await;
            masters.restart(master(1)).await.expect("it starts again");
            let notes = subjects(&*masters.agree_on("after").await);
            let installed = matches!(
                (log, file),
                (Log::Long | Log::Purged, _) | (_, File::Renamed)
            );
            assert_eq!(notes[0], "before");
            assert_eq!(
                notes.contains(&format!("entry-{SNAPSHOT_INDEX}")),
                installed
            );
            masters.stop_all().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_is_not_purged_unless_the_snapshot_was_stored() {
    let mut masters = Masters::default();
    let listener = masters.prepare(master(1)).await;
    // A restore installs a snapshot as one from a leader is installed. Here it cannot be written.
    std::fs::create_dir_all(temporary(&masters)).expect("an obstacle");
    let restore = InitMode::Restored(Arc::new(MasterState::new()));
    let config = masters.config(master(1), Some(restore));
    masters
        .run(config.clone(), listener)
        .await
        .expect("it starts");
    let fatal = soon("it fails", masters.raft(master(1)).failed()).await;
    assert_eq!(fatal.exit_status(), 4, "{fatal}");
    masters.stop_all().await;

    std::fs::remove_dir(temporary(&masters)).expect("removed");
    let listener = tokio::net::TcpListener::bind(&config.addr).await;
    let started = masters.run(config, listener.expect("free")).await;
    started.expect("it starts again");
    masters.propose(&note("after")).await;
}
