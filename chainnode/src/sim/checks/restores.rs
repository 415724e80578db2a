//! The oracle's checks of restored rows (V2), and of a standby and its primary (V4, V5, X2).

use catena_proto::ids::Seq;
use catena_proto::record::{Effect, Record};
use catena_proto::restore::{Mirror, RestoredRow};
use catena_proto::standby::ClusterMode;

use super::oracle::Oracle;

impl Oracle {
    /// Changes the mode. A script does so while no record waits for its commit.
    pub(in crate::sim) fn set_mode(&mut self, mode: ClusterMode) {
        self.mode = mode;
        self.was_standby |= mode == ClusterMode::Standby;
    }

    /// Checks a committed record against the mode.
    pub(super) fn check_mode(&mut self, seq: Seq, record: &Record) {
        let rule = match self.mode {
            ClusterMode::Open => return,
            _ if record.effects.iter().any(Effect::is_expiration) => "X2: TTLs stand still",
            ClusterMode::ReadOnly if !record.effects.is_empty() => "V5: no key changes",
            ClusterMode::ReadOnly | ClusterMode::Standby => return,
        };
        self.report_violation(rule, format!("seq {seq} has {:?}", record.effects));
    }

    /// Checks acknowledged changes of a standby, whose record is at `seq`.
    pub(in crate::sim) fn on_mirror(&mut self, mirror: &Mirror, seq: Seq) {
        for change in &mirror.rows {
            let row = change.row.clone().map(|row| (row.value, row.version));
            let after = self.value(&change.key, seq);
            if after != row || seq >= mirror.limit {
                let what = format!("{mirror:?} was acknowledged, and seq {seq} leaves {after:?}");
                self.report_violation("V4: a follower's rows are written below its limit", what);
            }
            let newest = self.acknowledged.entry(change.key.clone()).or_insert(seq);
            *newest = (*newest).max(seq);
        }
    }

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
