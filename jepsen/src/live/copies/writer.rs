//! The writer of a lane. It repeats each write until it knows that the write has taken effect.

#![allow(clippy::disallowed_methods, reason = "runtime: pauses between writes")]

use std::time::Duration;

use catena_client::{Batch, BatchOutcome, Client, Expect};
use catena_proto::ids::Seq;

use super::history::{self, Changes};
use super::{Copies, now_ms};

/// Pause after each attempt.
const PAUSE: Duration = Duration::from_millis(100);

impl Copies<'_> {
    /// Writes until it finds that an acknowledged write is gone, and describes that.
    pub(super) async fn write_lane(&self, client: &Client, lane: usize) -> String {
        let mut previous = None;
        loop {
            let number = self.history.lock().send(lane, now_ms());
            let batch = batch(lane, number, previous);
            let version = loop {
                match client
                    .batch(batch.clone())
                    .await
                    .map(|response| response.done)
                {
                    Ok(BatchOutcome::Written(written)) => break Some(written.version),
                    // Nobody else writes the head, so a newer version is that of an earlier attempt.
                    Ok(
                        BatchOutcome::Mismatch { actual, .. }
                        | BatchOutcome::Otherwise { actual, .. },
                    ) => break actual,
                    Err(_) => tokio::time::sleep(PAUSE).await,
                }
            };
            let Some(newer) = version.filter(|_| version > previous) else {
                return format!("{} lost write {}", history::lane_start(lane), number - 1);
            };
            self.history.lock().acknowledge(lane, now_ms(), newer.get());
            previous = version;
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Returns a write that takes effect only once, after the one that got the version `previous`.
fn batch(lane: usize, number: u64, previous: Option<Seq>) -> Batch {
    let Changes { puts, delete } = history::changes(lane, number);
    let expect = previous.map_or(Expect::Absent, Expect::Version);
    let batch = Batch::new()
        .within_one_shard()
        .expect(history::head(lane), expect);
    let batch = puts
        .into_iter()
        .fold(batch, |batch, (key, value)| batch.put(key, value));
    delete.into_iter().fold(batch, Batch::delete)
}
