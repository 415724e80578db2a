//! The leader's view of quotas: their use according to the nodes' reports, and their alarms.

use catena_proto::quota::{LimitState, LimitStatus, Measure, PrefixUse, QuotaUse, Quotas, UserUse};
use catena_proto::range::printable;
use catena_proto::time::Mono;
use catena_proto::wire;

use crate::control::{Observed, Size};

/// The quotas of the cluster, and their use.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuotaView {
    pub(crate) quotas: Quotas,
    pub(crate) used: QuotaUse,
}

impl QuotaView {
    pub(super) fn new(quotas: &Quotas, observed: &Observed, now: Mono) -> Self {
        let reporting = observed.nodes().filter(|(_, seen)| seen.is_reporting(now));
        let reports = reporting.filter_map(|(_, seen)| Some(&seen.last.as_ref()?.report.quota_use));
        Self::combine(quotas, &Vec::from_iter(reports))
    }

    /// Combines the nodes' reports. Each has the size of a whole prefix, but only its own node's
    /// evictions and rates.
    fn combine(quotas: &Quotas, reports: &[&QuotaUse]) -> Self {
        let prefixes = quotas.prefixes.iter().filter_map(|quota| {
            let parts = reports
                .iter()
                .filter_map(|used| used.of_prefix(&quota.prefix));
            parts.cloned().reduce(|total, part| PrefixUse {
                prefix: total.prefix,
                bytes: total.bytes.max(part.bytes),
                is_refusing: total.is_refusing || part.is_refusing,
                evicted_keys: total.evicted_keys.saturating_add(part.evicted_keys),
            })
        });
        let users = quotas.users.keys().filter_map(|user| {
            let parts = reports.iter().filter_map(|used| used.of_user(user));
            parts.cloned().reduce(|total, part| UserUse {
                user: total.user,
                requests_per_s: total.requests_per_s.saturating_add(part.requests_per_s),
                bytes_per_s: total.bytes_per_s.saturating_add(part.bytes_per_s),
            })
        });
        Self {
            quotas: quotas.clone(),
            used: QuotaUse {
                prefixes: prefixes.collect(),
                users: users.collect(),
            },
        }
    }

    pub(crate) fn statuses(&self) -> Vec<LimitStatus<'_>> {
        self.quotas.statuses(Some(&self.used))
    }

    /// Returns an alarm for each limit that is nearly reached or refuses data. They are not logged,
    /// because a client could then push the masters' own events out of the log.
    pub(crate) fn alarms(&self) -> Vec<wire::Alarm> {
        self.statuses().iter().filter_map(alarm).collect()
    }
}

fn alarm(status: &LimitStatus<'_>) -> Option<wire::Alarm> {
    let (name, effect) = match status.state {
        LimitState::Unknown | LimitState::Ok => return None,
        LimitState::Low => ("QUOTA_LOW", ""),
        LimitState::Full => ("QUOTA_FULL", ", and refuses new data"),
    };
    let (subject, used, limit) = (printable(status.subject), status.used?, status.limit?);
    let sizes = format!("{} of {}", Size(used), Size(limit));
    // A fixed word comes first, so that no part of a prefix is parsed as the alarm's subject.
    let detail = match status.measure {
        Measure::Bytes => format!("size: prefix {subject} uses {sizes}{effect}"),
        Measure::BytesPerS => format!("rate: user {subject} uses {sizes} per second"),
        Measure::RequestsPerS => {
            format!("rate: user {subject} uses {used} of {limit} requests per second")
        }
    };
    Some(wire::Alarm {
        name: name.to_owned(),
        detail,
        since_ms: 0,
    })
}

#[cfg(test)]
mod tests {
    use catena_proto::quota::{Policy, PrefixQuota, UserLimit};

    use super::*;

    #[test]
    fn an_alarm_precedes_the_limit_unless_eviction_makes_room() {
        for (policy, mib, is_refusing, expected) in [
            (Policy::Refuse, 79, false, None),
            (Policy::Refuse, 80, false, Some("QUOTA_LOW")),
            (Policy::Refuse, 100, true, Some("QUOTA_FULL")),
            (Policy::Lru, 110, false, None),
            (Policy::LruWithTtl, 100, true, Some("QUOTA_FULL")),
        ] {
            let mut quotas = Quotas::default();
            quotas.prefixes.push(PrefixQuota {
                prefix: "p/".into(),
                bytes: Some(100 << 20),
                policy,
            });
            let report = |bytes, is_refusing| QuotaUse {
                prefixes: vec![PrefixUse {
                    prefix: "p/".into(),
                    bytes,
                    is_refusing,
                    evicted_keys: 2,
                }],
                users: Vec::new(),
            };
            let reports = [&report(mib << 20, is_refusing), &report(70 << 20, false)];
            let view = QuotaView::combine(&quotas, &reports);
            assert_eq!(view.alarms().first().map(|alarm| &*alarm.name), expected);
            assert_eq!(view.statuses()[0].evicted_keys, Some(4));
        }
    }

    #[test]
    fn the_rates_of_a_user_add_up_over_the_nodes() {
        let rates = UserUse {
            user: "ann".parse().expect("a name"),
            requests_per_s: 45,
            bytes_per_s: 1,
        };
        let mut quotas = Quotas::default();
        let limit = UserLimit {
            requests_per_s: Some(100),
            bytes_per_s: Some(100),
        };
        quotas.users.insert(rates.user.clone(), limit);
        let report = QuotaUse {
            prefixes: Vec::new(),
            users: vec![rates],
        };
        let alarms = QuotaView::combine(&quotas, &[&report, &report]).alarms();
        let details = Vec::from_iter(alarms.iter().map(|alarm| &*alarm.detail));
        assert_eq!(
            details,
            ["rate: user ann uses 90 of 100 requests per second"]
        );
    }
}
