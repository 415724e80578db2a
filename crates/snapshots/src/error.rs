//! Errors of the snapshot store.

use std::error::Error;
use std::time::Duration;

/// A failure to use the snapshot store. No such failure stops a node from serving.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The address or its environment variables are invalid. Fix them and restart.
    #[error("invalid snapshot_store {url:?}: {why}")]
    Url {
        /// The configured address of the store, without credentials.
        url: String,
        /// The problem and the expected form.
        why: String,
    },
    /// The store is unreachable or rejected the request. Retry later.
    #[error("the snapshot store is unavailable: {}", with_causes(.0))]
    Unreachable(#[from] object_store::Error),
    /// The operation timed out. Retry later.
    #[error("the snapshot store did not respond within {0:?}")]
    Slow(Duration),
}

/// Formats an error with its chain of sources. Details such as "connection refused" appear only in
/// the innermost one.
#[must_use]
pub fn with_causes(error: &dyn Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let text = next.to_string();
        if !message.contains(&text) {
            message = format!("{message}: {text}");
        }
        cause = next.source();
    }
    message
}
