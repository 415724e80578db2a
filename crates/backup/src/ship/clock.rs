//! Compares the node's wall clock with its monotonic one, so that a jump misleads neither a restore
//! nor retention. No I/O.

use super::Source;
use crate::catalog::Expiry;
use crate::objects::{ClockJump, ClockReading, RetentionClock};
use crate::timeline::{SKEW_MS_MAX, is_clearly_before};

/// The jumps that a checkpoint keeps per shard. A reader infers older ones from the objects' names.
const JUMPS_MAX: usize = 16;

/// Both clocks at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    pub(super) wall_ms: u64,
    monotonic_ms: u64,
}

impl Now {
    pub(super) fn read(source: &dyn Source) -> Self {
        Self {
            wall_ms: source.wall_ms(),
            monotonic_ms: source.monotonic_ms(),
        }
    }

    /// Returns the size of the wall clock's jump since `earlier`, if it has made one.
    pub(super) fn jump_since(self, earlier: Self) -> Option<i64> {
        let offset = |now: Self| now.wall_ms.wrapping_sub(now.monotonic_ms);
        let size_ms = offset(self).wrapping_sub(offset(earlier)).cast_signed();
        (size_ms.unsigned_abs() > SKEW_MS_MAX).then_some(size_ms)
    }
}

/// The jumps between the rounds of one shard's tail.
#[derive(Clone, Debug)]
pub(super) struct JumpLog {
    /// The position and the time that the store had when the node took the shard over.
    stored: (u64, u64),
    /// The previous round since then.
    previous: Option<(ClockReading, Now)>,
    pub(super) jumps: Vec<ClockJump>,
    /// The step that a later one may undo.
    pub(super) open_step: Option<ClockJump>,
}

impl JumpLog {
    pub(super) const fn new(position: u64, complete_ms: u64, open_step: Option<ClockJump>) -> Self {
        Self {
            stored: (position, complete_ms),
            previous: None,
            jumps: Vec::new(),
            open_step,
        }
    }

    /// Takes note of a round, with its commit point and the number of the newest config object.
    pub(super) fn observe(&mut self, now: Now, commit: u64, config: u64) {
        let reading = |(commit, wall_ms)| ClockReading {
            wall_ms,
            commit,
            config,
        };
        let after = reading((commit, now.wall_ms));
        let previous = self.previous.replace((after, now));
        let step = ClockJump {
            before: previous.map_or(reading(self.stored), |(before, _)| before),
            after,
            measured_ms: previous.and_then(|(_, then)| now.jump_since(then)),
        };
        // A reader pairs two steps only if the clock was wrong for less time than it was wrong by.
        self.open_step
            .take_if(|open| step.before.wall_ms.abs_diff(open.after.wall_ms) > open.span_ms());
        let is_takeover = previous.is_none() && step.before.wall_ms > 0;
        if !step.is_certain() && !is_takeover {
            return;
        }
        // The time between two writers looks like an outage, until the clock shows otherwise.
        let undone = self.open_step.take_if(|open| step.undoes(*open));
        let hidden = undone.filter(|open| !open.is_certain());
        self.jumps.extend(hidden);
        if step.is_certain() || undone.is_some() {
            self.jumps = joined(&self.jumps, &[step], 0);
        }
        if self
            .open_step
            .is_none_or(|open| open.span_ms() < step.span_ms())
            && undone.is_none_or(|open| !open.is_certain())
        {
            self.open_step = Some(step);
        }
    }
}

impl ClockJump {
    fn is_backward(self) -> bool {
        is_clearly_before(self.after.wall_ms, self.before.wall_ms)
    }

    /// Returns false if an outage would explain the step too.
    pub(crate) fn is_certain(self) -> bool {
        self.measured_ms.is_some() || self.is_backward()
    }

    const fn span_ms(self) -> u64 {
        self.before.wall_ms.abs_diff(self.after.wall_ms)
    }

    /// Returns true if this step goes about as far as `earlier`, in the other direction.
    fn undoes(self, earlier: Self) -> bool {
        let (ours_ms, theirs_ms) = (self.span_ms(), earlier.span_ms());
        self.is_backward() != earlier.is_backward()
            && ours_ms.abs_diff(theirs_ms) < ours_ms.min(theirs_ms) / 2
    }
}

/// Moves the cutoff before the times that one of `jumps` has made a clock show again. An object
/// with such a time may be as new as that jump.
pub(super) fn before_repeats(expiry: Expiry, jumps: &[ClockJump]) -> Expiry {
    // A jump from the future has only corrected a clock that was ahead.
    let unexpired = jumps.iter().filter(|jump| {
        jump.is_backward() && (expiry.cutoff_ms..=expiry.now_ms).contains(&jump.before.wall_ms)
    });
    let starts = unexpired.map(|jump| {
        let landed_ms = jump
            .before
            .wall_ms
            .saturating_add_signed(jump.measured_ms.unwrap_or(0));
        landed_ms
            .min(jump.after.wall_ms)
            .saturating_sub(SKEW_MS_MAX)
    });
    Expiry {
        cutoff_ms: starts.fold(expiry.cutoff_ms, u64::min),
        ..expiry
    }
}

/// Returns the newest jumps of both lists that concern a time from `cutoff_ms` on.
pub(super) fn joined(old: &[ClockJump], new: &[ClockJump], cutoff_ms: u64) -> Vec<ClockJump> {
    let old = old.iter().filter(|jump| !new.contains(jump));
    let mut all = Vec::from_iter(old.chain(new).copied());
    all.retain(|jump| jump.before.wall_ms.max(jump.after.wall_ms) >= cutoff_ms);
    all.split_off(all.len().saturating_sub(JUMPS_MAX))
}

impl RetentionClock {
    pub(super) const fn new(now: Now) -> Self {
        Self {
            now_ms: now.wall_ms,
            next_ms: now.wall_ms,
            period_ms: 0,
            monotonic_ms: now.monotonic_ms,
        }
    }

    /// Advances the clock. It follows a jump back at once, and a jump forward after one to two times
    /// `retention_ms`, when all that was written before that jump has really expired.
    pub(super) fn advance(&mut self, now: Now, retention_ms: u64) {
        // Too little after a reboot, which then counts as a jump forward.
        let passed_ms = now.monotonic_ms.saturating_sub(self.monotonic_ms);
        self.monotonic_ms = now.monotonic_ms;
        self.now_ms = self.now_ms.saturating_add(passed_ms).min(now.wall_ms);
        self.next_ms = self.next_ms.saturating_add(passed_ms).min(now.wall_ms);
        self.period_ms = self.period_ms.saturating_add(passed_ms);
        if self.period_ms >= retention_ms {
            (self.now_ms, self.next_ms, self.period_ms) = (self.next_ms, now.wall_ms, 0);
        }
    }
}
