//! Puts a backup's rows back into a cluster that is in use.
//!
//! They are ordinary writes, so each gets a version above every earlier one of its key, and watches
//! report it. Unless the operator overwrites, a write is conditional on its key being absent, and
//! never replaces what a client writes meanwhile.

use std::time::Duration;

use catena_client::admin::restore::{
    OperationRecord, RestoredRow, {self},
};
use catena_client::{Batch, BatchOutcome, Error, Expect};
use catena_etcd::finish_deletions;
use futures::{StreamExt, TryStreamExt, stream};

use super::Job;
use super::report::Report;
use super::rows::{Batches, Count};
use crate::cli::exit::Failure;

/// Concurrent writes for one batch. Each row is a write of its own, so a conflict with a client's
/// write affects no other row.
const WRITES_IN_FLIGHT_MAX: usize = 512;
/// Batches of about 1 MiB that are in progress at once. Few, because the cluster serves others.
const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// Concurrent reads for one batch. Each may return a value of the largest size.
const READS_IN_FLIGHT_MAX: usize = 32;

/// The outcome for some of the backup's rows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) written: Count,
    /// Keys that have another value now, and keep it.
    pub(super) kept: u64,
    /// Keys that have the backup's value.
    pub(super) unchanged: u64,
}

/// The state of a key in the cluster, compared with the backup.
enum Found {
    Absent,
    Same,
    Different,
}

/// Sets `has_changed` before the first write of a key.
pub(super) async fn run(
    job: &Job<'_>,
    record: &mut OperationRecord<'_>,
    report: &mut Report,
    has_changed: &mut bool,
) -> Result<(), Failure> {
    let (what, plan) = (job.source.what, job.source.plan);
    // The cluster that wrote the backup is past its versions, unless a recovery has set it back.
    let floor = if job.is_in_place() {
        plan.position_max
    } else {
        job.floor.floor
    };
    let raised = restore::raise_versions_in(job.client, &job.range, floor).await;
    raised.map_err(|error| Failure::write(what, &error))?;
    finish_etcd_deletions(job).await?;
    let put_back = async |batch: Vec<RestoredRow>| {
        put_back(job, &batch)
            .await
            .map_err(|error| Failure::write(what, &error))
    };
    let mut total = Tally::default();
    let put_all_back = async |batches: Batches<'static>| {
        *has_changed = true;
        let mut batches = batches
            .map_ok(put_back)
            .try_buffer_unordered(BATCHES_IN_FLIGHT_MAX);
        while let Some(tally) = batches.try_next().await? {
            total.written.add(tally.written);
            total.kept += tally.kept;
            total.unchanged += tally.unchanged;
            record.progress(total.written.keys).await;
        }
        Ok(())
    };
    let (copied, skipped) = job.copy(true, put_all_back).await?;
    total.written.add(Count::of_written(&copied));
    total.kept += copied.kept;
    total.unchanged += copied.unchanged;
    record.progress(total.written.keys).await;
    report.require_complete(what, &copied.incomplete, job.args)?;
    report.put_back(total, floor);
    report.skip(skipped);
    Ok(())
}

/// Frees the rows of deleted etcd keys, which would otherwise count as keys that exist.
pub(super) async fn finish_etcd_deletions(job: &Job<'_>) -> Result<(), Failure> {
    let finished = Box::pin(finish_deletions(job.client, &job.range)).await;
    finished.map_err(|error| Failure::write(job.source.what, &error))
}

pub(super) async fn put_back(job: &Job<'_>, batch: &[RestoredRow]) -> Result<Tally, Error> {
    let (mut tally, mut wanted) = (Tally::default(), Vec::new());
    let reads = stream::iter(batch).map(|row| compare(job, row));
    let found: Vec<Found> = reads.buffered(READS_IN_FLIGHT_MAX).try_collect().await?;
    for (row, found) in batch.iter().zip(found) {
        match found {
            Found::Same => tally.unchanged += 1,
            Found::Different if !job.args.overwrite => tally.kept += 1,
            Found::Absent | Found::Different => wanted.push(row),
        }
    }
    let writes = stream::iter(wanted).map(|row| write(job, row));
    let mut writes = writes.buffer_unordered(WRITES_IN_FLIGHT_MAX);
    while let Some(written) = writes.try_next().await? {
        match written {
            Some(count) => tally.written.add(count),
            None => tally.kept += 1,
        }
    }
    Ok(tally)
}

async fn compare(job: &Job<'_>, row: &RestoredRow) -> Result<Found, Error> {
    Ok(match job.client.get(row.key.clone()).await? {
        None => Found::Absent,
        Some(now) if now.value == row.value && now.ttl.is_some() == row.ttl.is_some() => {
            Found::Same
        }
        Some(_) => Found::Different,
    })
}

/// Writes a row. Returns `None` if a client has written its key first.
async fn write(job: &Job<'_>, row: &RestoredRow) -> Result<Option<Count>, Error> {
    let (key, value, mut batch) = (row.key.clone(), row.value.clone(), Batch::new());
    if !job.args.overwrite {
        batch = batch.expect(key.clone(), Expect::Absent);
    }
    batch = match row.ttl_ms() {
        Some(ttl_ms) => batch.put_with_ttl(key, value, Duration::from_millis(ttl_ms)),
        None => batch.put(key, value),
    };
    let outcome = job.client.batch(batch).await?.done;
    Ok(matches!(outcome, BatchOutcome::Written(_)).then(|| Count::of([row])))
}
