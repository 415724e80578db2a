//! What reads of more than one key, or without a lease, must be: true at one moment, and no older than they say.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{NodeId, Seq};
use catena_proto::op::Row;

use super::oracle::Oracle;
use super::reads::StaleReadResponse;

impl Oracle {
    /// What a scan that begins now must at least see.
    #[must_use]
    pub fn min_version_in(&self, range: &KeyRange) -> Seq {
        let returned = self.acknowledged.iter();
        let inside = returned.filter(|(key, _)| range.contains(key));
        inside
            .map(|(_, version)| *version)
            .max()
            .unwrap_or(Seq::ZERO)
    }

    /// A page of a scan was answered: some position of the history, at or above `min_version`, explains every row and every gap.
    pub fn on_page(
        &mut self,
        node: NodeId,
        range: &KeyRange,
        rows: &[(Bytes, Row)],
        min_version: Seq,
    ) {
        let wanted: BTreeMap<&Bytes, Seq> = rows.iter().map(|(k, row)| (k, row.version)).collect();
        let mut live: BTreeMap<Bytes, Seq> = BTreeMap::new();
        let mut newest: BTreeMap<Bytes, Seq> = BTreeMap::new();
        // Keys that are not yet, or no more, as the page has them.
        let mut wrong = wanted.len();
        let mut explained = min_version == Seq::ZERO && wrong == 0;
        for (seq, committed) in &self.committed {
            if explained {
                break;
            }
            for effect in &committed.record.effects {
                if !range.contains(&effect.key) {
                    continue;
                }
                let (key, returned) = (&effect.key, wanted.get(&effect.key).copied());
                wrong -= usize::from(live.get(key).copied() != returned);
                match effect.value.is_gone() {
                    false => live.insert(key.clone(), *seq),
                    true => live.remove(key),
                };
                wrong += usize::from(live.get(key).copied() != returned);
                newest.insert(key.clone(), *seq);
            }
            explained = wrong == 0 && *seq >= min_version;
        }
        if !explained {
            let what = format!(
                "node {node} answered a scan with {wanted:?}; no position from {min_version} on explains it"
            );
            return self.report_violation("a scan is of one moment (DESIGN §3.3)", what);
        }
        // Whoever reads later sees no less.
        for (key, version) in newest {
            let known = self.acknowledged.entry(key).or_insert(version);
            *known = (*known).max(version);
        }
    }

    /// A stale read was answered: the key was like that at `seq`, and nothing is missing that is older than it says.
    pub fn on_stale(&mut self, node: NodeId, key: &Bytes, response: &StaleReadResponse) {
        let StaleReadResponse { row, seq, lag } = response;
        let was = self.value(key, *seq);
        if was != *row {
            let what = format!("node {node} says {key:?} was {row:?} at seq {seq}, it was {was:?}");
            self.report_violation("a stale read is true at its seq (DESIGN §3.3)", what);
        }
        let Some(lag) = lag else { return };
        // ρ, at both clocks.
        let lag = *lag + *lag / 500;
        let mut missing = self.acknowledged_at.range(seq.next()..);
        let old = missing.find(|(_, at)| self.now.since(**at) > lag);
        if let Some((missing, at)) = old {
            let what = format!(
                "node {node} says seq {seq} is at most {lag:?} old; seq {missing} was acknowledged {:?} ago",
                self.now.since(*at)
            );
            self.report_violation("a stale read is no older than it says (DESIGN §3.3)", what);
        }
    }
}
