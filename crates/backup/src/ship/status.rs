//! The age and the losses of a node's backups, as status, alarms and metrics.
//!
//! A backup's *age* is the time since the latest time to which it can be restored.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use catena_proto::ids::ShardId;
use catena_proto::wire;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{Shipper, State, TAKEOVER_MS, millis};

/// The time for which a loss keeps its alarm raised. A new copy may be finished within a second, and
/// an operator must still learn that something deletes objects.
const LOSS_ALARM_MS: u64 = 60 * 60 * 1000;

/// The alarm of a backup that is older than [`super::Options::age_max`], or that has a gap.
#[derive(Clone, Debug)]
pub struct Stale {
    /// The Unix time at which the backup became too old, or the gap was found.
    pub since_ms: u64,
    /// The shard, the problem and the likely cause.
    pub detail: String,
}

/// The recent losses from the store.
#[derive(Debug)]
pub(super) struct Loss {
    first_ms: u64,
    latest_ms: u64,
    /// A description of the latest one.
    what: String,
}

/// This node's view of one shard's backup.
struct Known {
    shard: ShardId,
    restorable_ms: u64,
    /// The time from which the age counts.
    since_ms: u64,
    /// True if the age is too high, and not only because the node has just taken the shard over.
    is_stale: bool,
}

impl Shipper {
    /// Records that an object is missing from the store, so that a new copy replaces it.
    pub(super) fn report_loss(&self, what: String) {
        tracing::error!(
            what,
            "the backup has a gap; a new full copy covers the times after it"
        );
        self.losses.fetch_add(1, Ordering::Relaxed);
        let (loss, now_ms) = (&mut self.state.lock().loss, self.source.wall_ms());
        let raised = loss
            .take()
            .filter(|loss| now_ms.abs_diff(loss.latest_ms) < LOSS_ALARM_MS);
        *loss = Some(Loss {
            first_ms: raised.map_or(now_ms, |loss| loss.first_ms),
            latest_ms: now_ms,
            what,
        });
    }

    /// Returns the shards that this node backs up, and those whose tail has stopped doing so.
    fn known(&self, state: &State, now_ms: u64) -> Vec<Known> {
        let age_max_ms = millis(self.options.age_max);
        let known = |shard: ShardId, restorable_ms: u64, is_settled: bool| {
            let since_ms = Some(restorable_ms).filter(|at| *at > 0);
            let since_ms = since_ms.unwrap_or(state.local.since_ms);
            Known {
                shard,
                restorable_ms,
                since_ms,
                is_stale: is_settled && now_ms.saturating_sub(since_ms) > age_max_ms,
            }
        };
        let own = state.duties.iter().map(|(shard, duty)| {
            let is_new = now_ms.abs_diff(duty.began_ms) < TAKEOVER_MS.min(age_max_ms);
            known(
                *shard,
                duty.restorable_ms,
                !is_new || !state.failures.is_empty(),
            )
        });
        let neglected = state.standby.iter().filter(|(shard, standby)| {
            standby.lag_ms > age_max_ms && !state.duties.contains_key(shard)
        });
        let neglected = neglected.map(|(shard, _)| {
            let entry = state.newest.get(shard);
            known(
                *shard,
                entry.map_or(0, |(_, entry)| entry.restorable_until_ms()),
                true,
            )
        });
        own.chain(neglected).collect()
    }

    fn cause_of_age(&self, state: &State, shard: ShardId) -> String {
        if let Some(failure) = state.failures.values().next() {
            return failure.clone();
        }
        let Some(duty) = state.duties.get(&shard) else {
            let tail = state.standby.get(&shard).and_then(|standby| standby.tail);
            return format!(
                "its tail, node {}, does not update it; check that node's alarms, and that its \
                 backup_store is set and names the same store",
                tail.unwrap_or_default()
            );
        };
        let progress = duty.progress.as_ref();
        if progress.is_some_and(|progress| !state.is_restorable(shard, progress)) {
            "its full copy is not finished yet; see backup_rate".into()
        } else if self
            .source
            .replica(shard)
            .is_some_and(|replica| replica.is_current)
        {
            "the store is slow or does not respond".into()
        } else {
            "its chain is not serving; see `catena status`".into()
        }
    }

    /// Returns the age of the oldest of this node's backups. One that cannot be restored at all
    /// counts from the time at which the node first had this store.
    #[must_use]
    pub fn age(&self) -> Duration {
        let now_ms = self.source.wall_ms();
        let known = self.known(&self.state.lock(), now_ms);
        let since_ms = known.iter().map(|known| known.since_ms).min();
        Duration::from_millis(now_ms.saturating_sub(since_ms.unwrap_or(now_ms)))
    }

    /// Returns the alarm if a backup is too old.
    #[must_use]
    pub fn alarm(&self) -> Option<Stale> {
        let (state, age_max) = (self.state.lock(), self.options.age_max);
        let known = self.known(&state, self.source.wall_ms()).into_iter();
        let oldest = known
            .filter(|known| known.is_stale)
            .min_by_key(|known| known.since_ms)?;
        let (shard, cause) = (oldest.shard, self.cause_of_age(&state, oldest.shard));
        Some(Stale {
            since_ms: oldest.since_ms.saturating_add(millis(age_max)),
            detail: match oldest.restorable_ms {
                0 => format!("shard {shard} has no backup that can be restored: {cause}"),
                _ => format!("the backup of shard {shard} is more than {age_max:?} old: {cause}"),
            },
        })
    }

    /// Returns the alarm if the node has recently found something missing from the store.
    #[must_use]
    pub fn gap_alarm(&self) -> Option<Stale> {
        let (state, now_ms) = (self.state.lock(), self.source.wall_ms());
        let loss = state
            .loss
            .as_ref()
            .filter(|loss| now_ms.abs_diff(loss.latest_ms) < LOSS_ALARM_MS)?;
        Some(Stale {
            since_ms: loss.first_ms,
            detail: format!(
                "{}. A new full copy is taken, but earlier times may be lost: run `catena backup \
                 verify`",
                loss.what
            ),
        })
    }

    /// Returns the backup's part of the node's status.
    #[must_use]
    pub fn status(&self) -> wire::NodeBackup {
        let (state, now_ms) = (self.state.lock(), self.source.wall_ms());
        let shards = self.known(&state, now_ms).into_iter().map(|known| {
            let why = known
                .is_stale
                .then(|| self.cause_of_age(&state, known.shard));
            wire::ShardBackup {
                shard_id: known.shard.get(),
                restorable_until_ms: known.restorable_ms,
                age_ms: now_ms.saturating_sub(known.since_ms),
                stale_why: why.unwrap_or_default(),
            }
        });
        wire::NodeBackup {
            store: self.store.root().address().to_owned(),
            shards: shards.collect(),
            failure: state.failures.values().next().cloned().unwrap_or_default(),
        }
    }

    /// Returns the backup's metrics, which are computed at each scrape.
    #[must_use]
    pub fn metrics(self: &Arc<Self>) -> Box<dyn Collector> {
        Box::new(Metrics(Arc::downgrade(self)))
    }
}

/// A weak reference, because the registry would otherwise keep a stopped node's files open.
#[derive(Debug)]
struct Metrics(Weak<Shipper>);

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let Some(shipper) = self.0.upgrade() else {
            return Ok(());
        };
        let help = "Time since the latest time that can be restored, for the oldest of the shards \
                    that this node backs up or whose tail has stopped doing so.";
        let age =
            encoder.encode_descriptor("node_backup_age_seconds", help, None, MetricType::Gauge);
        ConstGauge::new(shipper.age().as_secs_f64()).encode(age?)?;
        for (name, help, count) in [
            (
                "node_backup_uploaded_bytes",
                "Bytes written to the backup store.",
                &shipper.uploaded_bytes,
            ),
            (
                "node_backup_failures",
                "Backup steps that failed and will be retried.",
                &shipper.failures,
            ),
            (
                "node_backup_gaps",
                "Objects and parts of the log that were found missing from the backup.",
                &shipper.losses,
            ),
        ] {
            let counter = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            ConstCounter::new(count.load(Ordering::Relaxed)).encode(counter)?;
        }
        Ok(())
    }
}
