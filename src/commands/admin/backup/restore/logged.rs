//! The earlier restores in a cluster's event log.
//!
//! An event has no field for the outcome of a restore. The masters of every release store it in the
//! cause, so that text is parsed here and nowhere else.

use catena_proto::range::KeyRange;
use catena_proto::{audit, wire};

/// A restore of keys that the event log records.
pub(super) struct LoggedRestore {
    /// False if the restore has failed or still runs.
    pub(super) is_finished: bool,
    /// False for the restore of a prefix.
    pub(super) has_all_keys: bool,
}

impl LoggedRestore {
    /// Returns `None` for any other event.
    pub(super) fn parse(event: &wire::ControlEvent) -> Option<Self> {
        (event.action == audit::RESTORE_KEYS).then(|| Self {
            is_finished: !event.cause.contains(audit::UNFINISHED),
            has_all_keys: event.subject == audit::describe_range(&KeyRange::all()),
        })
    }
}
