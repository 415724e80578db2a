//! The leader's rest between steps.
//!
//! A step visits every chain, and a large cluster delivers reports all the time. While those only
//! repeat the previous ones and nothing waits for a short timeout, the runtime may take fewer steps.
//! Anything that may need a prompt action ends the rest.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::report::{LinkReport, NodeHealth, ReplicaReport, Report};
use catena_proto::time::Mono;

use super::{Leader, Transport};
use crate::control::limits::{SLOW_LINK_MIN, SLOW_LOG_MIN};
use crate::control::{Discrepancy, Observed, ObservedNode};

/// The longest rest while any shard has requests, since the steps read the load every second.
const REST_LOADED_MAX: Duration = Duration::from_secs(1);
/// The longest rest otherwise, per chain and in all. What changes without any report, such as the
/// list of masters or the end of an alarm, waits that long.
const REST_PER_CHAIN: Duration = Duration::from_millis(1);
const REST_MAX: Duration = Duration::from_secs(10);

/// A period without news, which began with a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rest {
    since: Mono,
    until: Mono,
    /// The time before which no node becomes silent or needs a heartbeat.
    check_at: Mono,
}

impl Leader {
    /// Starts a rest after a step that had nothing to do, unless what it `found` is pressing.
    pub(super) fn begin_rest(&mut self, found: &[Discrepancy], chains: usize, now: Mono) {
        let length = {
            let mut reports = self
                .observed
                .nodes()
                .filter_map(|(_, seen)| seen.last.as_ref());
            if reports.any(|last| has_requests(&last.report)) {
                REST_LOADED_MAX
            } else {
                let chains = u32::try_from(chains).unwrap_or(u32::MAX);
                (REST_PER_CHAIN * chains).clamp(REST_LOADED_MAX, REST_MAX)
            }
        };
        let may_rest = found.iter().all(is_patient) && !has_failing_link(&self.observed);
        self.rest = may_rest.then(|| Rest {
            since: now,
            until: now.plus(length),
            check_at: self.idle_until(now),
        });
    }

    /// Sends the heartbeats that are due, in place of a step with an unchanged state. Returns the
    /// time of the next call, or `None` if the leader needs a step now.
    pub(crate) fn rest(&mut self, now: Mono, transport: &mut impl Transport) -> Option<Mono> {
        let Rest {
            since,
            until,
            check_at,
        } = self.rest.filter(|rest| now < rest.until)?;
        if now < check_at {
            return Some(check_at.min(until));
        }
        // Silence is the one kind of news that comes without an input.
        let is_new = |at| since < at && at <= now;
        if self
            .observed
            .nodes()
            .any(|(_, seen)| seen.silent_at().is_some_and(is_new))
        {
            return None;
        }
        self.send_heartbeats(BTreeMap::new(), now, transport);
        let check_at = self.idle_until(now);
        // A heartbeat that fails ends the subscription, and with it the rest.
        self.rest.as_mut()?.check_at = check_at;
        Some(check_at.min(until))
    }
}

/// Returns true for a possible improvement, whose remedy waits for many seconds anyway.
const fn is_patient(discrepancy: &Discrepancy) -> bool {
    matches!(
        discrepancy,
        Discrepancy::SharedZone { .. }
            | Discrepancy::Uneven { .. }
            | Discrepancy::Imbalanced { .. }
            | Discrepancy::SplitDue { .. }
    )
}

/// Returns true if a link to a subscribed node has stopped working. That node may count as lost at
/// any time, without a further report.
fn has_failing_link(observed: &Observed) -> bool {
    let reports = observed.nodes().filter(|(_, seen)| seen.is_connected());
    let reports = reports.filter_map(|(_, seen)| seen.last.as_ref());
    let mut links = reports.flat_map(|last| &last.report.links);
    links.any(|link| {
        !link.alive
            && link.silent.is_some()
            && observed
                .node(link.fellow)
                .is_some_and(ObservedNode::is_connected)
    })
}

fn has_requests(report: &Report) -> bool {
    let mut shards = report.load.shards.iter();
    shards.any(|load| load.writes_per_s > 0 || load.reads_per_s > 0)
}

/// Returns true if `report` is on time, and differs from the node's last one only in measurements.
pub(super) fn is_routine(seen: &ObservedNode, report: &Report, now: Mono) -> bool {
    let Some(last) = seen.last.as_ref().filter(|_| seen.is_reporting(now)) else {
        return false;
    };
    let last = &last.report;
    let node = |report: &Report| {
        let health = report.health.as_ref().map(NodeHealth::urgent_part);
        let positions = (report.acked, report.effective);
        // Latencies differ in every report, so only the crossing of a threshold is news.
        let may_be_slow = report
            .health
            .is_some_and(|health| health.disk_wait() >= SLOW_LOG_MIN);
        let load = (has_requests(report), may_be_slow);
        (positions, report.read_only, report.leaving, health, load)
    };
    let link = |link: &LinkReport| {
        let may_be_slow = link.pace.link >= Some(SLOW_LINK_MIN);
        (link.fellow, link.alive, may_be_slow)
    };
    let replica = |replica: &ReplicaReport| {
        let membership = (replica.shard, replica.epoch, replica.joined_epoch);
        let sync = (replica.synced, replica.in_sync, replica.copying);
        let flags = (replica.fenced, replica.is_merging, replica.is_handing_over);
        (membership, replica.standing, sync, flags)
    };
    let alarms = last.alarms.iter().map(|(name, _)| name);
    node(last) == node(report)
        && last.settings == report.settings
        && last.forwarded == report.forwarded
        && last.etcd_listener == report.etcd_listener
        && alarms.eq(report.alarms.iter().map(|(name, _)| name))
        && last
            .links
            .iter()
            .map(link)
            .eq(report.links.iter().map(link))
        && last
            .replicas
            .iter()
            .map(replica)
            .eq(report.replicas.iter().map(replica))
}
