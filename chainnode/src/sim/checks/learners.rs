//! The oracle's check of rule M4 at a learner: it reports that it is copying while its engine is
//! stalled, but only for a bounded time, and not if its chain has one member.

use std::time::Duration;

use catena_proto::ids::Seq;
use catena_proto::report::ReplicaRole;
use catena_proto::time::Mono;

use crate::sim::cluster::world::World;

/// The limits that the manual gives.
const STALL_MAX: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(30);

const WAITS: &str = "M4: a learner waits for its engine";
const JOINS: &str = "M4: a learner's wait for its engine ends";

/// The history of a learner since it last accepted a link, on its own clock.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) struct LearnerHistory {
    /// The time at which its log had first caught up.
    caught_up_at: Option<Mono>,
    /// The position at which its engine has stood behind the commit point, and since when.
    stalled: Option<(Seq, Mono)>,
}

impl World {
    /// Checks the report of node `n`, which has just handled its retry timer.
    pub(in crate::sim) fn check_learner(&mut self, n: u64) {
        let (key, now) = ((self.shard(), n), self.clock(n));
        let replica = self.nodes.get(&n).and_then(|node| node.replica.as_ref());
        let Some(replica) = replica.filter(|replica| replica.follows_source()) else {
            return;
        };
        let report = replica.report(now);
        let Some(report) = report.filter(|report| report.standing == ReplicaRole::Learner) else {
            return;
        };
        let history = self.learner_histories.entry(key).or_default();
        let same = history.stalled.filter(|(at, _)| *at == report.applied);
        let stalled = same.unwrap_or((report.applied, now));
        history.stalled = (report.applied < report.commit).then_some(stalled);
        if replica.status(now).catching_up.is_some() {
            return;
        }
        let waited = now.since(*history.caught_up_at.get_or_insert(now));
        let stall = history.stalled.map(|(_, since)| now.since(since));
        let members = replica.chain().map_or(0, |chain| chain.members.len());
        let may_wait = members > 1 && waited < WAIT_MAX && stall.is_some();
        let rule = if report.copying && !may_wait {
            JOINS
        } else if !report.copying && may_wait && stall > Some(STALL_MAX) {
            WAITS
        } else {
            return;
        };
        let what = format!(
            "node {n} follows {members} members, caught up {waited:?} ago, has stalled for \
             {stall:?}, and reports {report:?}"
        );
        self.oracle.report_violation(rule, what);
    }
}
