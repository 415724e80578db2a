//! The control plane: follows the rows in Catena, saves the config, and publishes it.
//!
//! No failure here takes a config away from the data plane. The config only grows older.

mod rows;
mod state_file;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use backon::{BackoffBuilder, ExponentialBuilder};
use catena_client::{
    Cause, Client, ClientBuilder, Error, KeyChange, Options, ScanRange, Watch, WatchEvent,
    WatchRange,
};
use tokio::sync::watch;

pub(crate) use self::rows::{KEYS, LIMITS};
use self::rows::{PREFIX, Rows};
pub(crate) use self::state_file::StateFile;
use crate::config::{Config, Health, Known, Snapshot};

/// The time for which the SDK retries by itself. It covers a failover.
const CATENA_TIMEOUT: Duration = Duration::from_secs(2);
/// The first pause before a reconnect. It doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The longest pause, which bounds the delay after an outage. Jitter adds up to as much again.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The interval at which an unchanged config is saved again. A restarted gateway overstates the
/// config's age by at most this much.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// The state of the control plane.
pub(crate) struct ControlPlane {
    snapshots: watch::Sender<Snapshot>,
    file: Arc<StateFile>,
    /// The contents of `file`.
    saved: Option<Known>,
    rows: Rows,
    /// The watch position that `rows` has reached, or `None` if all rows must be read.
    token: Option<String>,
}

impl ControlPlane {
    /// Publishes the saved config, without contacting Catena.
    pub(crate) fn new(file: StateFile) -> Self {
        let known = file.load();
        if let Err(why) = &known {
            tracing::warn!("refusing requests until the config is read from Catena: {why}");
        }
        Self {
            saved: known.clone().ok(),
            snapshots: watch::Sender::new(Snapshot {
                known,
                health: Health::default(),
            }),
            file: Arc::new(file),
            rows: Rows::default(),
            token: None,
        }
    }

    /// Returns a handle that always holds the latest snapshot.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Snapshot> {
        self.snapshots.subscribe()
    }

    /// Follows Catena forever, and reconnects after every failure.
    pub(crate) async fn run(mut self, catena: ClientBuilder) -> ! {
        let catena = catena.options(Options {
            timeout: CATENA_TIMEOUT,
            connect_timeout: CATENA_TIMEOUT,
            ..Options::default()
        });
        let mut backoff = new_backoff();
        loop {
            let Err(error) = self.follow(catena.clone()).await;
            if matches!(
                error.cause(),
                Cause::Compacted { .. } | Cause::OutOfRange(_) | Cause::Invalid(_)
            ) {
                // The log no longer has the position, or this is another cluster.
                self.token = None;
            }
            let (before, error) = (self.snapshots.borrow().health.clone(), error.to_string());
            if before.following {
                backoff = new_backoff();
            }
            if before.catena_error.as_ref() != Some(&error) {
                tracing::warn!("not following Catena, will retry: {error}");
            }
            self.snapshots.send_modify(|snapshot| {
                snapshot.health.following = false;
                snapshot.health.catena_error = Some(error);
            });
            tokio::time::sleep(backoff.next().unwrap_or(BACKOFF_MAX)).await;
        }
    }

    /// Connects, and applies changes until an error occurs.
    async fn follow(&mut self, catena: ClientBuilder) -> Result<!, Error> {
        // A client belongs to one cluster, so only a new one can find a replacement.
        let client = catena.connect().await?;
        let range = WatchRange::prefix(PREFIX);
        let mut watch = match &self.token {
            Some(token) => client.watch(range.resume(token)?).await?,
            None => self.read_all(&client, range).await?,
        };
        tracing::info!("following cluster {}", client.cluster());
        loop {
            // An idle watch returns an empty list every second, which confirms the config.
            for event in watch.next().await? {
                self.apply(&client, event).await?;
            }
            self.token = Some(watch.token());
            self.publish().await;
        }
    }

    /// Replaces the rows with Catena's, and returns a watch that continues from them.
    async fn read_all(&mut self, client: &Client, range: WatchRange) -> Result<Watch, Error> {
        // The watch starts before the scan, so that no change falls between them. A change that
        // both report is recognized by its version.
        let watch = client.watch(range).await?;
        let mut rows = Rows::new(client.cluster().to_string());
        let mut scan = client.scan(ScanRange::prefix(PREFIX));
        while let Some(row) = scan.next().await? {
            rows.apply(&row.key, row.version, Some(&row.value));
        }
        if let Ok(known) = &self.snapshots.borrow().known {
            refuse_empty_replacement(&known.config, &rows.config())?;
            rows.keep_limits_of(&known.config);
        }
        self.rows = rows;
        self.snapshots
            .send_modify(|snapshot| snapshot.health.full_reads += 1);
        Ok(watch)
    }

    async fn apply(&mut self, client: &Client, event: WatchEvent) -> Result<(), Error> {
        let WatchEvent { key, seq, now, .. } = event;
        match now {
            KeyChange::Put(value) => self.rows.apply(&key, seq, Some(&value)),
            KeyChange::Deleted | KeyChange::Expired => self.rows.apply(&key, seq, None),
            // This event lacks the value. If the row is gone by now, another event follows.
            KeyChange::Longer { .. } => {
                if let Some(row) = client.get(key.clone()).await? {
                    self.rows.apply(&key, row.version, Some(&row.value));
                }
            }
        }
        Ok(())
    }

    /// Saves the config and then publishes it, so that a restart cannot undo a revocation that has
    /// taken effect. A failed save does not hold the config back.
    async fn publish(&mut self) {
        let known = Known {
            config: self.rows.config(),
            confirmed_at: SystemTime::now(),
        };
        let save_error = self.save(&known).await.err();
        if let Some(why) = &save_error
            && self.snapshots.borrow().health.save_error.is_none()
        {
            tracing::error!("{why}");
        }
        let health = Health {
            following: true,
            catena_error: None,
            save_error,
            full_reads: self.snapshots.borrow().health.full_reads,
            malformed: self.rows.malformed(),
        };
        let known = Ok(known);
        self.snapshots.send_replace(Snapshot { known, health });
    }

    async fn save(&mut self, known: &Known) -> Result<(), String> {
        let is_current =
            |saved: &Known| saved.config == known.config && saved.age() < SAVE_INTERVAL;
        if !self.saved.as_ref().is_some_and(is_current) {
            // A failed save leaves either version in the file.
            self.saved = None;
            let (file, copy) = (Arc::clone(&self.file), known.clone());
            let saving = tokio::task::spawn_blocking(move || file.save(&copy));
            saving.await.map_err(|why| why.to_string())??;
            self.saved = Some(known.clone());
        }
        Ok(())
    }
}

/// Refuses another cluster while it has no API keys. It is probably waiting for a restore, and
/// following it would lock every tenant out and overwrite the saved config.
fn refuse_empty_replacement(old: &Config, new: &Config) -> Result<(), Error> {
    if new.cluster == old.cluster || !new.keys.is_empty() || old.keys.is_empty() {
        return Ok(());
    }
    Err(Error::Failed(Cause::ForeignCluster(format!(
        "cluster {} has no API keys, so the config of cluster {} stays in use; restore or add a \
         key to switch",
        new.cluster, old.cluster
    ))))
}

/// Returns the pauses between reconnects. Jitter keeps many gateways from reconnecting together.
fn new_backoff() -> impl Iterator<Item = Duration> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    ExponentialBuilder::new()
        .with_min_delay(BACKOFF_MIN)
        .with_max_delay(BACKOFF_MAX)
        .without_max_times()
        .with_jitter()
        .with_jitter_seed(now.subsec_nanos().into())
        .build()
}
