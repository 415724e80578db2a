//! Reads and writes of the feed's own rows, which many connections share.
//!
//! Those rows may be in a shard that is down while a command's own shard is not. So after a chore
//! has failed, it is repeated in the background, and nobody waits for it until it has succeeded.

use std::sync::Arc;
use std::time::Duration;

use catena_client::Error;
use tokio::time::{Instant, sleep, timeout};

use super::Feed;
use super::directory::RENEWAL_INTERVAL;
use crate::limits::{PATIENCE, RETRY_TIMEOUT};

/// Delay after a failed chore, or a watch that could not start.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time for reading the directory. It leaves a publisher a part of its time limit.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Chore {
    ReadSetting,
    ReadDirectory,
    WriteDirectory,
}

impl Chore {
    pub(super) const COUNT: usize = Self::WriteDirectory as usize + 1;

    /// Returns the time after which a run counts as failing, although it continues.
    const fn patience(self) -> Duration {
        match self {
            Self::ReadSetting => PATIENCE,
            Self::ReadDirectory => DIRECTORY_TIMEOUT,
            Self::WriteDirectory => RETRY_TIMEOUT,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The start of the last run that succeeded.
    succeeded: Option<Instant>,
    /// The time at or after which a successful run must start.
    wanted: Option<Instant>,
    is_failing: bool,
    has_task: bool,
}

impl Progress {
    fn is_finished(&self, since: Instant) -> bool {
        self.is_failing || self.succeeded >= Some(since)
    }

    fn is_due(&self) -> bool {
        self.is_failing || self.succeeded < self.wanted
    }
}

impl Feed {
    /// Makes a run of `chore` start at or after `since`.
    pub(super) fn request(self: &Arc<Self>, chore: Chore, since: Instant) {
        let mut needs_task = false;
        self.chores[chore as usize].send_if_modified(|progress| {
            let was_due = progress.is_due();
            progress.wanted = progress.wanted.max(Some(since));
            needs_task = progress.is_due() && !std::mem::replace(&mut progress.has_task, true);
            progress.is_due() && !was_due
        });
        // There is no runtime while the process exits.
        if needs_task && let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(Arc::clone(self).repeat(chore));
        }
    }

    /// Returns true if [`Self::finish`] would not wait.
    pub(crate) fn is_finished(&self, chore: Chore, since: Instant) -> bool {
        self.chores[chore as usize].borrow().is_finished(since)
    }

    /// Waits for a run that starts at or after `since`, unless the chore is failing.
    pub(crate) async fn finish(self: &Arc<Self>, chore: Chore, since: Instant) {
        self.request(chore, since);
        let mut progress = self.chores[chore as usize].subscribe();
        // It cannot fail, because `self` has the sender.
        drop(
            progress
                .wait_for(|progress| progress.is_finished(since))
                .await,
        );
    }

    /// Runs a chore for as long as it is due, or has rows to renew.
    async fn repeat(self: Arc<Self>, chore: Chore) {
        let shared = &self.chores[chore as usize];
        let fail = || shared.send_modify(|progress| progress.is_failing = true);
        let mut continues = true;
        while continues {
            let (began, mut run) = (Instant::now(), Box::pin(self.run(chore)));
            let result = match timeout(chore.patience(), &mut run).await {
                Ok(result) => result,
                Err(_) => {
                    fail();
                    run.await
                }
            };
            if let Err(why) = result {
                tracing::debug!(?chore, %why, "cannot use the Redis listener's own rows");
                fail();
                sleep(RETRY_DELAY).await;
                continue;
            }
            let renews = chore == Chore::WriteDirectory && self.directory.lock().is_listed();
            shared.send_modify(|progress| {
                (progress.succeeded, progress.is_failing) = (Some(began), false);
                continues = renews || progress.is_due();
                progress.has_task = continues;
            });
            if renews {
                drop(
                    timeout(
                        RENEWAL_INTERVAL,
                        shared.subscribe().wait_for(Progress::is_due),
                    )
                    .await,
                );
            }
        }
    }

    async fn run(&self, chore: Chore) -> Result<(), Error> {
        match chore {
            Chore::ReadSetting => self.read_setting().await.map(drop),
            Chore::ReadDirectory => self.read_directory().await,
            Chore::WriteDirectory => self.write_directory().await,
        }
    }
}
