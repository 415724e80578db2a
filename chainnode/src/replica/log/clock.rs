//! Log time: the replicated clock that TTLs and idle sessions use.
//!
//! It runs only while the chain can commit (rule X1). The holder of a lease or a lock cannot renew
//! it during an outage, so that time must not count against its TTL.

use std::time::Duration;

use catena_proto::ids::{LogTime, Seq};
use catena_proto::time::Mono;

/// The time for which log time keeps running without a commit. A healthy chain commits well within
/// it, so its TTLs are exact.
const STOPS_AFTER: Duration = Duration::from_millis(500);

/// The replicated log time at this replica: the newest record's time, and the local period in which
/// it advances.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct LogClock {
    newest: LogTime,
    since: Mono,
    /// The local time at which the clock stops, unless the chain shows before that it works.
    until: Mono,
    /// The commit point after the head's last step.
    commit: Seq,
    /// True if the clock had stopped when the last record was created.
    is_stopped: bool,
}

impl LogClock {
    pub(in crate::replica) fn new(newest: LogTime, since: Mono) -> Self {
        Self {
            newest,
            since,
            until: since.plus(STOPS_AFTER),
            commit: Seq::ZERO,
            is_stopped: false,
        }
    }

    /// Advances the clock to the time of an appended record.
    pub(in crate::replica) fn observe(&mut self, at: LogTime) {
        // Every member follows the records' times, so a new head continues where the last one
        // stopped.
        self.newest = self.newest.max(at);
    }

    /// Sets the clock to the time of a merge record, which may be an earlier one (J4).
    pub(in crate::replica) const fn set(&mut self, at: LogTime) {
        self.newest = at;
    }

    /// Resumes from `now` after a restart or a change of head. The gap does not count as log time.
    pub(in crate::replica) fn restart(&mut self, now: Mono) {
        *self = Self::new(self.newest, now);
    }

    /// Lets no time pass until `now`.
    pub(in crate::replica) const fn hold(&mut self, now: Mono) {
        (self.since, self.until) = (now, now);
    }

    pub(in crate::replica) const fn newest(&self) -> LogTime {
        self.newest
    }

    pub(in crate::replica) const fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Returns the log time that a record created now would have.
    pub(in crate::replica) fn at(&self, now: Mono) -> LogTime {
        self.newest.plus_ms(self.passed_ms(now))
    }

    /// Advances log time by the head's monotonic clock, and returns it for a new record.
    pub(in crate::replica) fn tick(&mut self, now: Mono) -> LogTime {
        let ms = self.passed_ms(now);
        // Advance by whole milliseconds, and keep the remainder for the next record.
        self.since = self.since.plus(Duration::from_millis(ms));
        self.newest = self.newest.plus_ms(ms);
        self.is_stopped = now > self.until;
        self.newest
    }

    fn passed_ms(&self, now: Mono) -> u64 {
        let passed = now.min(self.until).since(self.since);
        u64::try_from(passed.as_millis()).unwrap_or(u64::MAX)
    }

    /// Records the head's commit point after a step. Returns true if it has risen.
    pub(in crate::replica) fn observe_commit(&mut self, commit: Seq) -> bool {
        std::mem::replace(&mut self.commit, commit) < commit
    }

    /// Lets the clock run while the chain is ready for writes and has none to commit. The head's
    /// next step is due within `round`.
    pub(in crate::replica) fn run_while_ready(&mut self, now: Mono, round: Duration) {
        // If the round is later than that, the process was paused, and could renew no TTL.
        self.run_for(now, round + STOPS_AFTER);
    }

    /// Lets the clock run because the chain has just committed records.
    pub(in crate::replica) fn run_after_commit(&mut self, now: Mono) {
        self.run_for(now, STOPS_AFTER);
    }

    /// Makes the clock stop soon, unless the chain commits by then.
    pub(in crate::replica) fn stop_soon(&mut self, now: Mono) {
        self.until = self.until.min(now.plus(STOPS_AFTER));
    }

    /// Lets the clock run for `span` from `now`. If it has stopped, the gap does not count.
    fn run_for(&mut self, now: Mono, span: Duration) {
        // X1: moving the start past the gap takes the gap out of the time that has passed.
        self.since = self.since.plus(now.since(self.until));
        self.until = now.plus(span);
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::time::Mono;

    use crate::replica::{Input, Outputs, Persist, ReplyTo, Request, Timer};
    use crate::sim::{World, execute, parse_request};

    fn solo(lines: &[&str]) -> World {
        let mut world = World::default();
        for line in ["nodes 1", "chain 1"].iter().chain(lines) {
            execute(&mut world, line).expect("a valid command");
        }
        world
    }

    /// Runs one step at `ms` on the head's clock, and returns the stamps of the new records.
    fn stamps(world: &mut World, ms: u64, wall_ms: Option<u64>, input: Input) -> Vec<Option<u64>> {
        let node = world.nodes.get_mut(&1).expect("a node");
        let replica = node.replica.as_mut().expect("the node runs");
        let (now, mut out) = (Mono::from_nanos(ms * 1_000_000), Outputs::default());
        match wall_ms {
            Some(_) => replica.step_timestamped(now, wall_ms, input, &mut out),
            None => replica.step(now, input, &mut out),
        }
        let groups = out.persist.iter().filter_map(|persist| match persist {
            Persist::Append(group) => Some(group),
            _ => None,
        });
        let views = groups.flat_map(|group| group.views());
        views.map(|view| view.wall_ms()).collect()
    }

    fn requests() -> Input {
        let request = |words: &[&str]| {
            let (id, command) = parse_request(words).expect("a valid request");
            Request {
                reply_to: ReplyTo::default(),
                id,
                command,
                prior: None,
                deadline: Mono::from_nanos(u64::MAX),
            }
        };
        let all: [&[&str]; 3] = [&["open"], &["raise", "1000"], &["put", "k", "v"]];
        Input::Submissions(all.map(request).map(Into::into).into())
    }

    #[test]
    fn a_timestamp_covers_all_records_of_its_step_and_no_later_ones() {
        let mut world = solo(&[]);
        assert_eq!(
            stamps(&mut world, 5_000, Some(77), requests()),
            [Some(77); 3]
        );
        assert_eq!(stamps(&mut world, 5_000, None, requests()), [None; 2]);
    }

    #[test]
    fn a_record_that_only_advances_log_time_is_timestamped() {
        let mut world = solo(&["at 1 batch live k v 600000", "run 300"]);
        let round = Input::Timer(Timer::Round);
        assert_eq!(stamps(&mut world, 60_000, Some(77), round), [Some(77)]);
    }
}
