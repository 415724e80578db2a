//! The position from which a shard continues after a restore, or after a recovery that lost writes.
//!
//! Clients may remember versions that the shard does not know: those of lost writes, and those of
//! another cluster that was restored from the same backup. The floor therefore follows the clock,
//! faster than a shard logs records on average. A later floor then exceeds every version that has
//! followed an earlier one, and no record of earlier restores is needed.

use catena_client::admin::restore::raise_versions_in;
use catena_client::{Client, Error, KeyRange, Seq};
use catena_daemon::clock::wall_ms;
use catena_proto::limits::{VERSION_FLOOR_MAX, VERSION_MARGIN};

use crate::cli::exit::Failure;
use crate::commands::admin::timestamp::rfc3339;

/// The start of 2026. A clock that shows an earlier time is wrong.
const CLOCK_MIN_MS: u64 = 1_767_225_600_000;
/// The first version with 15 digits, which Lua's JSON library rounds.
pub(super) const LONG_VERSION: u64 = 100_000_000_000_000;
/// The floor at [`CLOCK_MIN_MS`]. It exceeds the multiples of 10^12 that catena 0.4 began with.
const FIRST_FLOOR: u64 = LONG_VERSION / 10;
/// The rise of the floor: 100,000 records a second. It reaches [`LONG_VERSION`] in 2054.
const VERSIONS_PER_MS: u64 = 100;
/// The lead over the clock's floor that a burst of writes or skew explains: a day's rise.
const SMALL_LEAD_MAX: u64 = 86_400_000 * VERSIONS_PER_MS;
/// The allowance for lost writes after a small lead. The clock makes up for it in three hours.
const SMALL_MARGIN: u64 = 1_000_000_000;

/// The new floor of shards whose known positions end at `position`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VersionFloor {
    position: Seq,
    pub(super) floor: Seq,
    follows_clock: bool,
    /// The Unix time of the clock, if no floor can follow from it.
    unusable_clock_ms: Option<u64>,
}

impl VersionFloor {
    /// Returns the floor for shards that were at `position` at the Unix time `known_ms`.
    pub(crate) fn above(position: Seq, known_ms: u64) -> Self {
        Self::at(position, known_ms, wall_ms())
    }

    fn at(position: Seq, known_ms: u64, clock_ms: u64) -> Self {
        let known = position.get();
        let (first, per_ms, limit) = if known < LONG_VERSION {
            (FIRST_FLOOR, VERSIONS_PER_MS, LONG_VERSION)
        } else {
            // The Unix time in microseconds, to which catena 0.5 raised every shard.
            (CLOCK_MIN_MS * 1000, 1000, VERSION_FLOOR_MAX)
        };
        let by_clock = |at_ms: u64| {
            let passed_ms = at_ms.saturating_sub(CLOCK_MIN_MS);
            passed_ms.saturating_mul(per_ms).saturating_add(first)
        };
        // A lead is measured at `known_ms`, so that every restore of one backup finds the same.
        let (then, now) = (by_clock(known_ms.min(clock_ms)), by_clock(clock_ms));
        let is_clock_usable = clock_ms >= CLOCK_MIN_MS && now < limit;
        let follows_clock = is_clock_usable && then > known;
        let room = limit.saturating_sub(known);
        let margin = if follows_clock {
            now - known
        } else if is_clock_usable {
            let is_small = known - then <= SMALL_LEAD_MAX;
            let least = u64::min(
                if is_small {
                    SMALL_MARGIN
                } else {
                    VERSION_MARGIN
                },
                room / 2,
            );
            // The same share of the room as the clock has used of its own since then.
            let share =
                u128::from(room - least) * u128::from(now - then) / u128::from(limit - then);
            least + u64::try_from(share).unwrap_or(0)
        } else {
            VERSION_MARGIN.min(room / 2)
        };
        Self {
            position,
            floor: Seq::new(known + margin),
            follows_clock,
            unusable_clock_ms: (!is_clock_usable).then_some(clock_ms),
        }
    }

    /// Refuses an unusable clock, unless the operator has stated the version to stay `above`.
    pub(super) fn check(self, what: &str, above: Option<u64>) -> Result<(), Failure> {
        let Some(clock_ms) = self.unusable_clock_ms.filter(|_| above.is_none()) else {
            return Ok(());
        };
        let shown = rfc3339(clock_ms).unwrap_or_else(|| format!("{clock_ms} ms since 1970"));
        let why = format!(
            "this machine's clock shows {shown}, so new versions could repeat those of another \
             restore"
        );
        let help = "correct the clock, or pass --above with the highest version that a client may \
                    have seen; nothing was changed";
        Err(Failure::usage(what, why, help))
    }

    /// Returns a warning if the floor covers lost writes only, and one if it has too many digits.
    pub(super) fn warnings(self) -> impl Iterator<Item = String> {
        let may_repeat = (!self.follows_clock).then_some(
            "this machine's clock is wrong, or the versions have run ahead of it: new versions exceed \
             the known ones, but may repeat those that followed an earlier restore",
        );
        let warnings = may_repeat.into_iter().chain(self.length_warning());
        warnings.map(str::to_owned)
    }

    pub(crate) fn length_warning(self) -> Option<&'static str> {
        (self.floor.get() >= LONG_VERSION).then_some(
            "the new versions have more than 14 digits, which etcd clients in Lua round; \
             `catena backup restore --new-versions` into a new cluster starts them again",
        )
    }

    pub(crate) async fn raise(self, client: &Client, range: &KeyRange) -> Result<(), Error> {
        raise_versions_in(client, range, self.floor).await
    }

    /// Reports the raised version floor to the etcd namespaces in `range`, unless the jump is so
    /// large that their listeners cannot mistake it for ordinary writes.
    pub(super) async fn announce(self, client: &Client, range: &KeyRange) -> Result<(), Error> {
        if self.floor >= Seq::new(self.position.get() + VERSION_MARGIN) {
            return Ok(());
        }
        catena_etcd::mark_raised(client, range).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;
    const NOW: u64 = CLOCK_MIN_MS + YEAR_MS;

    fn floor(position: u64, clock_ms: u64) -> u64 {
        VersionFloor::at(Seq::new(position), clock_ms, clock_ms)
            .floor
            .get()
    }

    #[test]
    fn a_floor_exceeds_what_any_earlier_restore_has_issued() {
        // Each cluster logs `records` in the second until the next restore, which takes the first
        // backup, or that of an earlier restored cluster.
        for (first, records) in [(5_000, 99_000), (CLOCK_MIN_MS * 1000, 900_000)] {
            let mut ends = vec![first];
            for (second, backup) in (0..).zip([0, 0, 1, 3, 3, 0, 2]) {
                let floor = floor(ends[backup], NOW + second * 1000);
                assert!(ends.iter().all(|end| floor > *end), "{floor} in {ends:?}");
                ends.push(floor + records);
            }
        }
    }

    #[test]
    fn the_floor_of_a_backup_with_a_lead_rises_while_the_clock_passes_it() {
        for lead in [0, 5000, 2 * SMALL_LEAD_MAX, LONG_VERSION / 3] {
            let position = Seq::new(floor(0, NOW) + lead);
            let mut previous = position.get();
            for passed_ms in (0..30).map(|power| 1000_u64 << power) {
                let next = VersionFloor::at(position, NOW, NOW + passed_ms);
                assert!((previous + 49_000..LONG_VERSION).contains(&next.floor.get()));
                assert_eq!(next.warnings().count(), 1);
                previous = next.floor.get();
            }
        }
    }

    #[test]
    fn versions_of_14_digits_rise_and_keep_14_digits_by_any_clock() {
        for position in [0, 2 * VERSION_MARGIN, floor(0, NOW), LONG_VERSION - 1000] {
            for clock_ms in [0, NOW, NOW + 27 * YEAR_MS, NOW + 30 * YEAR_MS, u64::MAX] {
                let floor = floor(position, clock_ms);
                assert!(
                    position < floor && floor < LONG_VERSION,
                    "{position} at {clock_ms}"
                );
            }
        }
    }

    #[test]
    fn a_wrong_clock_still_gives_a_floor_far_above_the_backup() {
        for (position, clock_ms, margin) in [
            (5, 0, VERSION_MARGIN),
            (5, u64::MAX, VERSION_MARGIN),
            (NOW * 1000, CLOCK_MIN_MS, VERSION_MARGIN),
            (floor(5, NOW), NOW - 1, SMALL_MARGIN),
        ] {
            let floor = VersionFloor::at(Seq::new(position), clock_ms, clock_ms);
            assert_eq!(floor.floor.get(), position + margin);
            assert!(floor.warnings().any(|warning| warning.contains("clock")));
        }
    }

    #[test]
    fn only_an_unusable_clock_without_a_stated_version_is_refused() {
        for clock_ms in [0, NOW, NOW + 30 * YEAR_MS] {
            let next = VersionFloor::at(Seq::new(LONG_VERSION / 2), NOW, clock_ms);
            assert_eq!(next.check("restore", None).is_ok(), clock_ms == NOW);
            assert!(next.check("restore", Some(5)).is_ok());
        }
    }
}
