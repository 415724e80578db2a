//! Advances a standby from one consistent state of its primary to the next.
//!
//! Each cut is staged whole in the standby before any of its rows is applied. Whoever takes over
//! applies the staged cut again, and so completes it without the store.

use catena_backup::read::{Bookmark, LogFollower, Obstacle};
use catena_backup::standby::{Blob, Cut, KeyChange, Phase};
use catena_backup::{BackupError, BackupStore, Metadata};
use catena_client::Consistency;
use catena_proto::ids::ClusterId;
use catena_proto::restore::MirroredRow;
use tokio::sync::mpsc;

use super::mode::refused;
use super::rows::Translator;
use super::tenure::Tenure;
use crate::cli::cluster;
use crate::cli::exit::Failure;
use crate::commands::admin::backup::store::StoreArgs;

/// The keys with appends whose values are read at once. Each may have the largest size.
const APPENDS_AT_ONCE: usize = 32;

/// The reason why a standby does not advance after its final cut.
pub(super) const UNFINISHED: &str =
    "a promotion has begun, which `catena standby promote` finishes";

/// The backup of a primary.
pub(super) struct Source {
    pub(super) args: StoreArgs,
    pub(super) store: BackupStore,
    pub(super) primary: ClusterId,
}

impl Source {
    pub(super) fn failed(&self, tenure: &Tenure<'_>, why: &BackupError) -> Failure {
        self.args.failure(tenure.standby.what, why)
    }
}

/// The state of a standby that has applied its staged cut.
pub(super) struct Replica<'a> {
    pub(super) tenure: &'a Tenure<'a>,
    pub(super) bookmark: Bookmark,
    pub(super) metadata: Metadata,
}

/// The reason why [`Replica::catch_up`] has ended early.
pub(super) enum Halt {
    /// The store has failed, or the standby cannot use what it has.
    Failed(Failure),
    /// The logs end before the newest state that the backup mentions.
    Obstacle(Obstacle),
}

impl Halt {
    pub(super) fn why(&self) -> String {
        match self {
            Self::Failed(failure) => failure.why.clone(),
            Self::Obstacle(obstacle) => obstacle.to_string(),
        }
    }
}

impl<'a> Replica<'a> {
    /// Applies the staged cut. Returns `None` unless the standby has finished a load.
    pub(super) async fn recover(tenure: &'a Tenure<'a>) -> Result<Option<Self>, Failure> {
        let progress = tenure.progress();
        let staged = progress.promotable_ms().and(progress.cut);
        let cut = tenure.standby.read(staged, Cut::parse).await?;
        let Some((cut, metadata)) = cut.zip(tenure.metadata().await?) else {
            return Ok(None);
        };
        if progress.phase() != Phase::Raising {
            apply(tenure, &metadata, cut.changes).await?;
        }
        Ok(Some(Self {
            tenure,
            bookmark: cut.bookmark,
            metadata,
        }))
    }

    /// Applies cuts until the store has no later one, or the standby has reached `until_ms`.
    ///
    /// The next cut is computed and staged while the previous one is applied.
    pub(super) async fn catch_up(
        &mut self,
        source: &Source,
        logs: &mut LogFollower,
        until_ms: u64,
    ) -> Result<Option<Halt>, Failure> {
        let (tenure, metadata) = (self.tenure, self.metadata.clone());
        let (sender, mut staged) = mpsc::channel(1);
        let stage = async move {
            loop {
                // The permit bounds the memory to two cuts.
                let Ok(permit) = sender.reserve().await else {
                    return Ok::<_, Failure>(None);
                };
                let step = match logs.step(&self.bookmark).await {
                    Ok(step) => step,
                    Err(why) => return Ok(Some(Halt::Failed(source.failed(tenure, &why)))),
                };
                let newest = self.metadata.newest(&step.metadata);
                if !newest.is_equivalent(&self.metadata)
                    || newest.config.level > self.metadata.config.level
                {
                    if let Err(failure) = check_primary(tenure, &newest).await {
                        return Ok(Some(Halt::Failed(failure)));
                    }
                    let blob = tenure.write_blob(newest.to_bytes()).await?;
                    tenure.update(|it| it.metadata = Some(blob)).await?;
                    self.metadata = newest;
                }
                if let Some(cut) = step.cut {
                    self.bookmark.clone_from(&cut.bookmark);
                    permit.send((tenure.write_blob(cut.to_bytes()).await?, cut));
                }
                if !step.is_behind || self.bookmark.at_ms >= until_ms {
                    let late = step
                        .missing_metadata
                        .map(|why| Obstacle::Late(why.to_string()));
                    return Ok(step.obstacle.or(late).map(Halt::Obstacle));
                }
            }
        };
        let commit_all = async {
            while let Some((blob, cut)) = staged.recv().await {
                commit(tenure, &metadata, blob, cut, Phase::Following).await?;
            }
            Ok::<_, Failure>(())
        };
        Ok(tokio::try_join!(stage, commit_all)?.0)
    }

    /// Completes the transactions that have a decision. No cut can follow.
    pub(super) async fn finish(&self) -> Result<(), Failure> {
        let (tenure, cut) = (self.tenure, self.bookmark.clone().into_final_cut());
        let cut = cut.map_err(|why| tenure.standby.unreadable(why))?;
        let blob = tenure.write_blob(cut.to_bytes()).await?;
        commit(tenure, &self.metadata, blob, cut, Phase::Final).await
    }
}

/// Fails if the standby's nodes might not understand the primary's rows.
pub(super) async fn check_primary(tenure: &Tenure<'_>, primary: &Metadata) -> Result<(), Failure> {
    let (what, theirs) = (tenure.standby.what, primary.config.level);
    let ours = cluster::poll(tenure.standby.global).await?.config.level;
    if theirs.get() <= ours {
        return Ok(());
    }
    let why = format!("the primary is at protocol level {theirs}, and the standby at {ours}");
    Err(refused(what, why, "upgrade the standby"))
}

/// Makes a staged cut the standby's newest, and applies it.
async fn commit(
    tenure: &Tenure<'_>,
    metadata: &Metadata,
    blob: Blob,
    cut: Cut,
    phase: Phase,
) -> Result<(), Failure> {
    tenure.allow_versions(cut.bookmark.position_max).await?;
    let staged = tenure.update(|progress| {
        (progress.cut, progress.cut_ms) = (Some(blob), cut.bookmark.at_ms);
        progress.set_phase(phase);
        if phase == Phase::Final {
            UNFINISHED.clone_into(&mut progress.why);
        }
    });
    staged.await?;
    apply(tenure, metadata, cut.changes).await
}

/// Writes the changes of the staged cut. A part of them may be there already.
async fn apply(
    tenure: &Tenure<'_>,
    metadata: &Metadata,
    changes: Vec<KeyChange>,
) -> Result<(), Failure> {
    let standby = tenure.standby;
    let translator = Translator::new(metadata.config.cluster, standby.client.cluster());
    let changes = translator.changes(changes).into_iter();
    let (appends, whole): (Vec<_>, Vec<_>) = changes.partition(|change| change.base.is_some());
    tenure
        .write(&Vec::from_iter(whole.into_iter().map(Into::into)))
        .await?;
    for appends in appends.chunks(APPENDS_AT_ONCE) {
        let keys = appends.iter().map(|change| change.key.clone());
        let held = standby
            .client
            .get_many(keys, Consistency::Linearizable)
            .await;
        let mut rows = Vec::<MirroredRow>::new();
        for (change, held) in appends
            .iter()
            .zip(held.map_err(|error| standby.failed(&error))?)
        {
            match held.map(|row| (Some(row.version.get()), row.value)) {
                Some((version, _)) if version == change.version => {}
                Some((version, start)) if version == change.base => {
                    let value = [start, change.value.clone()].concat().into();
                    rows.push(
                        KeyChange {
                            value,
                            ..change.clone()
                        }
                        .into(),
                    );
                }
                _ => {
                    tenure.update(|it| it.set_phase(Phase::Clearing)).await?;
                    let why = "the standby lacks a value that the primary has appended to";
                    return Err(refused(standby.what, why, "let `follow` load a full copy"));
                }
            }
        }
        tenure.write(&rows).await?;
    }
    Ok(())
}
