//! Fatal errors of a master, and the signal that reports them to the process.

use std::sync::Arc;

use tokio::sync::watch;

/// An error after which the master must exit. The next start recovers its state from disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fatal {
    /// A write or fsync failed, or the disk is full. It is never retried, because the contents of
    /// the disk are unknown after such a failure.
    #[error(
        "stopping after a disk failure: {why}; free space on the disk or replace it, then \
         restart this master"
    )]
    Disk {
        /// A description of the disk failure.
        why: String,
    },
    /// openraft stopped unexpectedly, which is a bug.
    #[error("Raft stopped unexpectedly: {why}; restart this master, and please report this bug")]
    Raft {
        /// The error from openraft.
        why: String,
    },
    /// This master is not a member of the Raft group: it was removed, or has lost its votes.
    #[error("{0}")]
    Outside(String),
}

impl Fatal {
    /// Returns the exit status of the process for this error.
    #[must_use]
    pub const fn exit_status(&self) -> u8 {
        match self {
            Self::Disk { .. } => 4,
            Self::Raft { .. } => 1,
            Self::Outside(_) => 3,
        }
    }
}

/// A shared slot for the first [`Fatal`] error. Later errors are ignored.
#[derive(Clone, Debug)]
pub struct FatalSignal(Arc<watch::Sender<Option<Fatal>>>);

impl Default for FatalSignal {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl FatalSignal {
    /// Reports a disk failure.
    pub(super) fn disk(&self, why: impl ToString) {
        self.raise(Fatal::Disk {
            why: why.to_string(),
        });
    }

    pub(super) fn raise(&self, fatal: Fatal) {
        self.0.send_if_modified(|first| {
            let fresh = first.is_none();
            if fresh {
                tracing::error!(%fatal, "fatal error; this master is stopping");
                *first = Some(fatal);
            }
            fresh
        });
    }

    /// Returns the first reported error, if any.
    #[must_use]
    pub fn raised(&self) -> Option<Fatal> {
        self.0.borrow().clone()
    }

    /// Waits until an error is reported. Cancel-safe.
    pub async fn wait(&self) -> Fatal {
        let mut seen = self.0.subscribe();
        match seen.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(fatal)) => fatal.clone(),
            // The sender lives as long as `self`.
            _ => std::future::pending().await,
        }
    }
}
