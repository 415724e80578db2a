//! The leader's metrics of each quota's use and limit.

use catena_daemon::metrics::gauge_value;
use catena_proto::quota::LimitStatus;
use catena_proto::range::printable;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LimitLabel {
    subject: String,
    measure: &'static str,
}

pub(super) fn register(statuses: &[LimitStatus<'_>], registry: &mut Registry) {
    let [used, limits] = [(); 2].map(|()| Family::<LimitLabel, Gauge>::default());
    for status in statuses {
        let label = LimitLabel {
            subject: printable(status.subject),
            measure: status.measure.name(),
        };
        for (family, value) in [(&used, status.used), (&limits, status.limit)] {
            if let Some(value) = value {
                family.get_or_create(&label).set(gauge_value(value));
            }
        }
    }
    registry.register(
        "quota_used",
        "Size of each prefix with a quota, and rate of each user with a limit; only on the leader",
        used,
    );
    registry.register(
        "quota_limit",
        "Limit on the size of a prefix or the rate of a user; only on the leader",
        limits,
    );
}
