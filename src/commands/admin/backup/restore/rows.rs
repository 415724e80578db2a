//! The rows of a checked plan, computed for several shards at once, with progress output.

use std::future::ready;

use catena_backup::internal::SHARDS_AT_ONCE;
use catena_backup::read::{Backup, Plan, Rows};
use catena_client::KeyRange;
use catena_client::admin::restore::RestoredRow;
use catena_etcd::internal::DeletedValues;
use catena_proto::ids::ClusterId;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use crate::cli::exit::Failure;
use crate::cli::output::{Output, format_bytes, format_keys, note};
use crate::commands::admin::backup::store::StoreArgs;
use crate::commands::admin::progress::Spinner;
use crate::commands::data::claims::{Claim, Skipped};
use crate::commands::data::dump::Destination;

/// A number of keys, and the size of their keys and values.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Count {
    pub(super) keys: u64,
    pub(super) bytes: u64,
}

impl Count {
    pub(super) fn of<'a>(rows: impl IntoIterator<Item = &'a RestoredRow>) -> Self {
        let mut count = Self::default();
        for row in rows {
            count.keys += 1;
            count.bytes += row.bytes() as u64;
        }
        count
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}

/// Batches of about 1 MiB. The keys of each ascend.
pub(super) type Batches<'a> = BoxStream<'a, Result<Vec<RestoredRow>, Failure>>;

/// Leaves out the rows of the etcd keys that were deleted at the restored time.
pub(super) fn without(mut deleted: DeletedValues, batches: Batches<'_>) -> Batches<'_> {
    let filter = move |mut batch: Vec<RestoredRow>| {
        batch.retain(|row| deleted.admits(&row.key, &row.value));
        batch
    };
    batches.map_ok(filter).boxed()
}

/// A backup and the plan of its restore.
#[derive(Clone, Copy)]
pub(super) struct RowSource<'a> {
    pub(super) what: &'a str,
    pub(super) store: &'a StoreArgs,
    pub(super) backup: &'a Backup,
    pub(super) plan: &'a Plan,
}

impl<'a> RowSource<'a> {
    /// Streams the batches of all shards, in any order.
    pub(super) fn unordered(self) -> Batches<'a> {
        let shards = stream::iter(self.started()).map(move |rows| self.batches(rows));
        self.with_progress(shards.flatten_unordered(SHARDS_AT_ONCE).boxed())
    }

    /// Streams the batches in key order, while the next shards sort their logs.
    fn ordered(self) -> Batches<'a> {
        let shards = stream::iter(self.started())
            .map(ready)
            .buffered(SHARDS_AT_ONCE);
        self.with_progress(shards.flat_map(move |rows| self.batches(rows)).boxed())
    }

    /// Returns an iterator that starts the work on each shard that it returns.
    fn started(self) -> impl Iterator<Item = Rows> + Send + 'a {
        let shards = self.plan.shards.clone().into_iter();
        shards.map(move |shard| self.backup.rows(shard))
    }

    fn batches(self, rows: Rows) -> Batches<'a> {
        let next = move |mut rows: Rows| async move {
            let batch = rows
                .next()
                .await
                .map_err(|why| self.store.failure(self.what, &why))?;
            Ok(batch.map(|batch| (batch, rows)))
        };
        stream::try_unfold(rows, next).boxed()
    }

    fn with_progress(self, batches: Batches<'a>) -> Batches<'a> {
        let (spinner, mut read, mut has_warned) = (Spinner::new(), Count::default(), false);
        let show = move |batch: &Vec<RestoredRow>| {
            read.add(Count::of(batch));
            spinner.update(format!(
                "{}, {}",
                format_keys(read.keys),
                format_bytes(read.bytes)
            ));
            if !has_warned && self.backup.downloaded().lacks_temporary_files() {
                has_warned = true;
                let directory = std::env::temp_dir();
                note(&format!(
                    "warning: {} is read-only or full, so a large log is read several times; set \
                     TMPDIR to restore faster\n",
                    directory.display()
                ));
            }
        };
        batches.inspect_ok(show).boxed()
    }

    pub(super) async fn count(
        self,
        deleted: DeletedValues,
        skips_claims: bool,
    ) -> Result<(Count, Skipped), Failure> {
        let (mut batches, mut count) = (without(deleted, self.unordered()), Count::default());
        let mut skipped = Skipped::default();
        while let Some(mut batch) = batches.try_next().await? {
            batch.retain(|row| {
                let claim = Claim::of(&row.key, &row.value, row.ttl);
                let claim = claim.filter(|claim| skips_claims && !claim.may_be_data(&row.key));
                claim
                    .inspect(|claim| skipped.add(*claim, &row.key))
                    .is_none()
            });
            count.add(Count::of(&batch));
        }
        Ok((count, skipped))
    }

    /// Returns the filter for the rows of `range` at the time `to`.
    pub(super) async fn deleted_values(
        self,
        to: Option<u64>,
        range: &KeyRange,
    ) -> Result<DeletedValues, Failure> {
        let mut deleted = DeletedValues::default();
        if let Some(range) = DeletedValues::tombstones_before(range) {
            let plan = self.backup.plan_range(to, &range).await;
            let plan = &plan.map_err(|why| self.store.failure(self.what, &why))?;
            let mut history = RowSource { plan, ..self }.unordered();
            while let Some(mut batch) = history.try_next().await? {
                batch.retain(|row| deleted.admits(&row.key, &row.value));
            }
        }
        Ok(deleted)
    }

    /// Writes the rows as an export of the cluster `from`.
    pub(super) async fn export(
        self,
        from: ClusterId,
        file: Destination,
        deleted: DeletedValues,
        output: &mut Output,
    ) -> Result<Count, Failure> {
        let (mut batches, mut count) = (without(deleted, self.ordered()), Count::default());
        let mut file = file.begin(from, !self.plan.problems.is_empty())?;
        while let Some(batch) = batches.try_next().await? {
            count.add(Count::of(&batch));
            for row in &batch {
                file.row(&row.key, &row.value, row.version.get(), row.ttl)?;
            }
            file.keep(output)?;
        }
        file.finish(output)?;
        Ok(count)
    }
}
