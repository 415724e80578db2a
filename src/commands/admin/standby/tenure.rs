//! The right of one process to change a standby's rows, and the state that it keeps there.
//!
//! The progress row names the follower, and changes only by a compare-and-swap. All other rows are
//! written with a limit on the log position. A successor first raises every log to that limit, so
//! a process that was only slow can no longer change anything (rule V4).

use std::cell::RefCell;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use catena_backup::standby::{Blob, Phase, Progress};
use catena_backup::{BackupError, Metadata};
use catena_client::admin::ClusterView;
use catena_client::admin::restore::{mirror, raise_versions};
use catena_client::{Client, Error, Expect, Masters, ScanRange, Seq, Swap};
use catena_proto::op::Row;
use catena_proto::restore::MirroredRow;
use catena_proto::standby::{ClusterMode, PROGRESS_KEY, STANDBY_PREFIX, StandbyConfig};
use futures::future::{LocalBoxFuture, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::mode;
use crate::cli::exit::{Exit, Failure};
use crate::cli::{Global, cluster};

/// The interval at which a follower shows that it is alive.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);
/// The log positions between a floor and its limit. A follower that has used them takes over again.
pub(super) const WINDOW: u64 = 1_000_000;
/// The error code of a process that another one has replaced.
pub(super) const REPLACED: &str = "replaced";
/// The error code of a state that cannot be read.
pub(super) const DAMAGED: &str = "damaged";
/// The requests with rows that are on their way at once.
pub(super) const IN_FLIGHT_MAX: usize = 8;
/// The size of one row of a blob.
const BLOB_ROW_BYTES: usize = 512 << 10;

/// A connection to a standby, with the rights of a follower.
pub(super) struct Standby<'a> {
    pub(super) what: &'a str,
    pub(super) global: &'a Global,
    pub(super) client: Client,
    /// This process's number in the progress row.
    pub(super) id: u64,
}

fn random_id(what: &str) -> Result<u64, Failure> {
    let id = getrandom::u64().map_err(|why| Failure::local(what, why, "try again"))?;
    Ok(id.max(1))
}

/// Returns a number that rises whenever the cluster is recovered with a loss of data.
pub(super) fn recoveries(view: &ClusterView) -> u64 {
    let targets = view.config.chains.iter().map(|chain| chain.version_target);
    targets.max().unwrap_or(0) + view.config.forced_thaw_epoch
}

fn blob_key(blob: Blob, row: u32) -> Bytes {
    format!("{STANDBY_PREFIX}blob/{:016x}/{row:08x}", blob.id).into()
}

fn blob_keys(blob: Blob) -> impl Iterator<Item = Bytes> {
    (0..blob.rows).map(move |row| blob_key(blob, row))
}

impl<'a> Standby<'a> {
    pub(super) async fn connect(what: &'a str, global: &'a Global) -> Result<Self, Failure> {
        let id = random_id(what)?;
        let connector = global.connector()?.for_follower(id);
        Ok(Self {
            what,
            global,
            client: global.connect_with(connector, global.options()).await?,
            id,
        })
    }

    pub(super) fn failed(&self, error: &Error) -> Failure {
        Failure::write(self.what, error)
    }

    pub(super) fn unreadable(&self, why: impl ToString) -> Failure {
        let help = "use the newest catena; if that fails too, create the standby again";
        Failure::new(Exit::Failed, DAMAGED, self.what, why.to_string(), help)
    }

    /// Reads the progress row and its version.
    pub(super) async fn progress(&self) -> Result<Option<(Progress, Seq)>, Failure> {
        let row = self.client.get(PROGRESS_KEY).await;
        let Some(row) = row.map_err(|error| self.failed(&error))? else {
            return Ok(None);
        };
        let progress = Progress::parse(row.value).map_err(|why| self.unreadable(why))?;
        Ok(Some((progress, row.version)))
    }

    /// Returns true if a follower may have written rows. A recovery may have lost the progress row.
    pub(super) async fn has_begun(&self, view: &ClusterView) -> Result<bool, Failure> {
        let is_standby = mode::of(self.what, view)?.mode == ClusterMode::Standby;
        Ok(is_standby && (recoveries(view) > 0 || self.progress().await?.is_some()))
    }

    /// Replaces the progress row if it has the `version`, and returns the new one.
    async fn swap(&self, version: Option<Seq>, progress: &Progress) -> Result<Seq, Failure> {
        let expect = version.map_or(Expect::Absent, Expect::Version);
        let swap = self
            .client
            .compare_and_swap(PROGRESS_KEY, expect, progress.to_bytes());
        match swap.await.map_err(|error| self.failed(&error))? {
            Swap::Swapped(written) => Ok(written.version),
            Swap::Mismatch { .. } => {
                let (why, help) = ("another process has taken the standby over", "try again");
                Err(Failure::new(Exit::Failed, REPLACED, self.what, why, help))
            }
        }
    }

    /// Lets the next follower take over at once, if this process has the tenure. After a failure,
    /// that one only waits longer.
    pub(super) async fn leave(&self) {
        if let Ok(Some((mut progress, version))) = self.progress().await
            && std::mem::take(&mut progress.follower) == self.id
        {
            let _ = self.swap(Some(version), &progress).await;
        }
    }

    /// Returns the keys of the follower's own rows, with the progress row last.
    pub(super) async fn own_keys(&self) -> Result<Vec<Bytes>, Failure> {
        let mut scan = self
            .client
            .scan(ScanRange::prefix(STANDBY_PREFIX).keys_only());
        let mut keys = Vec::new();
        while let Some(row) = scan.next().await.map_err(|error| self.failed(&error))? {
            keys.push(row.key);
        }
        Ok(keys)
    }

    /// Reads and decodes a blob that the progress row names.
    pub(super) async fn read<T>(
        &self,
        blob: Option<Blob>,
        parse: impl FnOnce(Bytes) -> Result<T, BackupError>,
    ) -> Result<Option<T>, Failure> {
        let Some(blob) = blob else {
            return Ok(None);
        };
        let rows = stream::iter(blob_keys(blob)).map(|key| self.client.get(key));
        let (mut rows, mut bytes) = (rows.buffered(IN_FLIGHT_MAX), BytesMut::new());
        while let Some(row) = rows.try_next().await.map_err(|error| self.failed(&error))? {
            let missing = || self.unreadable("a row of the follower's state is missing");
            bytes.extend_from_slice(&row.ok_or_else(missing)?.value);
        }
        parse(bytes.freeze())
            .map(Some)
            .map_err(|why| self.unreadable(why))
    }

    /// Takes over from the follower in the row `seen`. `view` is from after that read.
    pub(super) async fn take_over(
        &'a self,
        seen: Option<(Progress, Seq)>,
        view: &ClusterView,
    ) -> Result<Tenure<'a>, Failure> {
        let version = seen.as_ref().map(|(_, version)| *version);
        let mut progress = seen.map(|(progress, _)| progress).unwrap_or_default();
        progress.follower = self.id;
        if std::mem::replace(&mut progress.recoveries, recoveries(view)) < progress.recoveries {
            // The recovered shard may also have lost blobs.
            (progress.cut, progress.metadata) = (None, None);
            progress.set_phase(Phase::Clearing);
        }
        // Some shards may have the promotion's floor already, and the others must get it with its time.
        let writes_rows = progress.phase() != Phase::Raising;
        if writes_rows {
            let targets = view.config.chains.iter().map(|chain| chain.version_target);
            let replicas = mode::nodes(view).flat_map(|node| &node.replicas);
            let ends = replicas.map(|replica| replica.last_seq).chain(targets);
            progress.floor = ends.fold(progress.limit.max(1), u64::max);
            progress.limit = progress.floor + WINDOW;
        }
        let version = self.swap(version, &progress).await?;
        let tenure = Tenure {
            standby: self,
            row: RefCell::new(progress.clone()),
            version: Mutex::new(version),
        };
        if writes_rows {
            tenure.raise(progress.floor).await?;
            let named = [progress.cut, progress.metadata, progress.carried];
            let named = Vec::from_iter(named.into_iter().flatten().flat_map(blob_keys));
            let mut orphans = self.own_keys().await?;
            orphans.retain(|key| key != PROGRESS_KEY && !named.contains(key));
            tenure.delete(orphans).await?;
        }
        Ok(tenure)
    }
}

/// The time in which a process is the standby's follower. Any error of a method ends it.
pub(super) struct Tenure<'a> {
    pub(super) standby: &'a Standby<'a>,
    row: RefCell<Progress>,
    /// The row's version. The lock orders the changes of the row.
    version: Mutex<Seq>,
}

impl Tenure<'_> {
    pub(super) fn progress(&self) -> Progress {
        self.row.borrow().clone()
    }

    /// Changes the progress row, and then deletes the blobs that it no longer names.
    pub(super) async fn update(&self, change: impl FnOnce(&mut Progress)) -> Result<(), Failure> {
        let blobs = |progress: &Progress| [progress.cut, progress.metadata, progress.carried];
        let mut version = self.version.lock().await;
        let mut next = self.progress();
        change(&mut next);
        *version = self.standby.swap(Some(*version), &next).await?;
        let after = blobs(&next);
        let before = blobs(&self.row.replace(next));
        drop(version);
        for blob in before
            .into_iter()
            .filter(|blob| !after.contains(blob))
            .flatten()
        {
            self.delete(blob_keys(blob)).await?;
        }
        Ok(())
    }

    /// Returns the masters, which from now on refuse all earlier requests of any follower (V6).
    pub(super) async fn claim_masters(&self) -> Result<Masters, Failure> {
        let Standby { what, global, .. } = *self.standby;
        let view = cluster::poll(global).await?;
        // A successor makes either this step fail, or the next one, which names the polled config.
        self.update(|_| ()).await?;
        let (follower, masters) = (random_id(what)?, view.masters_client());
        let wanted = StandbyConfig {
            follower,
            ..mode::of(what, &view)?
        };
        let claimed = masters.set_standby(wanted.into(), global.timeout).await;
        claimed.map_err(|error| self.standby.failed(&error))?;
        Ok(masters.for_follower(follower))
    }

    /// Records the keys that a load has passed, for the next heartbeat to store.
    pub(super) fn note_loaded(&self, until: Bytes) {
        self.row.borrow_mut().loaded_until = until;
    }

    /// Runs `work` while the progress row shows that this process is alive.
    pub(super) async fn hold<T>(
        &self,
        work: LocalBoxFuture<'_, Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let beat = async {
            loop {
                sleep(HEARTBEAT).await;
                self.update(|_| ()).await?;
            }
        };
        tokio::select! {
            done = work => done,
            failed = beat => failed,
        }
    }

    async fn raise(&self, floor: u64) -> Result<(), Failure> {
        let raised = raise_versions(&self.standby.client, Seq::new(floor)).await;
        raised.map_err(|error| self.standby.failed(&error))
    }

    /// Lets the standby accept rows with versions up to `position` (rule V2).
    pub(super) async fn allow_versions(&self, position: u64) -> Result<(), Failure> {
        if position <= self.progress().floor {
            return Ok(());
        }
        let floor = position + WINDOW;
        self.update(|it| (it.floor, it.limit) = (floor, floor + WINDOW))
            .await?;
        self.raise(floor).await
    }

    /// Writes rows whose keys ascend. Several requests are on their way at once.
    pub(super) async fn write(&self, rows: &[MirroredRow]) -> Result<(), Failure> {
        let part = async |rows| loop {
            let limit = self.row.borrow().limit;
            let written = mirror(&self.standby.client, rows, Seq::new(limit)).await;
            // This process may have raised the logs meanwhile.
            if written.is_ok() || self.row.borrow().limit == limit {
                return written.map_err(|error| self.standby.failed(&error));
            }
        };
        let bytes: usize = rows.iter().map(MirroredRow::bytes).sum();
        let parts = (bytes / BLOB_ROW_BYTES)
            .max(rows.len() / 256)
            .clamp(1, IN_FLIGHT_MAX);
        let parts = rows.chunks(rows.len().div_ceil(parts).max(1));
        try_join_all(parts.map(part)).await.map(drop)
    }

    /// Deletes ascending keys.
    pub(super) async fn delete(
        &self,
        keys: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), Failure> {
        let rows = keys.into_iter().map(|key| MirroredRow { key, row: None });
        self.write(&Vec::from_iter(rows)).await
    }

    /// Stores `bytes`. The next takeover deletes the blob, unless the progress row names it by then.
    pub(super) async fn write_blob(&self, mut bytes: Bytes) -> Result<Blob, Failure> {
        let id = random_id(self.standby.what)?;
        let (mut blob, mut rows) = (Blob { id, rows: 0 }, Vec::new());
        while !bytes.is_empty() {
            let row = Row {
                value: bytes.split_to(bytes.len().min(BLOB_ROW_BYTES)),
                version: Seq::new(1),
                ttl: None,
            };
            let (key, row) = (blob_key(blob, blob.rows), Some(row));
            rows.push(MirroredRow { key, row });
            blob.rows += 1;
        }
        self.write(&rows).await?;
        Ok(blob)
    }

    /// Returns the primary's newest metadata that the standby has.
    pub(super) async fn metadata(&self) -> Result<Option<Metadata>, Failure> {
        // The lock keeps the blob from being replaced during the read.
        let _version = self.version.lock().await;
        self.standby
            .read(self.progress().metadata, Metadata::parse)
            .await
    }
}
