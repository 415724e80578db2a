//! How far a replica has come that was away or is new: bytes, pace, time left. People see it, and the masters append no
//! learner that is still at it (M4).

use std::time::Duration;

use catena_proto::ids::Seq;
use catena_proto::time::Mono;

/// How long a copy goes on before the time that is left is told.
const ESTIMATE_AFTER: Duration = Duration::from_secs(1);

/// What a replica has copied, and what it is copying.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CatchUp {
    run: Option<Attempt>,
    copied: CatchUpBytes,
}

/// What catching up has cost since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CatchUpBytes {
    /// Records that were missed.
    pub log_bytes: u64,
    /// State that was copied because the log did not reach back.
    pub state_bytes: u64,
}

/// From the handshake that finds something missing until it is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Attempt {
    began: Mono,
    bytes: u64,
    /// The part of it that goes on now: a copy of the state, or the log behind it.
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Of so many bytes, as the source says; 0 if it does not know.
    State {
        total: u64,
    },
    Log {
        began: Mono,
        after: Seq,
        until: Seq,
    },
}

/// How a replica that catches up gets on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CatchUpProgress {
    /// Copied so far.
    pub bytes: u64,
    /// Of so many; `None` while it is not known.
    pub bytes_all: Option<u64>,
    /// The pace since it began.
    pub bytes_per_s: u64,
    /// At that pace.
    pub left: Option<Duration>,
}

impl CatchUp {
    /// A handshake: records after `after` up to `until` are missing, or the whole state.
    pub(super) fn begin(&mut self, now: Mono, after: Seq, until: Seq, is_transfer: bool) {
        if !is_transfer && after >= until {
            self.run = None;
            return;
        }
        // A link that broke and came back goes on with what was begun.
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

    /// Records came, up to `last`.
    pub(super) fn on_records(&mut self, bytes: usize, last: Seq) {
        let Some(run) = &mut self.run else { return };
        run.bytes += bytes as u64;
        self.copied.log_bytes += bytes as u64;
        if matches!(run.phase, Phase::Log { until, .. } if last >= until) {
            self.run = None;
        }
    }

    /// A page of the state came, of so many bytes in all.
    pub(super) fn on_chunk(&mut self, bytes: usize, of: u64) {
        self.copied.state_bytes += bytes as u64;
        let Some(run) = &mut self.run else { return };
        run.bytes += bytes as u64;
        if let Phase::State { total } = &mut run.phase
            && of > 0
        {
            *total = of;
        }
    }

    pub(super) const fn copied(&self) -> CatchUpBytes {
        self.copied
    }

    /// How it gets on, with the log ending at `last`.
    pub(super) fn progress(&self, now: Mono, last: Seq) -> Option<CatchUpProgress> {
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
        // A first moment says nothing about the rest.
        let left_ms = left_ms.filter(|_| now.since(run.began) >= ESTIMATE_AFTER);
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
    fn a_copy_and_the_log_behind_it_are_one_run_with_a_pace_and_an_end() {
        let mut run = CatchUp::default();
        run.begin(at(0), Seq::ZERO, Seq::new(100), true);
        run.on_chunk(1000, 0);
        let unknown = run.progress(at(1), Seq::ZERO).expect("it runs");
        assert_eq!((unknown.bytes_all, unknown.left), (None, None));
        run.on_chunk(1000, 10_000);
        let known = run.progress(at(2), Seq::ZERO).expect("it runs");
        assert_eq!((known.bytes, known.bytes_per_s), (2000, 1000));
        assert_eq!(known.left, Some(Duration::from_secs(8)));

        // The link broke, and the copy goes on.
        run.begin(at(3), Seq::ZERO, Seq::new(100), true);
        assert_eq!(run.progress(at(3), Seq::ZERO).map(|p| p.bytes), Some(2000));
        run.begin(at(10), Seq::new(100), Seq::new(200), false);
        run.on_records(500, Seq::new(150));
        let log = run.progress(at(11), Seq::new(150)).expect("it runs");
        assert_eq!((log.bytes, log.left), (2500, Some(Duration::from_secs(1))));
        run.on_records(500, Seq::new(200));
        assert_eq!(run.progress(at(12), Seq::new(200)), None);
        // What comes from then on was not missed.
        run.on_records(500, Seq::new(201));
        let copied = CatchUpBytes {
            log_bytes: 1000,
            state_bytes: 2000,
        };
        assert_eq!(run.copied(), copied);
    }
}
