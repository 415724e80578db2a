//! The successive values of one key, from a watch that restarts when its position is lost.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{Cause, Client, Error, KeyChange, Seq, Watch, WatchEvent, WatchRange};

/// A reader of a key's current value, and then of each change.
#[derive(Debug)]
pub struct Follower {
    client: Client,
    key: Bytes,
    watch: Option<Watch>,
    /// The rest of the watch's last message.
    events: VecDeque<WatchEvent>,
    /// The position of the last value returned. A new watch may start before it.
    position: Seq,
}

impl Follower {
    /// Creates a follower of `key`. It sends nothing before the first [`Self::next`].
    #[must_use]
    pub fn new(client: &Client, key: &Bytes) -> Self {
        Self {
            client: client.clone(),
            key: key.clone(),
            watch: None,
            events: VecDeque::new(),
            position: Seq::ZERO,
        }
    }

    /// Returns the next value, which may equal the last, or `None` if the key does not exist. It is
    /// cancel-safe, and may be called again after any error.
    ///
    /// # Errors
    /// Those of a watch or a get.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            let Some(watch) = &mut self.watch else {
                return self.restart().await;
            };
            let Some(event) = self.events.pop_front() else {
                match watch.next().await {
                    Ok(events) => self.events = events.into(),
                    Err(error) if error.is_unavailable() => return Err(error),
                    Err(error) => {
                        self.watch = None;
                        match error.cause() {
                            Cause::Compacted { .. } => {}
                            // A recovery has rolled the log back.
                            Cause::OutOfRange(_) => self.position = Seq::ZERO,
                            _ => return Err(error),
                        }
                    }
                }
                continue;
            };
            if event.seq <= self.position {
                continue;
            }
            self.position = event.seq;
            match event.now {
                KeyChange::Put(value) => return Ok(Some(value)),
                KeyChange::Deleted | KeyChange::Expired => return Ok(None),
                KeyChange::Longer { suffix, .. } if suffix.is_empty() => {}
                KeyChange::Longer { .. } => self.watch = None,
            }
        }
    }

    /// Starts a watch and then reads the key. No change is missed in that order.
    async fn restart(&mut self) -> Result<Option<Bytes>, Error> {
        let watch = self.client.watch(WatchRange::key(self.key.clone())).await?;
        let row = self.client.get(self.key.clone()).await?;
        self.watch = Some(watch);
        self.events.clear();
        self.position = row.as_ref().map_or(self.position, |row| row.version);
        Ok(row.map(|row| row.value))
    }
}
