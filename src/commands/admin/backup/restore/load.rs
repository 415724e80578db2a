//! Loads a backup's rows into an empty cluster, with their old versions.

use catena_client::admin::restore::{
    OperationRecord, RestoredRow, {self},
};
use catena_client::{KeyRange, ScanRange, Seq};
use catena_proto::audit;
use catena_proto::config::key_after;
use catena_proto::limits::VERSION_MARGIN;
use catena_proto::wire::OperationKind;
use futures::TryStreamExt;

use super::Job;
use super::exclusive::{begin, has_more_keys_than};
use super::logged::LoggedRestore;
use super::metadata::read_events;
use super::put_back::{finish_etcd_deletions, put_back};
use super::report::Report;
use super::rows::{Batches, Count};
use crate::cli::cluster;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::format_keys;

/// The error code for a cluster that has keys which the restore does not.
pub(super) const NOT_EMPTY: &str = "not_empty";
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
