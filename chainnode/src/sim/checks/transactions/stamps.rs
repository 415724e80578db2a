//! Checks each batch with a stamp (Q9) at its commit, so that a lost reply hides nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::ids::Seq;

use super::timeline::Timeline;
use crate::sim::checks::oracle::Violation;

const STAYS_MISSING: &str = "Q9: a stamp holds only while its key stays missing";

/// The stamps of all clients.
#[derive(Debug, Default)]
pub(in crate::sim) struct Stamps {
    /// The requests for a stamp by number, each with the stamp and the moment of its reply.
    pub(in crate::sim) requests: BTreeMap<u64, Option<(Seq, usize)>>,
    /// The stamped key and that moment for each uncommitted batch, by the unique row that it puts.
    pub(in crate::sim) batches: BTreeMap<(Bytes, Bytes), (Bytes, usize)>,
}

impl Stamps {
    /// Checks the batch that the newest change of `timeline` has committed, if any.
    pub(super) fn check(&mut self, timeline: &Timeline) -> Result<(), Violation> {
        let now = timeline.now();
        let is_shown = |(key, value): &(Bytes, Bytes)| timeline.value(key, now) == Some(value);
        for (row, (key, since)) in self.batches.extract_if(.., |row, _| is_shown(row)) {
            if let Some(value) = (since..now).find_map(|moment| timeline.value(&key, moment)) {
                return Err(Violation {
                    rule: STAYS_MISSING,
                    what: format!("{row:?} commits, but {key:?} was {value:?} after its stamp"),
                });
            }
        }
        Ok(())
    }
}
