//! The oracle's checks of restored rows (V2).

use catena_proto::ids::Seq;
use catena_proto::restore::RestoredRow;

use super::oracle::Oracle;

impl Oracle {
    /// Checks an acknowledged load: after its record at `seq`, each key that was absent has the
    /// row's value and version.
    pub(in crate::sim) fn on_load(&mut self, rows: &[RestoredRow], seq: Seq) {
        for row in rows {
            let restored = (row.value.clone(), row.version);
            let before = self.value(&row.key, seq.prev());
            let after = self.value(&row.key, seq);
            if before.is_some() {
                continue;
            }
            if after != Some(restored) {
                let what = format!("{row:?} was acknowledged, and seq {seq} leaves {after:?}");
                self.report_violation("V2: a restored row keeps its version", what);
            }
            let newest = self.acknowledged.entry(row.key.clone()).or_insert(seq);
            *newest = (*newest).max(seq);
        }
    }
}
