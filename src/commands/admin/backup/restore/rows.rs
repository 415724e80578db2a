//! The rows of a checked plan, computed for several shards at once, with progress output.

use std::collections::BTreeMap;
use std::future::ready;
use std::time::Duration;

use catena_backup::BackupError;
use catena_backup::read::{Backup, Plan, Rows, SHARDS_AT_ONCE, ShardPlan};
use catena_client::KeyRange;
use catena_client::admin::restore::RestoredRow;
use catena_composite::{DATABASE_ROWS, Seal, divided_key};
use catena_daemon::clock::wall_ms;
use catena_etcd::DeletedValues;
use catena_proto::ids::ClusterId;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use super::Args;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, format_bytes, format_keys, note};
use crate::commands::admin::backup::store::StoreArgs;
use crate::commands::admin::progress::Spinner;
use crate::commands::data::claims::{Claim, Skipped};
use crate::commands::data::collections::{Copied, Copier, Incomplete, Matcher, Role, Target};
use crate::commands::data::dump::{Destination, ExportWriter};
use crate::commands::data::room::Room;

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

    pub(super) const fn of_written(copied: &Copied) -> Self {
        Self {
            keys: copied.written,
            bytes: copied.bytes,
        }
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}

/// Batches of about 1 MiB. The keys of each ascend.
pub(super) type Batches<'a> = BoxStream<'a, Result<Vec<RestoredRow>, Failure>>;

/// Batches, each with the number of its *run*: adjacent shards that are read in key order. An empty
/// batch ends a run, or a part of it that no collection may extend beyond.
type Runs<'a> = BoxStream<'a, Result<(usize, Vec<RestoredRow>), Failure>>;

/// A backup and the plan of its restore.
#[derive(Clone, Copy)]
pub(super) struct RowSource<'a> {
    pub(super) what: &'a str,
    pub(super) store: &'a StoreArgs,
    pub(super) backup: &'a Backup,
    pub(super) plan: &'a Plan,
    /// The seal of the cluster that wrote the backup.
    pub(super) seal: Seal,
}

impl<'a> RowSource<'a> {
    /// Streams several runs at once. Shards that may share a collection are in the same run.
    fn unordered(self) -> Runs<'a> {
        let runs = self
            .plan
            .shards
            .chunk_by(|_, next| divided_key(&next.range.start).is_some());
        let runs = runs
            .enumerate()
            .map(|(number, shards)| self.run(number, shards, 1));
        let runs = stream::iter(Vec::from_iter(runs));
        self.with_progress(runs.flatten_unordered(SHARDS_AT_ONCE).boxed())
    }

    /// Streams the batches of `shards` in key order, while `at_once` of them sort their logs.
    fn run(self, number: usize, shards: &[ShardPlan], at_once: usize) -> Runs<'a> {
        let pairs = shards
            .windows(2)
            .map(|pair| pair[0].may_divide_batches(&pair[1]));
        let shards = Vec::from_iter(shards.iter().cloned().zip(pairs.chain([true])));
        stream::iter(shards)
            .map(move |(shard, is_end)| ready((self.backup.rows(shard), is_end)))
            .buffered(at_once)
            .flat_map(move |(rows, is_end)| {
                let batches = self
                    .batches(rows)
                    .try_filter(|batch| ready(!batch.is_empty()));
                batches.chain(stream::iter(is_end.then(|| Ok(Vec::new()))))
            })
            .map_ok(move |batch| (number, batch))
            .boxed()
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

    fn with_progress(self, batches: Runs<'a>) -> Runs<'a> {
        let (spinner, mut read, mut has_warned) = (Spinner::new(), Count::default(), false);
        let show = move |(_, batch): &(usize, Vec<RestoredRow>)| {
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

    /// Writes the large collections that are wanted to `target`, and passes the other wanted rows
    /// to `on_batch`.
    pub(super) async fn copy(
        self,
        target: Option<Target<'_>>,
        is_wanted: &mut dyn FnMut(&RestoredRow) -> bool,
        mut on_batch: impl AsyncFnMut(Vec<RestoredRow>),
    ) -> Result<Copied, Failure> {
        let (mut runs, mut copiers) = (self.unordered(), BTreeMap::new());
        let mut copied = Copied::default();
        while let Some((run, batch)) = runs.try_next().await? {
            let new = || Copier::new(Some(self.seal), target);
            let copier = copiers.entry(run).or_insert_with(new);
            let others = copier.copy(batch, is_wanted, &mut copied).await;
            on_batch(others.map_err(|error| Failure::write(self.what, &error))?).await;
        }
        Ok(copied)
    }

    /// Adds all rows to `room`.
    pub(super) async fn measure(self, room: &mut Room) -> Result<(), Failure> {
        let mut runs = self.unordered();
        while let Some((_, batch)) = runs.try_next().await? {
            for row in batch {
                room.add(&row.key, row.bytes());
            }
        }
        Ok(())
    }

    /// Returns the function that recognizes the locks and leases of the restored state.
    pub(super) fn claims(self, args: &Args) -> impl Fn(&RestoredRow) -> Option<Claim> {
        let ends = self.plan.shards.iter().map(|shard| shard.complete_ms);
        let at_ms = args.to.or(ends.max()).filter(|at_ms| *at_ms > 0);
        move |row| {
            let age_ms = || at_ms.map_or(0, |at_ms| wall_ms().saturating_sub(at_ms));
            let left = |ttl: Duration| ttl.saturating_sub(Duration::from_millis(age_ms()));
            let claim = Claim::of(&row.key, &row.value, row.ttl.map(left));
            claim.filter(|claim| !(args.new_versions && claim.may_be_data(&row.key)))
        }
    }

    /// Counts the keys for a dry run, and the locks and leases that the restore would skip.
    pub(super) async fn count(
        self,
        mut deleted: DeletedValues,
        args: &Args,
    ) -> Result<(Count, Skipped, Incomplete), Failure> {
        let (mut count, mut skipped) = (Count::default(), Skipped::default());
        let skips_claims = args.new_versions || args.puts_back() && args.to_file.is_none();
        let claim_of = self.claims(args);
        let mut is_wanted = |row: &RestoredRow| {
            if !deleted.admits(&row.key, &row.value) {
                return false;
            }
            let Some(claim) = claim_of(row).filter(|_| skips_claims) else {
                return true;
            };
            skipped.add(claim, &row.key);
            // Operators compare the count of a prefix with that of a delete, which includes locks.
            args.puts_back()
        };
        let add = async |batch: Vec<RestoredRow>| count.add(Count::of(&batch));
        let copied = self.copy(None, &mut is_wanted, add).await?;
        count.add(Count::of_written(&copied));
        Ok((count, skipped, copied.incomplete))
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
            while let Some((_, mut batch)) = history.try_next().await? {
                batch.retain(|row| deleted.admits(&row.key, &row.value));
            }
        }
        Ok(deleted)
    }

    /// Writes the rows as an export of the cluster `from`.
    ///
    /// The caller finishes the file, which replaces an existing one only then.
    pub(super) async fn export(
        self,
        from: ClusterId,
        file: Destination,
        mut deleted: DeletedValues,
        output: &mut Output,
    ) -> Result<(Count, Incomplete, ExportWriter), Failure> {
        let mut batches = self.with_progress(self.run(0, &self.plan.shards, SHARDS_AT_ONCE));
        let (mut count, mut incomplete) = (Count::default(), Incomplete::default());
        let mut matcher = Matcher::new([self.seal]);
        let mut file = file.begin(from, !self.plan.problems.is_empty())?;
        while let Some((_, mut batch)) = batches.try_next().await? {
            if batch.is_empty() {
                matcher.close(None, &mut incomplete);
            }
            batch.retain(|row| deleted.admits(&row.key, &row.value));
            for row in &batch {
                match matcher.check(&row.key, &row.value, &mut incomplete) {
                    Role::Garbage => continue,
                    Role::Element { .. } => count.bytes += row.bytes() as u64,
                    Role::Plain | Role::Header(_) => count.add(Count::of([row])),
                }
                file.row(&row.key, &row.value, row.version.get(), row.ttl)?;
            }
            file.keep(output)?;
        }
        Ok((count, incomplete, file))
    }
}

/// Returns the Redis collections that a restore of the latest state would find incomplete.
pub(in crate::commands::admin::backup) async fn incomplete_collections(
    what: &str,
    store: &StoreArgs,
    backup: &Backup,
    cluster: ClusterId,
) -> Result<Incomplete, Failure> {
    let plan = match backup.plan_range(None, &DATABASE_ROWS).await {
        Ok(plan) if plan.problems.is_empty() => plan,
        Err(why @ BackupError::Unavailable(_)) => return Err(store.failure(what, &why)),
        // Such a backup has no latest state, which its list of restorable times shows.
        _ => return Ok(Incomplete::default()),
    };
    let (plan, seal) = (&plan, Seal::new(cluster.to_bytes()));
    let source = RowSource {
        what,
        store,
        backup,
        plan,
        seal,
    };
    let copied = source.copy(None, &mut |_| false, async |_| ()).await?;
    Ok(copied.incomplete)
}
