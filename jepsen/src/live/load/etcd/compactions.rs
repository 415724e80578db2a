//! The client that compacts, and what all clients know about its compactions.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_etcd::wire::CompactionRequest;
use catena_etcd::wire::kv_client::KvClient;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::client::Client;
use crate::check::etcd::history::Outcome;

/// Maximum pause between compactions.
const PAUSE_MS_MAX: u64 = 2_000;
/// Time after a full disk in which the listeners may compact by themselves (K11).
const FULL_DISK_AFTERMATH: Duration = Duration::from_secs(30);

/// The compactions of a run. They affect all segments, of which two can run at a time.
#[derive(Debug, Default)]
pub(crate) struct Compactions(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The revision that the reference of each running segment has reached.
    references: BTreeMap<u64, i64>,
    requested: i64,
    acknowledged: i64,
    full_disk_at: Option<Instant>,
}

impl Compactions {
    /// Keeps the revisions after `revision` for the reference of a segment.
    pub(super) fn hold(&self, segment: u64, revision: i64) {
        self.0.lock().references.insert(segment, revision);
    }

    pub(super) fn release(&self, segment: u64) {
        self.0.lock().references.remove(&segment);
    }

    pub(super) fn acknowledged(&self) -> i64 {
        self.0.lock().acknowledged
    }

    /// Returns the lowest and highest compaction that a call may have met, if it began with
    /// `acknowledged` and has just ended.
    pub(super) fn bounds(&self, acknowledged: i64) -> (i64, i64) {
        let state = self.0.lock();
        match state.full_disk_at {
            Some(at) if at.elapsed() < FULL_DISK_AFTERMATH => (0, i64::MAX),
            _ => (acknowledged, state.requested),
        }
    }

    pub(super) fn note_full_disk(&self) {
        self.0.lock().full_disk_at = Some(Instant::now());
    }

    /// Accepts a compaction that has canceled the reference, which the checker judges once.
    pub(super) fn note_imposed(&self, revision: i64) {
        let mut state = self.0.lock();
        state.requested = state.requested.max(revision);
    }

    /// Returns the revision of the next compaction, which is at most `wanted` and spares every
    /// reference.
    fn request(&self, wanted: i64) -> Option<i64> {
        let mut state = self.0.lock();
        let revision = state.references.values().copied().fold(wanted, i64::min);
        state.requested = state.requested.max(revision);
        (revision > state.acknowledged).then_some(revision)
    }
}

pub(super) async fn run(mut client: Client) {
    while client.should_continue(PAUSE_MS_MAX).await {
        let wanted = client.shared.old_revision(&mut client.rng);
        let Some(revision) = client.shared.compactions.request(wanted) else {
            continue;
        };
        // A physical compaction deletes at once, under the reads and watches in flight.
        let physical = client.rng.one_in(3);
        let request = CompactionRequest { revision, physical };
        let send = |channel| async move { KvClient::new(channel).compact(request).await.map(drop) };
        let call = client.call(false, send).await;
        if let Outcome::Ok(()) = call.outcome {
            let mut state = client.shared.compactions.0.lock();
            state.acknowledged = state.acknowledged.max(revision);
        }
        let (node, outcome) = (call.node, call.outcome);
        let note = format!("etcd: {request:?} at node {node}: {outcome:?}");
        client.shared.segment.recorder.note(&note);
    }
}
