//! Loads a standby from the primary's full copies, with the planner and the reader of a restore.

use std::future::ready;

use catena_backup::read::{Backup, Bookmark, SHARDS_AT_ONCE, ShardPlan};
use catena_backup::standby::{Cut, Phase};
use catena_backup::{BackupError, Metadata};
use catena_client::{KeyRange, ScanRange};
use catena_daemon::clock::wall_ms;
use catena_proto::range::key_after;
use catena_proto::standby::{ClusterMode, STANDBY_PREFIX};
use futures::{StreamExt, TryStreamExt, stream};

use super::cuts::{Source, check_primary};
use super::mode::refused;
use super::rows::Translator;
use super::tenure::Tenure;
use crate::cli::exit::Failure;
use crate::cli::output::format_keys;
use crate::commands::admin::backup::store::{describe_windows, incomplete, with_progress};
use crate::commands::admin::progress::Spinner;

/// Batches of about 1 MiB that are being loaded at once.
const BATCHES_IN_FLIGHT_MAX: usize = 4;

/// A state of the primary whose objects have been checked.
pub(super) struct Load {
    backup: Backup,
    shards: Vec<ShardPlan>,
    metadata: Metadata,
    pub(super) bookmark: Bookmark,
    /// True if the standby has a part of this state from an earlier attempt.
    is_resumed: bool,
}

/// Returns the latest time to which the backup can be restored, if there is one.
pub(super) async fn latest_ms(backup: &Backup) -> Result<Option<u64>, BackupError> {
    let ends = backup.ends(&KeyRange::all()).await?;
    let end_ms = ends.first().map_or(0, |(_, end_ms)| *end_ms);
    let windows = backup.summarize().await?.windows;
    let begun = windows.iter().rfind(|(from_ms, _)| *from_ms <= end_ms);
    Ok(begun.map(|(_, to_ms)| end_ms.min(*to_ms)))
}

impl Load {
    /// Plans the load of the latest state, unless that is not after `after_ms`. An interrupted load
    /// continues, while the backup still has its state.
    pub(super) async fn plan(
        tenure: &Tenure<'_>,
        source: &Source,
        after_ms: u64,
    ) -> Result<Option<Self>, Failure> {
        let (what, failed) = (tenure.standby.what, |why| source.failed(tenure, &why));
        let backup = Backup::open(&source.store, source.primary)
            .await
            .map_err(failed)?;
        let progress = tenure.progress();
        let staged = progress.cut.filter(|_| progress.phase() == Phase::Loading);
        if let Some(Cut { bookmark, .. }) = tenure.standby.read(staged, Cut::parse).await? {
            match Self::at(tenure, source, &backup, bookmark.target_ms).await {
                Ok(load) if load.bookmark.is_at(&bookmark) => {
                    return Ok(Some(Self {
                        bookmark,
                        is_resumed: true,
                        ..load
                    }));
                }
                Err(failure) if failure.retryable => return Err(failure),
                _ => {}
            }
        }
        match latest_ms(&backup).await.map_err(failed)? {
            Some(at_ms) if at_ms <= after_ms => Ok(None),
            Some(at_ms) => Self::at(tenure, source, &backup, at_ms).await.map(Some),
            None => Err(refused(
                what,
                describe_windows(&[]),
                "see `catena backup list`",
            )),
        }
    }

    async fn at(
        tenure: &Tenure<'_>,
        source: &Source,
        backup: &Backup,
        at_ms: u64,
    ) -> Result<Self, Failure> {
        let what = tenure.standby.what;
        let plan = with_progress(backup, backup.plan(Some(at_ms))).await;
        let plan = plan.map_err(|why| source.failed(tenure, &why))?;
        if plan.source.config.standby.mode == ClusterMode::Standby {
            return Err(refused(
                what,
                "that cluster is a standby itself",
                "follow its primary",
            ));
        }
        if !plan.problems.is_empty() {
            return Err(incomplete(
                what,
                &plan.problems,
                "see `catena backup verify`",
            ));
        }
        check_primary(tenure, &plan.source).await?;
        let splitting = || {
            refused(
                what,
                "the backup ends in the middle of a split",
                "try again",
            )
        };
        let (bookmark, shards) = Bookmark::at_end_of(&plan, at_ms).ok_or_else(splitting)?;
        Ok(Self {
            backup: backup.clone(),
            shards,
            metadata: plan.source,
            bookmark,
            is_resumed: false,
        })
    }

    /// Deletes the standby's rows, unless they are from this load, and stages its bookmark.
    pub(super) async fn begin(&self, tenure: &Tenure<'_>) -> Result<(), Failure> {
        if self.is_resumed {
            return Ok(());
        }
        let clearing = tenure.update(|progress| {
            progress.set_phase(Phase::Clearing);
            progress.why.clear();
            if progress.load_began_ms == 0 {
                progress.load_began_ms = wall_ms();
            }
        });
        clearing.await?;
        let standby = tenure.standby;
        let mut scan = standby.client.scan(ScanRange::all().keys_only());
        while let Some(page) = scan
            .next_page()
            .await
            .map_err(|error| standby.failed(&error))?
        {
            let keys = page.into_iter().map(|row| row.key);
            tenure
                .delete(keys.filter(|key| !key.starts_with(STANDBY_PREFIX.as_bytes())))
                .await?;
        }
        let cut = Cut {
            bookmark: self.bookmark.clone(),
            changes: Vec::new(),
        };
        let cut = tenure.write_blob(cut.to_bytes()).await?;
        let metadata = tenure.write_blob(self.metadata.to_bytes()).await?;
        let loading = tenure.update(|progress| {
            (progress.cut, progress.metadata) = (Some(cut), Some(metadata));
            progress.loaded_until.clear();
            progress.set_phase(Phase::Loading);
        });
        loading.await
    }

    /// Writes the rows that the standby may lack, and returns their number.
    pub(super) async fn run(&self, tenure: &Tenure<'_>, source: &Source) -> Result<u64, Failure> {
        tenure.allow_versions(self.bookmark.position_max).await?;
        let translator = Translator::new(source.primary, tenure.standby.client.cluster());
        let rest = KeyRange {
            start: tenure.progress().loaded_until,
            end: None,
        };
        let shards = self.shards.iter().filter_map(|shard| {
            let mut shard = shard.clone();
            shard.range = shard.range.overlap(&rest)?;
            Some(shard)
        });
        let batches = stream::iter(shards)
            .map(|shard| ready(self.backup.rows(shard)))
            .buffered(SHARDS_AT_ONCE)
            .flat_map(|rows| {
                stream::try_unfold(rows, async |mut rows| {
                    Ok(rows.next().await?.map(|batch| (batch, rows)))
                })
            })
            .map_err(|why| source.failed(tenure, &why));
        let write = async |batch: Vec<_>| {
            let until = batch
                .last()
                .map(|row: &catena_proto::restore::RestoredRow| key_after(&row.key));
            let rows = translator.rows(batch);
            tenure
                .write(&rows)
                .await
                .map(|()| (until, rows.len() as u64))
        };
        let mut written = std::pin::pin!(batches.map_ok(write).try_buffered(BATCHES_IN_FLIGHT_MAX));
        let (spinner, mut count) = (Spinner::new(), 0);
        while let Some((until, rows)) = written.try_next().await? {
            count += rows;
            spinner.update(format!("loaded {}", format_keys(count)));
            if let Some(until) = until {
                tenure.note_loaded(until);
            }
        }
        let loaded = tenure.update(|progress| {
            (progress.cut_ms, progress.load_began_ms) = (self.bookmark.at_ms, 0);
            progress.loaded_until.clear();
            progress.set_phase(Phase::Following);
        });
        loaded.await.map(|()| count)
    }
}
