//! Progress of a replica that is catching up: bytes, rate and estimated time left.
//!
//! The status command shows this progress to operators, and the masters do not append a learner to
//! its chain while it is still catching up (M4).

use std::time::Duration;

use catena_proto::ids::Seq;
use catena_proto::time::Mono;

/// Minimum duration of a catch-up before the remaining time is estimated.
const ESTIMATE_AFTER: Duration = Duration::from_secs(1);

/// Tracks the current catch-up and the totals since startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) struct CatchUp {
    run: Option<Attempt>,
    copied: CatchUpBytes,
}

/// Bytes received for catching up since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CatchUpBytes {
    /// Bytes of missed log records.
    pub log_bytes: u64,
    /// Bytes of state transfers, needed when the source's log did not reach back far enough.
    pub state_bytes: u64,
}

/// One catch-up, from the handshake that finds missing data until that data has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Attempt {
    /// The time of the handshake, or of the first chunk: the wait for a transfer slot comes before
    /// that, and must not lower the rate.
    began: Mono,
    /// Bytes received since `began`.
    received: u64,
    /// Bytes that the replica has of all that it lacked, including those from before a restart.
    bytes: u64,
    /// The current phase: state transfer or log replay.
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// State transfer of `total` bytes, as estimated by the source; 0 if unknown.
    State {
        total: u64,
        /// The progress in bytes at the first chunk of this catch-up.
        first: Option<u64>,
    },
    Log {
        began: Mono,
        after: Seq,
        until: Seq,
    },
}

/// Progress of a replica that is catching up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CatchUpProgress {
    /// Approximate bytes received, including those before a resumed transfer.
    pub bytes: u64,
    /// Total bytes expected; `None` while unknown.
    pub bytes_all: Option<u64>,
    /// Mean rate since the catch-up began, in bytes per second.
    pub bytes_per_s: u64,
    /// Estimated time left; `None` while unknown.
    pub left: Option<Duration>,
}

impl CatchUpProgress {
    pub(in crate::replica) const UNKNOWN: Self = Self {
        bytes: 0,
        bytes_all: None,
        bytes_per_s: 0,
        left: None,
    };
}

impl CatchUp {
    /// Records a handshake that found the records in (`after`, `until`] missing, or the whole
    /// state.
    pub(in crate::replica) fn begin(
        &mut self,
        now: Mono,
        after: Seq,
        until: Seq,
        is_transfer: bool,
    ) {
        if !is_transfer && after >= until {
            self.run = None;
            return;
        }
        let phase = match (is_transfer, self.run.map(|run| run.phase)) {
            (true, Some(state @ Phase::State { .. })) => state,
            (true, _) => Phase::State {
                total: 0,
                first: None,
            },
            (false, _) => Phase::Log {
                began: now,
                after,
                until,
            },
        };
        // A reconnected link continues the same catch-up.
        let run = self.run.get_or_insert(Attempt {
            began: now,
            received: 0,
            bytes: 0,
            phase,
        });
        run.phase = phase;
    }

    /// Forgets the catch-up of a learner that the masters have dropped.
    pub(in crate::replica) const fn cancel(&mut self) {
        self.run = None;
    }

    /// Records the arrival of log records up to `last`.
    pub(super) fn on_records(&mut self, bytes: usize, last: Seq) {
        let Some(run) = &mut self.run else { return };
        run.received += bytes as u64;
        run.bytes = run.bytes.saturating_add(bytes as u64);
        self.copied.log_bytes += bytes as u64;
        if matches!(run.phase, Phase::Log { until, .. } if last >= until) {
            self.run = None;
        }
    }

    /// Records the arrival of a chunk, which ends at `done` of the state's `all` bytes. Each is 0 if
    /// the source does not know it. A chunk that `is_first` discards all earlier ones.
    pub(super) fn on_chunk(
        &mut self,
        now: Mono,
        bytes: usize,
        (done, all): (u64, u64),
        is_first: bool,
    ) {
        self.copied.state_bytes += bytes as u64;
        let Some(run) = &mut self.run else { return };
        let Phase::State { total, first } = &mut run.phase else {
            return;
        };
        if is_first {
            (run.bytes, *first) = (0, None);
        }
        run.received += bytes as u64;
        run.bytes = match done {
            0 => run.bytes.saturating_add(bytes as u64),
            done => done,
        };
        if first.is_none() {
            (*first, run.began, run.received) = (Some(run.bytes), now, 0);
        }
        if all > 0 {
            *total = all;
        }
    }

    pub(in crate::replica) const fn copied(&self) -> CatchUpBytes {
        self.copied
    }

    /// Returns the progress, given that the log ends at `last`.
    pub(in crate::replica) fn progress(&self, now: Mono, last: Seq) -> Option<CatchUpProgress> {
        let run = self.run?;
        let spent = |since: Mono| now.since(since).max(Duration::from_millis(1)).as_millis();
        let per_s = u128::from(run.received) * 1000 / spent(run.began);
        let total = match run.phase {
            Phase::State { total, .. } if total >= run.bytes.max(1) => Some(total),
            _ => None,
        };
        let left_ms = match (run.phase, total) {
            (Phase::State { first, .. }, Some(total)) => first.and_then(|before| {
                let done = run.bytes.saturating_sub(before);
                (u128::from(total - run.bytes) * spent(run.began)).checked_div(done.into())
            }),
            (
                Phase::Log {
                    began,
                    after,
                    until,
                },
                _,
            ) if last > after => {
                let (done, rest) = (
                    last.get() - after.get(),
                    until.get() - last.get().min(until.get()),
                );
                Some(u128::from(rest) * spent(began) / u128::from(done))
            }
            _ => None,
        };
        // The rate of the first second is too noisy for an estimate.
        let left_ms = if now.since(run.began) >= ESTIMATE_AFTER {
            left_ms
        } else {
            None
        };
        let saturate = |n: u128| u64::try_from(n).unwrap_or(u64::MAX);
        Some(CatchUpProgress {
            bytes: run.bytes,
            bytes_all: total,
            bytes_per_s: saturate(per_s),
            left: left_ms.map(|ms| Duration::from_millis(saturate(ms))),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(s: u64) -> Mono {
        Mono::from_nanos(s * 1_000_000_000)
    }

    #[test]
    fn a_resumed_transfer_keeps_its_progress_and_a_new_one_does_not() {
        let shown = |run: &CatchUp, now| {
            let progress = run.progress(now, Seq::ZERO).expect("a catch-up");
            let left_s = progress.left.map(|left| left.as_secs());
            (progress.bytes, progress.bytes_all, left_s)
        };
        let mut run = CatchUp::default();
        run.begin(at(0), Seq::ZERO, Seq::new(100), true);
        // The transfer waits for a slot.
        assert_eq!(shown(&run, at(59)), (0, None, None));
        run.on_chunk(at(60), 100, (600, 1000), false);
        assert_eq!(shown(&run, at(60)), (600, Some(1000), None));
        run.on_chunk(at(61), 100, (700, 1000), false);
        assert_eq!(shown(&run, at(61)), (700, Some(1000), Some(3)));
        let progress = run.progress(at(61), Seq::ZERO).expect("a catch-up");
        assert_eq!(progress.bytes_per_s, 100);
        run.begin(at(62), Seq::ZERO, Seq::new(100), true);
        run.on_chunk(at(62), 100, (0, 1000), true);
        assert_eq!(shown(&run, at(62)), (100, Some(1000), None));
    }

    #[test]
    fn a_transfer_and_its_log_replay_count_as_one_catch_up() {
        let mut run = CatchUp::default();
        run.begin(at(0), Seq::ZERO, Seq::new(100), true);
        run.on_chunk(at(1), 1000, (0, 0), true);
        let unknown = run
            .progress(at(1), Seq::ZERO)
            .expect("a catch-up is in progress");
        assert_eq!((unknown.bytes_all, unknown.left), (None, None));
        run.on_chunk(at(2), 1000, (0, 10_000), false);
        let known = run
            .progress(at(2), Seq::ZERO)
            .expect("a catch-up is in progress");
        assert_eq!((known.bytes, known.bytes_per_s), (2000, 1000));
        assert_eq!(known.left, Some(Duration::from_secs(8)));

        // The link broke, and the transfer resumes.
        run.begin(at(3), Seq::ZERO, Seq::new(100), true);
        assert_eq!(run.progress(at(3), Seq::ZERO).map(|p| p.bytes), Some(2000));
        run.begin(at(10), Seq::new(100), Seq::new(200), false);
        run.on_records(500, Seq::new(150));
        let log = run
            .progress(at(11), Seq::new(150))
            .expect("a catch-up is in progress");
        assert_eq!((log.bytes, log.left), (2500, Some(Duration::from_secs(1))));
        run.on_records(500, Seq::new(200));
        assert_eq!(run.progress(at(12), Seq::new(200)), None);
        // Later records were not missed, so they do not count.
        run.on_records(500, Seq::new(201));
        let copied = CatchUpBytes {
            log_bytes: 1000,
            state_bytes: 2000,
        };
        assert_eq!(run.copied(), copied);
    }
}
