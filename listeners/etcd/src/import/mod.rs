//! The copy of a running etcd into a namespace, with its revisions and leases (K25 to K30).
//!
//! ```text
//! source ─▶ pages ─▶ copy: finds what differs ─▶ writer ─▶ target ─▶ SDK
//!        └▶ changes ────────────────────────────▶ writer ◀─ checkpoint: watches the namespace
//! ```
//!
//! The same comparison makes the first copy, resumes an interrupted one, and catches up after a
//! compaction of the source. This module runs in the command line, and never in a listener.

mod changes;
mod checkpoint;
mod copy;
mod finish;
mod leases;
mod pages;
mod source;
mod target;
mod users;
mod writer;

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Client, Seq};
use tokio::time::Instant;

use self::changes::Changes;
use self::checkpoint::{Audit, Checkpoint};
use self::pages::{Pages, Stretches, check_index};
use self::writer::{Writer, row_of};
use crate::rows::Importing;

pub use self::changes::LaterWrite;
pub(crate) use self::finish::Witnesses;
pub use self::finish::{LastStep, LaterWrites};
pub use self::pages::Size;
pub use self::source::Source;
pub use self::target::{Stage, Target};
pub use self::users::{SourceUsers, UserPlan};
pub use crate::rows::Imported;

/// The time for which a follower gathers changes before it writes them.
const GATHER_TIME: Duration = Duration::from_millis(100);
/// The interval at which a follower measures its lag, and checks that the import still runs.
const LAG_INTERVAL: Duration = Duration::from_millis(500);

/// The step that an import is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// This many keys of the source have been measured.
    Measuring(u64),
    /// This many keys have been copied, or found equal.
    Copying(u64),
    /// The copy is complete up to a revision, and the listeners have loaded it.
    Following {
        /// The last revision that is known to be copied.
        revision: i64,
        /// The source's later revisions; `None` if its user may not watch all keys.
        lag: Option<i64>,
    },
    /// This many keys have been compared in the last step.
    Finishing(u64),
    /// The last step waits this long for a renewal of a lease.
    Watching(Duration),
    /// The listeners are loading this many keys.
    Loading(u64),
}

/// One run of an import.
pub struct Import<'a> {
    /// The etcd to copy.
    pub source: &'a Source,
    /// The namespace.
    pub target: &'a Target,
    /// The prefix of the keys to copy.
    pub prefix: Bytes,
    /// The receiver of the progress.
    pub report: &'a mut dyn FnMut(Progress),
}

impl Import<'_> {
    fn client(&self) -> &Client {
        &self.target.client
    }

    /// Reads all keys of the source, and returns their size. `add_row` gets the name and the size of
    /// the row for each.
    ///
    /// # Errors
    /// A key or a value is too large for Catena, or the index for `index_bytes_max`.
    pub async fn measure(
        &mut self,
        index_bytes_max: u64,
        mut add_row: impl FnMut(&[u8], usize),
    ) -> Result<Size> {
        let mut witnesses = Witnesses::default();
        self.source.check_members(&witnesses).await?;
        // A user who may not read the leases must learn that before the clients are cut off.
        let leases = leases::Leases::read(self.source).await?.by_id;
        let mut pages = Pages::new(self.source.keys.clone(), 0);
        // The copy checks each key again, so these many small reads need not wait for a quorum.
        pages.is_serializable = true;
        let (mut size, mut stretches) = (Size::default(), Stretches::default());
        size.leases = (
            leases.len() as u64,
            leases.values().map(|times| times.granted).min(),
        );
        while let Some(page) = pages.next(self.source, 0).await? {
            for kv in &page.kvs {
                self.source.check_size(kv)?;
                let (name, (contents, _)) = (self.target.rows.key(&kv.key), row_of(kv));
                add_row(&name, name.len() + contents.len());
                size.add(kv);
                stretches.add(kv);
                witnesses.add(kv);
            }
            check_index(size.index_bytes(), index_bytes_max)?;
            (self.report)(Progress::Measuring(size.keys));
        }
        self.source.check_members(&witnesses).await?;
        self.source.measured.get_or_init(|| stretches);
        Ok(size)
    }

    /// Closes the namespace to its clients, or continues an import of the same keys. Returns a
    /// current position of the namespace's shard.
    ///
    /// # Errors
    /// The namespace is not empty, or has another import.
    pub async fn begin(&mut self, follows: bool) -> Result<Seq> {
        let importing = Importing {
            source: self.source.cluster_id(),
            prefix: self.prefix.clone(),
            has_followed: follows,
            id: getrandom::u64().unwrap_or_default(),
        };
        if let Some(checkpoint) = Checkpoint::read(self.target).await?
            && self.target.check_importing().await?.source == importing.source
            && checkpoint.seen.witnesses.are_in(self.source).await? == Some(false)
        {
            return Err(ImportError::OtherHistory);
        }
        self.target.begin(importing).await
    }

    /// Makes the copy equal to the source, as far as that holds still.
    ///
    /// # Errors
    /// [`ImportError`]. Another run continues the import.
    pub async fn copy(&mut self) -> Result<()> {
        // From a checkpoint, the last step would read each key alone that this pass writes.
        if Checkpoint::read(self.target).await?.is_some() {
            self.client().delete(self.target.rows.checkpoint()).await?;
        }
        let mut writer = Writer::new(self.source, self.target);
        let compared = self.reconcile(&mut writer, copy::Mode::Once).await;
        compared.map(drop)
    }

    /// Keeps the copy current, until another run has finished the import.
    ///
    /// # Errors
    /// [`ImportError`], also if the import is canceled.
    pub async fn follow(&mut self) -> Result<Imported> {
        loop {
            let Err(error) = self.follow_one_watch().await;
            // The source may be stopped as soon as the import has finished.
            match (self.target.stage().await?, error) {
                (Stage::Finished(imported), _) => return Ok(imported),
                (Stage::Importing, ImportError::Compacted) => {}
                (_, error) => return Err(error),
            }
        }
    }

    async fn follow_one_watch(&mut self) -> Result<!> {
        let (source, target, began) = (self.source, self.target, Instant::now());
        // K26, K29: both watches begin before the pages, so that no change falls between them.
        let mut changes = Changes::after(source, source.revision().await?, false);
        let mut writer = Writer::new(source, target);
        writer.start_over(Audit::start(target, None).await?);
        let mode = copy::Mode::Beside(&mut changes);
        let keys = self.reconcile(&mut writer, mode).await?.size.keys;
        let comparison = began.elapsed();
        // The first call makes a checkpoint, and the second stores it.
        for _ in 0..2 {
            writer.advance(changes.revision(), comparison).await?;
        }
        loop {
            target.check_importing().await?;
            let (lag, revision) = (changes.lag(source.revision().await?), changes.revision());
            (self.report)(if target.is_loading().await? {
                Progress::Loading(keys)
            } else {
                Progress::Following { revision, lag }
            });
            let measure_at = Instant::now() + LAG_INTERVAL;
            while Instant::now() < measure_at {
                let write_at = Instant::now() + GATHER_TIME;
                writer.gather(&mut changes, write_at).await?;
                writer.advance(changes.revision(), comparison).await?;
            }
        }
    }
}

type Result<T, E = ImportError> = std::result::Result<T, E>;

/// The reason why an import has stopped.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// No member of the source responds.
    #[error("cannot read from etcd: {0}")]
    SourceUnavailable(String),
    /// The source has refused the credentials, or they lack a right.
    #[error("etcd refuses the credentials or their rights: {0}")]
    SourceDenied(String),
    /// The source has refused a call for another reason, or has sent a response that is not valid.
    #[error("etcd has failed: {0}")]
    SourceFailed(String),
    /// The source has compacted a revision that was still needed.
    #[error("etcd has changed, and has compacted the revisions that show how")]
    Compacted,
    /// The source's endpoints belong to several clusters.
    #[error("the endpoints of etcd belong to different clusters")]
    MixedSources,
    /// A key of the source is too long.
    #[error("{0}")]
    TooLarge(String),
    /// A put of this key, of this size, exceeds the listeners' limit.
    #[error("a put of the key {0} has {1} bytes, and the nodes accept at most {2}")]
    PutTooLarge(String, usize, usize),
    /// The index would not fit into a listener.
    #[error(
        "the index of the keys would exceed {0} bytes, three quarters of a node's memory budget"
    )]
    IndexTooLarge(u64),
    /// The namespace has keys or leases.
    #[error("the namespace is not empty: it has keys or leases")]
    NotEmpty,
    /// The namespace has an import from this cluster of etcd, with this prefix.
    #[error("the namespace has an import from the etcd cluster {0:x}, of the prefix \"{prefix}\"", prefix = .1.escape_ascii())]
    OtherImport(u64, Bytes),
    /// The source has the ID of the import's, but not its writes.
    #[error("this etcd has the cluster ID of the one that was copied, but lacks its last writes")]
    OtherHistory,
    /// No import runs in the namespace.
    #[error("no import is running in the namespace: none has begun, or it has ended")]
    NotImporting,
    /// The import cannot be canceled any more.
    #[error("the import has finished, and the namespace serves clients")]
    Finished,
    /// The source has not stopped changing.
    #[error("etcd still has clients: {0}")]
    StillChanging(String),
    /// This run has lost the import's lock, or the rows are not as it has written them.
    #[error("another program has interfered with the copy, or this one was paused")]
    Disturbed,
    /// A request to the cluster has failed.
    #[error(transparent)]
    Cluster(#[from] catena_client::Error),
}
