//! Loads a backup's rows into an empty cluster, with their old versions.
//!
//! Redis and etcd clients are kept away meanwhile. Every listener follows the row [`RESTORE_KEY`],
//! and refuses clients while that exists.

use std::time::Duration;

use catena_client::admin::restore;
use catena_client::admin::restore::{OperationRecord, RestoredRow};
use catena_client::{Client, Expect, KeyRange, ScanRange, Seq, Swap};
use catena_proto::audit;
use catena_proto::config::key_after;
use catena_proto::limits::VERSION_MARGIN;
use catena_proto::listener_rows::RESTORE_KEY;
use catena_proto::wire::OperationKind;
use catena_resp::seal_of;
use futures::TryStreamExt;
use tokio::time::sleep;

use super::Job;
use super::logged::LoggedRestore;
use super::metadata::read_events;
use super::put_back::{finish_etcd_deletions, put_back};
use super::report::Report;
use super::rows::{Batches, Count};
use crate::cli::cluster;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{format_keys, printable};
use crate::commands::data::collections::is_auxiliary;

/// The error code for a cluster that has keys which the restore does not.
pub(crate) const NOT_EMPTY: &str = "not_empty";
/// Batches of about 1 MiB that are being loaded at once.
const BATCHES_IN_FLIGHT_MAX: usize = 4;

pub(super) async fn run(
    job: &Job<'_>,
    record: &mut OperationRecord<'_>,
    report: &mut Report,
    has_begun: bool,
) -> Result<Count, Failure> {
    let (what, client) = (job.source.what, job.client);
    // Clients may have seen later versions of the keys that are missing now.
    let is_in_use = job.args.resume && !has_begun && !may_be_interrupted(job).await;
    if is_in_use {
        let why =
            "the cluster has no record of an interrupted restore, so missing keys get new versions";
        report.warnings.push(why.into());
    } else if job.args.resume && !has_begun {
        begin(what, client, job.flags()).await?;
    }
    if is_in_use {
        finish_etcd_deletions(job).await?;
    }
    let keeps_versions = !job.args.new_versions;
    if keeps_versions {
        let raised = job.floor.raise(client, &job.range).await;
        raised.map_err(|error| Failure::write(what, &error))?;
    }
    let writes_anew = is_in_use || !keeps_versions;
    // Without the old versions, only a value shows that a key is not from this restore.
    let compares_values = job.args.resume && !keeps_versions && !has_begun;
    let load = async |batch: Vec<RestoredRow>| {
        let count = Count::of(&batch);
        let foreign = if job.args.resume && keeps_versions {
            count_foreign(job, &batch).await?
        } else {
            0
        };
        let loaded = if writes_anew {
            put_back(job, &batch).await.map(|tally| tally.kept)
        } else {
            restore::load(client, batch).await.map(|_| 0)
        };
        let kept = loaded.map_err(|error| Failure::write(what, &error))?;
        Ok((count, if compares_values { kept } else { foreign }))
    };
    // The clients of the old cluster still reach this one, if it is the same.
    let has_clients = writes_anew || job.is_in_place();
    let (mut loaded, mut foreign) = (Count::default(), 0);
    let load_all = async |batches: Batches<'static>| {
        let mut loads = batches
            .map_ok(load)
            .try_buffer_unordered(BATCHES_IN_FLIGHT_MAX);
        while let Some((count, differing)) = loads.try_next().await? {
            loaded.add(count);
            foreign += differing;
            record.progress(loaded.keys).await;
        }
        Ok(())
    };
    let (copied, skipped) = job.copy(has_clients, load_all).await?;
    loaded.add(Count::of_written(&copied));
    loaded.keys += copied.kept + copied.unchanged;
    // The listeners have been closed, so no Redis client has changed such a collection.
    if has_begun || compares_values {
        foreign += copied.kept;
    }
    record.progress(loaded.keys).await;
    report.require_complete(what, &copied.incomplete, job.args)?;
    if job.from == client.cluster() && keeps_versions {
        // The restored namespaces name this cluster, so their listeners see nothing else that is new.
        let announced = job.floor.announce(client, &job.range).await;
        announced.map_err(|error| Failure::write(what, &error))?;
    }
    let keys = loaded.keys + skipped.count();
    report.skip(skipped);
    let why = if foreign > 0 {
        format!(
            "the cluster has another version of {} than the backup had at that time",
            format_keys(foreign)
        )
    } else if job.args.resume && has_more_keys_than(what, client, keys).await? {
        "the cluster now has more keys than the backup had at that time".to_owned()
    } else {
        return Ok(loaded);
    };
    let help = "it held other data, or a restore to another time; the missing keys are loaded now, \
                and --all --overwrite replaces the others";
    Err(Failure::new(Exit::Unknown, NOT_EMPTY, what, why, help))
}

/// Returns false if the cluster's latest restore has finished, or if it wrote the backup and has had
/// no restore. The record of an interrupted one may still be on its way to the masters.
async fn may_be_interrupted(job: &Job<'_>) -> bool {
    let mut events = Vec::new();
    if let Ok(view) = cluster::poll(job.global).await {
        let read = read_events(&view.masters_client(), job.global.timeout).await;
        events = read.unwrap_or_default();
    }
    let logged = events.iter().rev().find_map(LoggedRestore::parse);
    // The restore of a prefix is never resumed, and its end may not be on record yet.
    let is_unfinished = logged.map(|restore| restore.has_all_keys && !restore.is_finished);
    if !job.is_in_place() {
        return is_unfinished.unwrap_or(true);
    }
    let all = audit::describe_range(&KeyRange::all());
    let mut uploaded = job.source.backup.operations().into_iter();
    let uploaded = uploaded.rfind(|operation| operation.kind() == OperationKind::Restore);
    is_unfinished == Some(true)
        || uploaded.is_some_and(|shard| shard.range == all && !shard.complete)
}

/// Counts the keys of `batch` that the cluster has in another version, unless a client wrote that
/// after an earlier attempt had begun.
async fn count_foreign(job: &Job<'_>, batch: &[RestoredRow]) -> Result<u64, Failure> {
    let (Some(first), Some(last)) = (batch.first(), batch.last()) else {
        return Ok(0);
    };
    let range = ScanRange::between(first.key.clone(), Some(key_after(&last.key)));
    let (mut scan, mut foreign) = (job.client.scan(range.keys_only()), 0);
    // A write after an earlier attempt's raise is above both.
    let floor = job.source.plan.position_max.max(Seq::new(VERSION_MARGIN));
    while let Some(found) = scan
        .next()
        .await
        .map_err(|error| Failure::read(job.source.what, &error))?
    {
        if let Ok(at) = batch.binary_search_by(|row| row.key.cmp(&found.key)) {
            foreign += u64::from(found.version != batch[at].version && found.version <= floor);
        }
    }
    Ok(foreign)
}

/// The time that the listeners get to notice a change of the row through their watches.
const NOTICED_AFTER: Duration = Duration::from_millis(300);

/// Closes the listeners, and records the `flags` that select the restored state. Returns false if an
/// earlier or a concurrent restore has closed them.
pub(super) async fn begin(what: &str, client: &Client, flags: String) -> Result<bool, Failure> {
    let written = client
        .compare_and_swap(RESTORE_KEY, Expect::Absent, flags)
        .await;
    let written = written.map_err(|error| Failure::write(what, &error))?;
    sleep(NOTICED_AFTER).await;
    Ok(matches!(written, Swap::Swapped(_)))
}

/// Closes the listeners of a cluster that must be empty. A client may have written to it while the
/// backup was being checked.
pub(super) async fn begin_empty(what: &str, client: &Client, flags: String) -> Result<(), Failure> {
    let is_own = begin(what, client, flags.clone()).await?;
    match check_empty(what, client).await {
        Err(failure) if is_own && failure.code == NOT_EMPTY => {
            end(what, client).await.and(Err(failure))
        }
        // The earlier restore has loaded nothing, so this one replaces it.
        Ok(()) if !is_own => {
            let written = client.put(RESTORE_KEY, flags).await;
            written
                .map(drop)
                .map_err(|error| Failure::write(what, &error))
        }
        checked => checked,
    }
}

/// Opens the listeners.
pub(super) async fn end(what: &str, client: &Client) -> Result<(), Failure> {
    let deleted = client.delete(RESTORE_KEY).await;
    deleted.map_err(|error| Failure::write(what, &error))?;
    sleep(NOTICED_AFTER).await;
    Ok(())
}

/// Returns true if the restore with these `flags` has begun in the cluster, and has not finished.
/// Fails if another one has, because the result would mix two states.
pub(super) async fn has_begun(what: &str, client: &Client, flags: &str) -> Result<bool, Failure> {
    let row = client.get(RESTORE_KEY).await;
    match row.map_err(|error| Failure::read(what, &error))? {
        Some(row) if row.value != flags => Err(Failure::new(
            Exit::Unknown,
            NOT_EMPTY,
            what,
            "the interrupted restore was of another state; no key was changed",
            format!("run the command with --resume {}", printable(&row.value)),
        )),
        row => Ok(row.is_some()),
    }
}

/// Fails unless the cluster is without keys.
pub(crate) async fn check_empty(what: &str, client: &Client) -> Result<(), Failure> {
    if !has_more_keys_than(what, client, 0).await? {
        return Ok(());
    }
    let id = client.cluster();
    Err(Failure::new(
        Exit::Failed,
        NOT_EMPTY,
        what,
        format!("cluster {id} already has keys; no key was changed"),
        "pass --prefix PREFIX or --all to put old keys back beside them; --resume is only for a \
         restore that was interrupted",
    ))
}

/// Compares the number of keys, without the restore's own. A collection is one key.
async fn has_more_keys_than(what: &str, client: &Client, keys: u64) -> Result<bool, Failure> {
    let mut scan = client.scan(ScanRange::all().keys_only());
    let (seal, mut found) = (seal_of(client), 0);
    while found <= keys
        && let Some(page) = scan
            .next_page()
            .await
            .map_err(|error| Failure::read(what, &error))?
    {
        let rows = page.iter().filter(|row| !is_auxiliary(seal, &row.key));
        found += rows.filter(|row| row.key != RESTORE_KEY).count() as u64;
    }
    Ok(found > keys)
}
