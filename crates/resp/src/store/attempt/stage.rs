//! The new generations of a commit: their fences, and the rows that do not fit its batch.
//!
//! No header names such a generation before the commit, so a failure here changes nothing.

use bytes::Bytes;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::{Transaction, reading};
use crate::collection::{Direction, NewGeneration, Page, Staging, Storage, successor};
use crate::generations::Build;
use crate::store::elements::{ElementRows, Usage};
use crate::store::failure::Failure;

/// The generations that are begun at once.
const CONCURRENT_BUILDS_MAX: usize = 64;
/// The rows that are prepared without yielding.
const STAGED_ROWS_MAX: usize = 8192;

impl Transaction<'_> {
    /// Makes generations ready for their headers. The batch must finish each build.
    pub(super) async fn build(
        &mut self,
        generations: Vec<NewGeneration>,
    ) -> Result<Vec<Build>, Failure> {
        let (mut builds, uses_reserve) = (Vec::new(), self.reserve().is_some());
        for together in generations.chunks(CONCURRENT_BUILDS_MAX) {
            let mut begun = Vec::new();
            for new in together {
                begun.push(
                    self.executor
                        .begin_build(&new.key, new.generation, uses_reserve),
                );
            }
            let all = async { Ok(try_join_all(begun).await?) };
            let begun = reading(self.read_limits(), all).await;
            builds.extend(begun.map_err(|failure| failure.of_read())?);
        }
        for (new, build) in generations.into_iter().zip(&builds) {
            let Some(staging) = new.staging else {
                continue;
            };
            let began = Instant::now();
            let staged = self.stage(build, staging).await;
            self.extend_limit(began);
            if let Err(failure) = staged {
                // The rows would count against a quota until the fence expires.
                if matches!(failure, Failure::Torn(_)) || failure.full_prefix().is_some() {
                    build.clone().abandon(self.client).await;
                }
                return Err(failure);
            }
        }
        Ok(builds)
    }

    async fn stage(&self, build: &Build, mut staging: Staging) -> Result<(), Failure> {
        if let Some((source, ranges)) = staging.source.take() {
            let usage = Usage::new(self.executor, 0);
            let old = ElementRows::new(self.executor, self.limit, &usage);
            old.await_commit(&source).await?;
            for mut range in ranges {
                loop {
                    let page = Page {
                        range: range.clone(),
                        direction: Direction::Forward,
                        rows_max: STAGED_ROWS_MAX as u64,
                        is_keys_only: false,
                    };
                    let (rows, is_last) = old.scan(page).await?;
                    // The commit's condition would notice a change too, but only after all the work.
                    old.check(&source).await?;
                    let next = rows.last().map(|(key, _)| successor(key));
                    self.stage_rows(build, staging.copies(rows)).await?;
                    match next {
                        Some(next) if !is_last => range.start = next,
                        _ => break,
                    }
                }
            }
        }
        let mut written = staging.into_written();
        loop {
            let rows = Vec::from_iter(written.by_ref().take(STAGED_ROWS_MAX));
            if rows.is_empty() {
                return Ok(());
            }
            self.stage_rows(build, rows).await?;
        }
    }

    async fn stage_rows(&self, build: &Build, rows: Vec<(Bytes, Bytes)>) -> Result<(), Failure> {
        self.executor.meter.add_rows(rows.len(), 0);
        let has_fence = build.stage(self.client, rows).await?;
        has_fence.then_some(()).ok_or(Failure::SlowCollection)
    }
}
