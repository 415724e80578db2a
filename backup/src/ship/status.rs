//! The age of a node's backups, as an alarm and as metrics.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use catena_proto::ids::ShardId;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::Shipper;

/// The alarm of a backup that is older than [`super::Options::age_max`].
#[derive(Clone, Debug)]
pub struct Stale {
    /// The Unix time at which the backup became too old.
    pub since_ms: u64,
    /// The shard, the age and the likely cause.
    pub detail: String,
}

/// The shard whose backup is oldest.
struct Oldest {
    shard: ShardId,
    complete_ms: u64,
    has_copy: bool,
}

impl Shipper {
    fn oldest(&self) -> Option<Oldest> {
        let state = self.state.lock();
        let shards = state.duties.iter().map(|(shard, duty)| Oldest {
            shard: *shard,
            complete_ms: duty.complete_ms,
            has_copy: duty
                .progress
                .as_ref()
                .is_none_or(|it| state.is_restorable(*shard, it)),
        });
        shards.min_by_key(|it| it.complete_ms)
    }

    fn age_since(&self, complete_ms: u64) -> Duration {
        Duration::from_millis(self.source.wall_ms().saturating_sub(complete_ms))
    }

    /// Returns the time since the oldest of this node's backups was last complete.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.oldest()
            .map_or(Duration::ZERO, |it| self.age_since(it.complete_ms))
    }

    /// Returns the alarm if a backup is too old.
    #[must_use]
    pub fn alarm(&self) -> Option<Stale> {
        let oldest = self.oldest()?;
        let age_max = self.options.age_max;
        if self.age_since(oldest.complete_ms) <= age_max {
            return None;
        }
        let failure = self.state.lock().failures.values().next().cloned();
        let is_current = self
            .source
            .replica(oldest.shard)
            .is_some_and(|it| it.is_current);
        let cause = failure.unwrap_or_else(|| match (oldest.has_copy, is_current) {
            (false, _) => "its full copy is not finished yet; see backup_rate".into(),
            (true, false) => "its chain is not serving; see `catena status`".into(),
            (true, true) => "the store is slow or does not respond".into(),
        });
        let age_max_ms = u64::try_from(age_max.as_millis()).unwrap_or(u64::MAX);
        Some(Stale {
            since_ms: oldest.complete_ms.saturating_add(age_max_ms),
            detail: format!(
                "the backup of shard {} is more than {age_max:?} old: {cause}",
                oldest.shard
            ),
        })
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
        let help = "Time since the backup was last complete, for the oldest of the shards that \
                    this node backs up.";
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
        ] {
            let counter = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            ConstCounter::new(count.load(Ordering::Relaxed)).encode(counter)?;
        }
        Ok(())
    }
}
