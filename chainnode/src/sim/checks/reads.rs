//! The oracle's checks of scans and stale reads: each matches one position of the history, and is
//! no older than it claims.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{NodeId, Seq};
use catena_proto::op::Row;

use super::oracle::Oracle;
use crate::sim::cluster::reads::StaleReadResponse;

impl Oracle {
    /// Returns the lowest position that a scan of `range` must see if it begins now.
    #[must_use]
    pub fn min_version_in(&self, range: &KeyRange) -> Seq {
        let returned = self.acknowledged.iter();
        let inside = returned.filter(|(key, _)| range.contains(key));
        inside
            .map(|(_, version)| *version)
            .max()
            .unwrap_or(Seq::ZERO)
    }

    /// Checks a page of a scan: one position of the history, at or above `min_version`, must
    /// explain every row and every gap.
    pub fn on_page(
        &mut self,
        node: NodeId,
        range: &KeyRange,
        rows: &[(Bytes, Row)],
        min_version: Seq,
    ) {
        let wanted: BTreeMap<&Bytes, Seq> = rows.iter().map(|(k, row)| (k, row.version)).collect();
        let first_rows = self.keys().filter(|key| range.contains(key));
        let first_rows =
            first_rows.filter_map(|key| Some((key.clone(), self.value(key, Seq::ZERO)?.1)));
        let mut live: BTreeMap<Bytes, Seq> = first_rows.collect();
        let mut newest: BTreeMap<Bytes, Seq> = BTreeMap::new();
        // Number of keys whose state at the current position differs from the page.
        let keys: BTreeSet<&Bytes> = live.keys().chain(wanted.keys().copied()).collect();
        let mut wrong = keys
            .into_iter()
            .filter(|key| live.get(*key) != wanted.get(key))
            .count();
        // The first rows of a history after a recovery keep their versions.
        let first_position = live.values().max().copied().unwrap_or(Seq::ZERO);
        let mut explained = min_version <= first_position && wrong == 0;
        for (seq, committed) in &self.committed {
            if explained {
                break;
            }
            for effect in committed.effects() {
                if !range.contains(&effect.key) {
                    continue;
                }
                let (key, returned) = (&effect.key, wanted.get(&effect.key).copied());
                wrong -= usize::from(live.get(key).copied() != returned);
                if effect.value.is_gone() {
                    live.remove(key)
                } else {
                    live.insert(key.clone(), effect.value.version(*seq))
                };
                wrong += usize::from(live.get(key).copied() != returned);
                newest.insert(key.clone(), *seq);
            }
            explained = wrong == 0 && *seq >= min_version;
        }
        if !explained {
            let what = format!(
                "node {node} returned the scan page {wanted:?}, which matches no position \
                 from {min_version} on"
            );
            return self.report_violation("a scan page is a snapshot", what);
        }
        // Later reads must see at least these versions.
        for (key, version) in newest {
            let known = self.acknowledged.entry(key).or_insert(version);
            *known = (*known).max(version);
        }
    }

    /// Checks a stale read: the row matches the history at its `seq`, and no missing write is older
    /// than the reported lag.
    pub fn on_stale(&mut self, node: NodeId, key: &Bytes, response: &StaleReadResponse) {
        let StaleReadResponse { row, seq, lag } = response;
        let was = self.value(key, *seq);
        if was != *row {
            let what = format!(
                "node {node} returned {row:?} for {key:?} at seq {seq}, but it was {was:?}"
            );
            self.report_violation("a stale read matches the state at its seq", what);
        }
        let Some(lag) = lag else { return };
        // Allow for the drift ρ of both clocks.
        let lag = *lag + *lag / 500;
        let mut missing = self.acknowledged_at.range(seq.next()..);
        let old = missing.find(|(_, at)| self.now.since(**at) > lag);
        if let Some((missing, at)) = old {
            let what = format!(
                "node {node} reported that seq {seq} is at most {lag:?} old; seq {missing} \
                 was acknowledged {:?} ago",
                self.now.since(*at)
            );
            self.report_violation("a stale read is no older than its reported lag", what);
        }
    }
}
