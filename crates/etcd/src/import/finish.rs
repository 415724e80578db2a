//! The last step of an import (K28), and the search for writes that the source has had since.

use std::time::{Duration, SystemTime};

use catena_client::Lock;
use catena_proto::range::{KeyRange, printable};
use tokio::time::{Instant, sleep_until};

use super::changes::{Changes, LaterWrite};
use super::copy::{Compared, Mode};
use super::error::{ImportError, Result};
use super::leases::{Leases, Times};
use super::pages::Pages;
use super::{Import, Imported, Source, Stage};

/// The allowance for rounding and for the clocks of two machines, in seconds.
const CLOCK_SLACK_S: i64 = 3;

/// The time that the listeners may need to load their index, as a multiple of that of the comparison,
/// which reads the same rows. No lease can be renewed meanwhile.
const LOAD_TIME_FACTOR: u32 = 2;

/// The activity of the source since an import has finished, beside the writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaterWrites {
    /// The source's revision.
    pub revision: i64,
    /// The keys that have ended with their leases.
    pub expired_keys: u64,
    /// The leases that have been granted or renewed. Those of an import with a prefix are unknown.
    pub renewed_leases: Vec<i64>,
}

fn unix_seconds() -> i64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_secs().cast_signed()
}

impl Import<'_> {
    /// Proves that both sides are equal and that no client has used the source for `quiet_time`,
    /// copies the leases, and opens the namespace.
    ///
    /// # Errors
    /// [`ImportError`]. The namespace then stays closed, unless the cluster is unavailable.
    pub async fn finish(&mut self, quiet_time: Duration, index_bytes_max: u64) -> Result<Imported> {
        let finishing = async {
            let lock = self.target.lock_import().await?;
            let finished = self.finish_locked(&lock, quiet_time, index_bytes_max).await;
            // The lock also ends by itself, so a failure here changes no result.
            let _ = lock.release().await;
            finished
        };
        let error = match finishing.await {
            Ok(imported) => return Ok(imported),
            Err(error) => error,
        };
        // The response to the last commit may have been lost, or another run has finished.
        match self.target.stage().await {
            Ok(Stage::Finished(imported)) => Ok(imported),
            _ => Err(error),
        }
    }

    async fn finish_locked(
        &mut self,
        lock: &Lock,
        quiet_time: Duration,
        index_bytes_max: u64,
    ) -> Result<Imported> {
        let (source, target) = (self.source, self.target);
        let importing = target.check_importing().await?;
        let (revision, began) = (source.revision().await?, Instant::now());
        let comparing = self.reconcile(Mode::Final(revision, lock));
        let (leases, compared) = tokio::try_join!(Leases::read(source), comparing)?;
        let grace = began.elapsed() * LOAD_TIME_FACTOR;
        compared.size.check_index(index_bytes_max)?;
        sleep_until(leases.ended + quiet_time).await;

        let current = source.revision().await?;
        let (later, attached) = (Leases::read(source).await?, compared.leases());
        let counts = |id| self.prefix.is_empty() || attached.contains(&id);
        let mut change = None;
        let stop_at_first = |write: LaterWrite| {
            let verb = if write.is_deletion { "deleted" } else { "put" };
            change = Some(format!(
                "the key {} has just been {verb}",
                printable(&write.key)
            ));
            false
        };
        let mut changes = Changes::after(source, self.keys(), revision, true);
        changes
            .find_writes(current, &later.ids(), stop_at_first)
            .await?;
        if let Some(change) = change.or_else(|| leases.change_until(&later, counts)) {
            return Err(ImportError::StillChanging(change));
        }
        if !changes.watches_all_keys() {
            self.check_unchanged(&compared, current, &later).await?;
        }

        // A lease that has run out meanwhile gets no timer, and so ends in the copy too.
        let written = later.write((target, lock), &attached, importing.has_followed, grace);
        written.await?;
        let imported = Imported {
            source: importing.source,
            prefix: importing.prefix,
            revision,
            finished_at_s: unix_seconds(),
            keys: compared.size.keys,
            leases: later.by_id.len() as u64,
        };
        target.open(lock, &imported).await?;
        Ok(imported)
    }

    /// Reads the keys again, because a watch of only the prefix cannot prove that it has caught up.
    async fn check_unchanged(
        &self,
        before: &Compared,
        revision: i64,
        alive: &Leases,
    ) -> Result<()> {
        let (mut pages, mut after) = (Pages::new(self.keys(), revision), Compared::default());
        while let Some(page) = pages.next(self.source, 0).await? {
            page.kvs.iter().try_for_each(|kv| after.add(kv))?;
        }
        let mut ids = alive.by_id.keys().chain([&0]);
        if ids.any(|id| before.checksums.get(id) != after.checksums.get(id)) {
            return Err(ImportError::StillChanging(
                "a key has just been changed".into(),
            ));
        }
        Ok(())
    }
}

impl Imported {
    /// Checks that `source` is the etcd of this import, and `prefix` its prefix.
    ///
    /// # Errors
    /// One of them differs.
    pub fn check_source(&self, source: &Source, prefix: &[u8]) -> Result<()> {
        if source.cluster_id() != self.source || prefix != self.prefix {
            return Err(ImportError::OtherImport(self.source, self.prefix.clone()));
        }
        Ok(())
    }

    /// Gives `found` each write that the source has had since the import, until it returns false.
    ///
    /// # Errors
    /// The source is another one, does not respond, or has compacted those revisions.
    pub async fn later_writes(
        &self,
        source: &Source,
        found: impl FnMut(LaterWrite) -> bool,
    ) -> Result<LaterWrites> {
        self.check_source(source, &self.prefix)?;
        let revision = source.revision().await?;
        // Another etcd can have the same ID, and would seem to have had no writes.
        if revision < self.revision {
            return Err(ImportError::OtherImport(self.source, self.prefix.clone()));
        }
        let passed = unix_seconds() - self.finished_at_s;
        let leases = Leases::read(source).await?;
        let keys = KeyRange::prefix(self.prefix.clone());
        let mut changes = Changes::after(source, keys, self.revision, true);
        let expired_keys = changes.find_writes(revision, &leases.ids(), found).await?;
        let is_renewed = |times: &Times| times.granted - times.remaining + CLOCK_SLACK_S < passed;
        let leases = leases.by_id.iter().filter(|_| self.prefix.is_empty());
        let renewed = leases.filter(|(_, times)| times.remaining > 0 && is_renewed(times));
        Ok(LaterWrites {
            revision,
            expired_keys,
            renewed_leases: renewed.map(|(id, _)| *id).collect(),
        })
    }
}
