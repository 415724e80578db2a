//! The end of a run on a collection whose header is not stored yet, as during an import.

use bytes::Bytes;

use super::{Buffer, Void};
use crate::collection::Planner;

impl Buffer<'_> {
    /// Returns the new header of `key` if it has changed, and the changes of its element rows. No
    /// client can see those, so they need not fit one batch.
    pub(crate) fn into_detached(mut self, key: &Bytes) -> Result<Option<(Bytes, Planner)>, Void> {
        if self.is_too_large() {
            return Err(Void::TooLarge);
        }
        if !self.needs.is_empty() {
            return Err(Void::Needs(self.needs.into()));
        }
        let draft = self.entries.remove(key).and_then(|entry| entry.draft);
        let Some(draft) = draft.filter(|draft| draft.is_changed) else {
            return Ok(None);
        };
        let planner = Planner::new(self.seal(), self.context.layout, self.context.nonce, 0);
        let mut planner = planner.without_staging();
        let header = planner.add(key, *draft).map_err(Void::Refused)?;
        Ok(Some((header, planner)))
    }
}
