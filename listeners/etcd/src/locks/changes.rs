//! The wait of a call that has no time limit: for the next revision, or for a reason to end.

use std::time::Duration;

use catena_proto::range::KeyRange;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::call::Call;
use crate::error::{Error, Result};
use crate::server::Server;

/// Interval at which a call checks its caller, the feed and the listener while nothing is written.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The revisions of the index, for a call that reads the candidates of one name.
pub(super) struct Changes {
    applied: watch::Receiver<Option<i64>>,
    is_closing: watch::Receiver<bool>,
    /// The version of the grants that were last checked.
    grants_version: Option<u64>,
}

impl Changes {
    pub(super) fn new(server: &Server, call: &Call) -> Self {
        Self {
            applied: call.store.subscribe(),
            is_closing: server.is_closing(),
            grants_version: None,
        }
    }

    /// Waits for a revision since the last call, but may return without one.
    pub(super) async fn wait(&mut self) {
        tokio::select! {
            _ = timeout(CHECK_INTERVAL, self.applied.changed()) => {}
            Ok(()) = self.is_closing.changed() => {}
        }
    }

    /// Fails if the call must end.
    pub(super) fn check(&mut self, call: &Call, candidates: &KeyRange) -> Result<()> {
        // A wait has no time limit, so it must end for its client to move to another listener.
        if *self.is_closing.borrow() {
            return Err(Error::Stopped);
        }
        if call.requires_leader && call.store.is_leaderless() {
            return Err(Error::NoLeader);
        }
        let version = call.grants_version();
        if self.grants_version.replace(version) != Some(version) {
            call.check_span(candidates)?;
        }
        Ok(())
    }
}
