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
    began: Mono,
    bytes: u64,
    /// The current phase: state transfer or log replay.
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// State transfer of `total` bytes, as estimated by the source; 0 if unknown.
    State {
        total: u64,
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
    /// Bytes received.
    pub bytes: u64,
    /// Total bytes expected; `None` while unknown.
    pub bytes_all: Option<u64>,
    /// Mean rate since the catch-up began, in bytes per second.
    pub bytes_per_s: u64,
    /// Estimated time left; `None` while unknown.
    pub left: Option<Duration>,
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
        // A reconnected link continues the same catch-up.
        let (began, bytes) = self.run.map_or((now, 0), |run| (run.began, run.bytes));
        let phase = match (is_transfer, self.run.map(|run| run.phase)) {
            (true, Some(Phase::State { total })) => Phase::State { total },
            (true, _) => Phase::State { total: 0 },
            (false, _) => Phase::Log {
                began: now,
                after,
                until,
            },
        };
        self.run = Some(Attempt {
            began,
            bytes,
            phase,
        });
    }

    /// Records the arrival of log records up to `last`.
    pub(in crate::replica) fn on_records(&mut self, bytes: usize, last: Seq) {
        let Some(run) = &mut self.run else { return };
        run.bytes += bytes as u64;
        self.copied.log_bytes += bytes as u64;
        if matches!(run.phase, Phase::Log { until, .. } if last >= until) {
            self.run = None;
        }
    }

    /// Records the arrival of a chunk. `of` is the size of the whole state, or 0 if unknown.
    pub(in crate::replica) fn on_chunk(&mut self, bytes: usize, of: u64) {
        self.copied.state_bytes += bytes as u64;
        let Some(run) = &mut self.run else { return };
        run.bytes += bytes as u64;
        if let Phase::State { total } = &mut run.phase
            && of > 0
        {
            *total = of;
        }
    }

    pub(in crate::replica) const fn copied(&self) -> CatchUpBytes {
        self.copied
    }

    /// Returns the progress, given that the log ends at `last`.
    pub(in crate::replica) fn progress(&self, now: Mono, last: Seq) -> Option<CatchUpProgress> {
        let run = self.run?;
        let spent = |since: Mono| now.since(since).max(Duration::from_millis(1)).as_millis();
        let per_s = u128::from(run.bytes) * 1000 / spent(run.began);
        let total = match run.phase {
            Phase::State { total } if total >= run.bytes => Some(total),
            _ => None,
        };
        let left_ms = match (run.phase, total) {
            (Phase::State { .. }, Some(total)) if per_s > 0 => {
                Some(u128::from(total - run.bytes) * 1000 / per_s)
            }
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
    fn a_transfer_and_its_log_replay_count_as_one_catch_up() {
        let mut run = CatchUp::default();
        run.begin(at(0), Seq::ZERO, Seq::new(100), true);
        run.on_chunk(1000, 0);
        let unknown = run
            .progress(at(1), Seq::ZERO)
            .expect("a catch-up is in progress");
        assert_eq!((unknown.bytes_all, unknown.left), (None, None));
        run.on_chunk(1000, 10_000);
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
