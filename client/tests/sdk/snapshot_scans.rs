//! A snapshot scan returns `Cause::Interrupted` exactly when it restarts a shard.

#![allow(clippy::disallowed_methods, reason = "tests of the runtime")]

use std::time::Duration;

use catena_client::{Cause, Options, Scan, ScanRange, ScanRow};
use catena_proto::errors::{Reason, Refusal};

use crate::fake::{Cluster, Fault};

/// A program that follows the recipe in the documentation of every release.
struct Reader {
    scan: Scan,
    rows: Vec<ScanRow>,
}

impl Reader {
    /// Reads a page. Returns `page`, `end` or the code of the error.
    async fn step(&mut self) -> &'static str {
        match self.scan.next_page().await {
            Ok(Some(page)) => {
                self.rows.extend(page);
                "page"
            }
            Ok(None) => "end",
            Err(error) => {
                if matches!(error.cause(), Cause::Interrupted(_)) {
                    let lost = self.rows.last().map(|row| row.shard);
                    self.rows.retain(|row| Some(row.shard) != lost);
                }
                error.code()
            }
        }
    }

    /// Returns the code of the next error other than a timeout, which hides the refusal if the last
    /// retry starts just before the deadline.
    async fn refusal(&mut self) -> &'static str {
        catena_testkit::eventually_some("a refusal", async || {
            let error = self.scan.next_page().await.expect_err("every node refuses");
            (!matches!(error.cause(), Cause::TimedOut { .. })).then(|| error.code())
        })
        .await
    }

    /// Reads to the end without an error, and checks that it has the first `count` keys once.
    async fn finish(mut self, count: usize) {
        let mut step = "page";
        while step == "page" {
            step = self.step().await;
        }
        assert_eq!(step, "end");
        let found: Vec<_> = self.rows.into_iter().map(|row| row.key).collect();
        assert_eq!(found, keys().take(count).collect::<Vec<_>>());
    }
}

/// Returns the keys of two shards with two pages each.
fn keys() -> impl Iterator<Item = String> {
    let shard = |first| (0..20).map(move |no| format!("{first}{no:02}"));
    shard('a').chain(shard('z'))
}

async fn start(range: ScanRange, timeout_ms: u64) -> (Cluster, Reader) {
    let cluster = Cluster::start(1, &["m"]);
    let writer = cluster.client(Options::default()).await;
    for key in keys() {
        writer.put(key, "v").await.expect("put");
    }
    let options = Options {
        timeout: Duration::from_millis(timeout_ms),
        ..Options::default()
    };
    let scan = cluster.client(options).await.scan(range.snapshot());
    let rows = Vec::new();
    (cluster, Reader { scan, rows })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_cannot_be_opened_does_not_interrupt_the_one_before() {
    let (cluster, mut reader) = start(ScanRange::all(), 900).await;
    assert_eq!([reader.step().await, reader.step().await], ["page"; 2]);
    cluster.world().refuse_all(Some(Reason::Interrupted));
    assert_eq!(reader.refusal().await, "unreachable");
    cluster.world().refuse_all(None);
    reader.finish(40).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_snapshot_is_reported_once_and_its_rows_do_not_count_toward_the_limit() {
    let (cluster, mut reader) = start(ScanRange::all().limited(35), 900).await;
    assert_eq!([reader.step().await, reader.step().await], ["page"; 2]);
    cluster.world().node(1).script.push_back(Fault::Break);
    assert_eq!(reader.step().await, "page");
    assert_eq!(reader.step().await, "interrupted");
    cluster.world().refuse_all(Some(Reason::Interrupted));
    assert_eq!(reader.refusal().await, "unreachable");
    cluster.world().refuse_all(None);
    reader.finish(35).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_a_refusal_ended_is_reported_as_lost_before_it_restarts() {
    for (reason, code) in [
        (Reason::PermissionDenied, "permission_denied"),
        (Reason::Invalid, "invalid"),
    ] {
        let (cluster, mut reader) = start(ScanRange::all(), 30_000).await;
        let refusal = Fault::Refuse(Refusal::new(reason, "on purpose"));
        cluster.world().node(1).script.push_back(refusal);
        for expected in ["page", code, "interrupted"] {
            assert_eq!(reader.step().await, expected);
        }
        reader.finish(40).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_page_does_not_end_a_snapshot() {
    let (cluster, reader) = start(ScanRange::prefix("a"), 30_000).await;
    // Longer than other reads wait for one member.
    cluster.world().scan_pause = Duration::from_millis(1200);
    reader.finish(20).await;
}
