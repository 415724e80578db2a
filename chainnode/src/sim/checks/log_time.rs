//! The oracle's check of rule X1: log time stands still while a head waits for a commit in vain, or
//! is below its floor (F2).

use std::time::Duration;

use catena_proto::ids::{Epoch, Incarnation, LogTime, Seq};
use catena_proto::time::Mono;

use crate::replica::Replica;
use crate::sim::cluster::world::World;

/// The limit that the manual gives, and the millisecond to which log time is rounded.
const STOPS_AFTER: Duration = Duration::from_millis(500);
const ROUNDING: Duration = Duration::from_millis(1);

/// The history of a head since it last advanced log time, on its own clock.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct HeadHistory {
    tenure: (Epoch, Incarnation),
    log_time: LogTime,
    stepped_at: Mono,
    /// The disclosed position behind which records wait, and the time since which they do.
    waiting: Option<(Seq, Mono)>,
    /// The log time that may have passed. It is unknown until the head has advanced it once.
    allowed: Option<Duration>,
}

impl World {
    /// Checks the log time of node `n`, which has just taken a step.
    pub(in crate::sim) fn check_log_time(&mut self, n: u64) {
        let (key, now) = ((self.shard(), n), self.clock(n));
        let before = self.head_histories.remove(&key);
        let replica = self.nodes.get(&n).and_then(|node| node.replica.as_ref());
        // A merge sets the clock (J4), and so do adopted records (L6).
        let is_set = |head: &Replica| head.is_paused_by_merge() || head.awaits_suffix();
        let Some(head) = replica.filter(|replica| replica.is_head() && !is_set(replica)) else {
            return;
        };
        let (view, disclosed) = (head.read_view(), head.disclosed());
        let is_waiting = disclosed < head.last() || self.is_short_head(n);
        // A chain falls below its floor in one epoch, and logs again in a later one.
        let epoch = if self.has_floor() {
            Epoch::ZERO
        } else {
            view.epoch
        };
        let mut history = HeadHistory {
            tenure: (epoch, view.incarnation),
            log_time: view.log_time,
            stepped_at: now,
            waiting: is_waiting.then_some((disclosed, now)),
            allowed: None,
        };
        if let Some(before) = before.filter(|before| before.tenure == history.tenure && view.whole)
        {
            let stop = before.waiting.map(|(_, since)| since.plus(STOPS_AFTER));
            let ran = stop.map_or(now, |stop| stop.min(now));
            history.allowed = (before.allowed).map(|sum| sum + ran.since(before.stepped_at));
            let same = before.waiting.filter(|(at, _)| *at == disclosed);
            history.waiting = history.waiting.and(same.or(history.waiting));
            let passed = view.log_time.since(before.log_time);
            if let Some(allowed) = history.allowed.filter(|sum| passed > *sum + ROUNDING) {
                let what = format!(
                    "node {n} advanced it by {passed:?}, but its chain worked for {allowed:?}"
                );
                let rule = "X1: log time stops while the chain cannot commit";
                self.oracle.report_violation(rule, what);
            }
            if !passed.is_zero() {
                history.allowed = Some(Duration::ZERO);
            }
        }
        self.head_histories.insert(key, history);
    }
}
