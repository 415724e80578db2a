//! Log time: the replicated clock that TTLs and idle sessions use.

use catena_proto::ids::LogTime;
use catena_proto::time::Mono;

/// The replicated log time at this replica: the newest record's time, and the local time from which
/// it advances.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct LogClock {
    newest: LogTime,
    since: Mono,
}

impl LogClock {
    pub(in crate::replica) const fn new(newest: LogTime, since: Mono) -> Self {
        Self { newest, since }
    }

    /// Advances the clock to the time of an appended record.
    pub(in crate::replica) fn observe(&mut self, at: LogTime) {
        self.newest = self.newest.max(at);
    }

    /// Resumes from `now` after a restart or a change of head. The gap does not count as log time.
    pub(in crate::replica) const fn restart(&mut self, now: Mono) {
        self.since = now;
    }

    pub(in crate::replica) const fn newest(&self) -> LogTime {
        self.newest
    }

    /// Returns the log time that a record created now would have.
    pub(in crate::replica) fn at(&self, now: Mono) -> LogTime {
        let passed = now.since(self.since).as_millis();
        self.newest
            .plus_ms(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    /// Advances log time by the head's monotonic clock, and returns it for a new record.
    pub(in crate::replica) fn tick(&mut self, now: Mono) -> LogTime {
        let passed = now.since(self.since);
        let ms = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
        // Advance by whole milliseconds, and keep the remainder for the next record.
        self.since = self.since.plus(std::time::Duration::from_millis(ms));
        self.newest = self.newest.plus_ms(ms);
        self.newest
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
            Some(_) => replica.step_stamped(now, wall_ms, input, &mut out),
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
        Input::Requests(all.map(request).into())
    }

    #[test]
    fn a_stamp_covers_all_records_of_its_step_and_no_later_ones() {
        let mut world = solo(&[]);
        assert_eq!(
            stamps(&mut world, 5_000, Some(77), requests()),
            [Some(77); 3]
        );
        assert_eq!(stamps(&mut world, 5_000, None, requests()), [None; 2]);
    }

    #[test]
    fn a_record_that_only_advances_log_time_is_stamped() {
        let mut world = solo(&["at 1 batch live k v 600000", "run 300"]);
        let round = Input::Timer(Timer::Round);
        assert_eq!(stamps(&mut world, 60_000, Some(77), round), [Some(77)]);
    }

    #[test]
    fn no_record_is_stamped_below_level_3() {
        let mut world = solo(&["level 2"]);
        assert_eq!(stamps(&mut world, 5_000, Some(77), requests()), [None; 2]);
    }
}
