//! A copy by a standby: its follower is killed at random, and it is promoted at the end. The last one
//! of a run is promoted after its primary has been destroyed.

#![allow(clippy::disallowed_methods, reason = "runtime: pauses between kills")]

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_client::{Cause, Client, Error, KeyChange, ScanRange, WatchRange};
use catena_proto::rng::Rng;
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use super::history::Span;
use super::methods::parse;
use super::program::NoCopy;
use super::witness::{Change, Witness};
use super::{Copies, POLL_INTERVAL, Session, now_ms};
use crate::live::nemesis::Kind;
use crate::live::run::Progress;

/// The followers of one standby, at most.
const FOLLOWERS_MAX: u64 = 4;
/// The life of a follower, at least and at most. Each waits 5 s for its silent predecessor.
const LIFE_MS: (u64, u64) = (4_000, 9_000);
/// The attempts to promote, one a second, while a load or an outage of the store lasts.
const PROMOTIONS_MAX: u32 = 20;
/// The time for which the watch may be behind a standby, or a key may outlive the standby's TTL.
const WITNESS_LAG_MAX: Duration = Duration::from_secs(90);

/// The report of `catena standby promote`.
#[derive(Deserialize)]
struct Promoted {
    cut_ms: u64,
    /// `None` if an interrupted command has promoted.
    version_floor: Option<u64>,
}

impl Copies<'_> {
    /// Makes the empty cluster at `endpoints` a standby, and promotes it. Returns the time of its cut.
    pub(super) async fn follow_and_promote(
        &self,
        endpoints: &str,
        session: &Session<'_>,
        rng: &mut Rng,
    ) -> Result<u64, NoCopy> {
        let target = ["--endpoints", endpoints, "--output", "json"];
        let follow = [
            &["standby", "follow", &self.store, "--reload-after", "5s"],
            &target[..],
        ]
        .concat();
        for _ in 0..rng.below(FOLLOWERS_MAX) {
            let life = Duration::from_millis(LIFE_MS.0 + rng.below(LIFE_MS.1 - LIFE_MS.0));
            // A command that is dropped gets SIGKILL.
            if let Ok(ended) = timeout(life, self.program.run(&follow)).await {
                ended?;
            }
        }
        let promote = async {
            if session.is_ending.load(Ordering::Relaxed) {
                self.testbed
                    .kill_all(&Vec::from_iter(self.testbed.members()))
                    .await;
            }
            let (args, mut attempts) = ([&["standby", "promote"], &target[..]].concat(), 0);
            loop {
                sleep(Duration::from_secs(1)).await;
                attempts += 1;
                match self.program.run(&args).await {
                    Err(NoCopy::Failed(_)) if attempts < PROMOTIONS_MAX => {}
                    promoted => return promoted,
                }
            }
        };
        let (promoted, _) = tokio::try_join!(promote, self.program.run(&follow))?;
        let promoted: Promoted = parse(&promoted)?;
        let keys = self.check_all_keys(endpoints, &promoted).await?;
        let report = format!("  a standby matches the watch in {keys} keys");
        (session.report)(Progress::Part(report));
        Ok(promoted.cut_ms)
    }

    /// Compares the keys of all workloads with their watched changes, and returns their number.
    async fn check_all_keys(&self, endpoints: &str, promoted: &Promoted) -> Result<usize, NoCopy> {
        let scan = async {
            let client = Client::builder(endpoints.split(',')).connect().await?;
            let mut scan = client.scan(ScanRange::prefix("").keys_only());
            let mut versions = BTreeMap::new();
            while let Some(row) = scan.next().await? {
                versions.insert(row.key, row.version.get());
            }
            Ok::<_, Error>(versions)
        };
        let versions = scan.await.map_err(NoCopy::failed)?;
        let (cut_ms, floor) = (promoted.cut_ms, promoted.version_floor.unwrap_or(u64::MAX));
        let span = Span::new(cut_ms, cut_ms);
        if self.disturbances.lock().any_near(&[Kind::Clock], span) {
            return Ok(0);
        }
        let began = Instant::now();
        loop {
            let checked = self.witness.lock().check(&versions, cut_ms, floor);
            if checked.is_ok() || began.elapsed() > WITNESS_LAG_MAX {
                return checked.map_err(NoCopy::Broken);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the changes of all keys. After a gap, it starts over.
    pub(super) async fn witness_forever(&self, client: &Client) {
        loop {
            let Ok(mut watch) = client.watch(WatchRange::prefix("")).await else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            loop {
                let events = match watch.next().await {
                    Ok(events) => events,
                    Err(Error::Failed(Cause::Compacted { .. } | Cause::OutOfRange { .. })) => break,
                    Err(_) => {
                        sleep(POLL_INTERVAL).await;
                        continue;
                    }
                };
                let (mut witness, seen_ms) = (self.witness.lock(), now_ms());
                for event in events {
                    let exists = !matches!(event.now, KeyChange::Deleted | KeyChange::Expired);
                    let seq = event.seq.get();
                    witness.record(
                        &event.key,
                        Change {
                            seq,
                            exists,
                            seen_ms,
                        },
                    );
                }
            }
            *self.witness.lock() = Witness::default();
        }
    }
}
