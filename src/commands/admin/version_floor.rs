//! The position from which a shard continues after a restore, or after a recovery that lost writes.
//!
//! Clients may remember versions that the shard does not know: those of lost writes, and those of
//! another cluster that was restored from the same backup. The floor is therefore the Unix time in
//! microseconds. A shard logs less than a record per microsecond, so a later floor exceeds every
//! version that has followed an earlier one, and no record of earlier restores is needed.

use catena_client::admin::restore::raise_versions_in;
use catena_client::{Client, Error, KeyRange, Seq};
use catena_daemon::clock::wall_ms;
use catena_proto::internal::VERSION_MARGIN;
use catena_proto::limits::VERSION_FLOOR_MAX;

/// The start of 2026. A clock that shows an earlier time is wrong.
const CLOCK_MIN_US: u64 = 1_767_225_600_000_000;

/// The new floor of shards whose known positions end at `position`.
#[derive(Clone, Copy, Debug)]
pub(super) struct VersionFloor {
    position: Seq,
    pub(super) floor: Seq,
    is_clock_wrong: bool,
}

impl VersionFloor {
    pub(super) fn above(position: Seq) -> Self {
        Self::at(position, wall_ms().saturating_mul(1000))
    }

    fn at(position: Seq, clock_us: u64) -> Self {
        let plausible = CLOCK_MIN_US.max(position.get())..VERSION_FLOOR_MAX;
        let is_clock_wrong = !plausible.contains(&clock_us);
        let floor = if is_clock_wrong {
            (position.get().div_ceil(VERSION_MARGIN) + 1).saturating_mul(VERSION_MARGIN)
        } else {
            clock_us
        };
        Self {
            position,
            floor: Seq::new(floor),
            is_clock_wrong,
        }
    }

    /// Returns a warning if the floor covers lost writes only.
    pub(super) fn warning(self) -> Option<String> {
        self.is_clock_wrong.then(|| {
            "this machine's clock is wrong, or that of an earlier restore was: new versions exceed \
             the known ones, but may repeat those that followed an earlier restore"
                .to_owned()
        })
    }

    pub(super) async fn raise(self, client: &Client, range: &KeyRange) -> Result<(), Error> {
        raise_versions_in(client, range, self.floor).await
    }

    /// Reports the raised version floor to the etcd namespaces in `range`, unless the jump is so
    /// large that their listeners cannot mistake it for ordinary writes.
    pub(super) async fn announce(self, client: &Client, range: &KeyRange) -> Result<(), Error> {
        if self.floor >= Seq::new(self.position.get() + VERSION_MARGIN) {
            return Ok(());
        }
        catena_etcd::internal::mark_raised(client, range).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = CLOCK_MIN_US + 1_000 * VERSION_MARGIN;

    fn floor(position: u64, clock_us: u64) -> u64 {
        VersionFloor::at(Seq::new(position), clock_us).floor.get()
    }

    #[test]
    fn a_floor_exceeds_what_any_earlier_restore_has_issued() {
        // Each cluster logs 900,000 records in the second until the next restore, which takes the
        // first backup, or that of an earlier restored cluster.
        let mut ends = vec![5_000];
        for (second, backup) in [0, 0, 1, 3, 3, 0, 2].into_iter().enumerate() {
            let floor = floor(ends[backup], NOW + second as u64 * 1_000_000);
            assert!(ends.iter().all(|end| floor > *end), "{floor} in {ends:?}");
            ends.push(floor + 900_000);
        }
    }

    #[test]
    fn a_wrong_clock_still_gives_a_floor_far_above_the_backup() {
        for (position, clock_us) in [(5, 0), (5, 60_000_000), (NOW, NOW - 1), (5, u64::MAX)] {
            let floor = VersionFloor::at(Seq::new(position), clock_us);
            let allowed = position + VERSION_MARGIN..=VERSION_FLOOR_MAX;
            assert!(allowed.contains(&floor.floor.get()) && floor.warning().is_some());
        }
    }
}
