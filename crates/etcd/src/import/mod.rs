//! The copy of a running etcd into a namespace, with its revisions and leases (K25 to K28).
//!
//! ```text
//! source ─▶ pages ──▶ copy: writes what differs ─▶ target ─▶ SDK
//!        └▶ changes ─┘
//! ```
//!
//! The same comparison makes the first copy, resumes an interrupted one, catches up after a
//! compaction of the source, and proves at the end that both sides are equal. So an import records
//! no progress. This module runs in the command line, and never in a listener.

mod changes;
mod copy;
mod error;
mod finish;
mod leases;
mod pages;
mod source;
mod target;
mod users;

use std::time::Duration;

use bytes::Bytes;
use catena_client::{Client, Seq};
use catena_proto::range::KeyRange;
use tokio::time::Instant;

use self::changes::Changes;
pub use self::changes::LaterWrite;
pub use self::error::ImportError;
use self::error::Result;
pub use self::finish::LaterWrites;
use self::pages::Pages;
pub use self::pages::Size;
pub use self::source::Source;
pub use self::target::{Stage, Target};
pub use self::users::{SourceUsers, UserPlan};
pub use crate::rows::Imported;
use crate::rows::Importing;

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
    /// The copy is complete up to a revision.
    Following {
        /// The last revision that is known to be copied.
        revision: i64,
        /// The source's later revisions; `None` if its user may not watch all keys.
        lag: Option<i64>,
    },
    /// This many keys have been compared in the last step.
    Finishing(u64),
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

    fn keys(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.clone())
    }

    /// Reads all keys of the source, and returns their size.
    ///
    /// # Errors
    /// A key or a value is too large for Catena, or the index for `index_bytes_max`.
    pub async fn measure(&mut self, index_bytes_max: u64) -> Result<Size> {
        self.source.check_members().await?;
        // A user who may not read the leases must learn that before the clients are cut off.
        let leases = leases::Leases::read(self.source).await?.by_id;
        let (mut pages, mut size) = (Pages::new(self.keys(), 0), Size::default());
        size.leases = (
            leases.len() as u64,
            leases.values().map(|times| times.granted).min(),
        );
        while let Some(page) = pages.next(self.source, 0).await? {
            page.kvs.iter().try_for_each(|kv| size.add(kv))?;
            size.check_index(index_bytes_max)?;
            (self.report)(Progress::Measuring(size.keys));
        }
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
        };
        self.target.begin(importing).await
    }

    /// Makes the copy equal to the source, as far as that holds still.
    ///
    /// # Errors
    /// [`ImportError`]. Another run continues the import.
    pub async fn copy(&mut self) -> Result<()> {
        self.reconcile(copy::Mode::Once).await.map(drop)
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

    async fn follow_one_watch(&mut self) -> Result<std::convert::Infallible> {
        // K26: the watch begins before the pages, so that no change falls between them.
        let revision = self.source.revision().await?;
        let mut changes = Changes::after(self.source, self.keys(), revision, false);
        self.reconcile(copy::Mode::Beside(&mut changes)).await?;
        loop {
            self.target.check_importing().await?;
            let lag = changes.lag(self.source.revision().await?);
            let revision = changes.revision();
            (self.report)(Progress::Following { revision, lag });
            let measure_at = Instant::now() + LAG_INTERVAL;
            while Instant::now() < measure_at {
                let mut pending = copy::Pending::new(self.target);
                let write_at = Instant::now() + GATHER_TIME;
                pending.gather(&mut changes, write_at).await?;
                pending.write(None).await?;
            }
        }
    }
}
