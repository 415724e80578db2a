//! The setting `notify-keyspace-events`. It is a row, so it holds for all nodes and needs no master.
//!
//! A listener uses a value for at most [`VALIDITY`] after reading it, and a change waits that long.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_client::internal::{Reserve, use_reserve};
use catena_client::{Batch, Error};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{Chore, Feed, random};
use crate::keyspace::database_of;
use crate::transaction::events::{Audience, Class, Flags, ROW_TTL, Signer};

/// The row with the secret that signs notifications, followed by the setting's letters.
const ROW: &str = "resp/internal/notify-keyspace-events";
/// Time for which a listener uses the setting without reading it again.
const VALIDITY: Duration = Duration::from_secs(1);

type Secret = [u8; 32];

#[derive(Debug)]
pub(super) struct Setting {
    flags: AtomicU16,
    pub(super) signer: Mutex<Option<Signer>>,
    created: Instant,
    /// The end of the value's validity, in milliseconds since `created`.
    valid_until_ms: AtomicU64,
}

impl Setting {
    pub(super) fn new() -> Self {
        Self {
            flags: AtomicU16::new(0),
            signer: Mutex::default(),
            created: Instant::now(),
            valid_until_ms: AtomicU64::new(0),
        }
    }

    pub(super) fn flags(&self) -> Flags {
        Flags(self.flags.load(Ordering::Relaxed))
    }

    fn valid_until(&self) -> Instant {
        self.created + Duration::from_millis(self.valid_until_ms.load(Ordering::Acquire))
    }
}

impl Feed {
    /// Waits until the setting is valid at `now`. A busy listener reads it ahead, and never waits.
    pub(crate) async fn refresh_setting(self: &Arc<Self>, now: Instant) {
        let valid_until = self.setting.valid_until();
        if now >= valid_until {
            Box::pin(self.finish(Chore::ReadSetting, now)).await;
        } else if now + VALIDITY / 4 >= valid_until {
            self.request(Chore::ReadSetting, valid_until - VALIDITY / 4);
        }
    }

    /// Reads the setting and adopts it. Returns it with its secret, if it has ever been set.
    pub(super) async fn read_setting(&self) -> Result<Option<(Secret, Flags)>, Error> {
        let valid_until = Instant::now() + VALIDITY;
        let row = self.store.client().await?.get(ROW).await?;
        let stored = row.and_then(|row| {
            let (secret, letters): (&Secret, _) = row.value.split_first_chunk()?;
            Some((*secret, Flags::parse(letters)?))
        });
        let (setting, mut signer) = (&self.setting, self.setting.signer.lock());
        // A concurrent read may have begun later.
        if valid_until >= setting.valid_until() {
            *signer = stored.map(|(secret, _)| Signer::new(&secret));
            let flags = stored.map_or(0, |(_, flags)| flags.0);
            setting.flags.store(flags, Ordering::Relaxed);
            let until_ms = (valid_until - setting.created).as_millis() as u64;
            setting.valid_until_ms.store(until_ms, Ordering::Release);
        }
        Ok(stored)
    }

    /// Changes the setting, and waits until every listener uses the new value.
    pub(crate) async fn set_flags(&self, flags: Flags) -> Result<(), Error> {
        let stored = self.read_setting().await?;
        let (secret, old) = stored.unwrap_or_else(|| (random(), Flags::default()));
        if flags != old {
            let value = [&secret, flags.to_string().as_bytes()].concat();
            self.store.client().await?.put(ROW, value).await?;
        }
        // Another client may have just made the same change.
        if flags != old || flags.has_channels() {
            sleep(VALIDITY).await;
        }
        Ok(())
    }

    /// Writes the notifications for rows that this node has evicted. A watch cannot tell those
    /// from other deletions.
    pub(crate) async fn on_evicted(self: &Arc<Self>, mut rows: Vec<Bytes>) -> Result<(), Error> {
        rows.retain(|row| database_of(row).is_some());
        if rows.is_empty() {
            return Ok(());
        }
        self.refresh_setting(Instant::now()).await;
        let Some(signer) = self
            .signer()
            .filter(|_| self.flags().enables(Class::Evicted))
        else {
            return Ok(());
        };
        let (client, seal) = (self.store.client().await?, self.store.seal());
        rows.retain(|row| seal.element(row).is_none());
        rows.sort();
        rows.dedup();
        for rows in rows.chunk_by(|left, right| client.locate(left) == client.locate(right)) {
            let events = rows
                .iter()
                .filter_map(|row| signer.row(seal, row, &[(0, "evicted")]));
            let put = |batch: Batch, (key, value)| batch.put_with_ttl(key, value, ROW_TTL);
            let batch = events.fold(Batch::new(), put);
            client.batch(use_reserve(batch, Reserve::Growing)).await?;
        }
        Ok(())
    }
}
