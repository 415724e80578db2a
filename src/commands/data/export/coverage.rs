//! The account of which keys an export has written. It follows the scan from outside, so that a
//! range that is skipped or read twice fails the export, whatever the cause.

use bytes::Bytes;
use catena_client::{KeyRange, ScanRange, ShardId};
use catena_proto::config::key_after;

use crate::cli::output::printable;

/// The number of times that one shard may restart. A rolling restart can take its snapshot away
/// once for each member; more losses than this would probably go on forever.
pub(super) const RESTARTS_MAX: u32 = 10;

/// The reason why an export cannot be completed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Incomplete {
    #[error("the snapshot of shard {0} was lost more than {RESTARTS_MAX} times")]
    Restarts(ShardId),
    #[error("the scan skipped or repeated keys near `{}`", printable(.0))]
    Position(Bytes),
}

/// The shard whose rows were written last, and may still be discarded.
#[derive(Debug)]
struct OpenShard {
    id: ShardId,
    /// The keys from the end of the previous shard's rows up to and including this shard's first
    /// row. A restart loses no row if and only if it begins at one of them.
    restart_keys: KeyRange,
}

/// The division of the requested range into a part that is written and a part that is not.
#[derive(Debug)]
pub(super) struct Coverage {
    /// The rest of the requested range. Every row before it has been written exactly once.
    unwritten: KeyRange,
    open: Option<OpenShard>,
    /// The restarts since a shard was last completed.
    restarts: u32,
}

impl Coverage {
    /// Creates the account of an ascending scan of `range`.
    pub(super) fn of(range: &ScanRange) -> Self {
        let (start, end) = (range.start.clone(), range.end.clone());
        Self {
            unwritten: KeyRange { start, end },
            open: None,
            restarts: 0,
        }
    }

    /// Checks that the scan, which has `remaining` left, is about to read exactly the unwritten keys.
    pub(super) fn on_request(&self, remaining: Option<&KeyRange>) -> Result<(), Incomplete> {
        let unwritten = Some(&self.unwritten).filter(|range| !range.is_empty());
        self.require(remaining == unwritten)
    }

    /// Records a row. Returns true if it begins a shard, which makes all earlier rows final.
    pub(super) fn on_row(&mut self, shard: ShardId, key: &[u8]) -> Result<bool, Incomplete> {
        self.require(self.unwritten.contains(key))?;
        let start = std::mem::replace(&mut self.unwritten.start, key_after(key));
        match &self.open {
            Some(open) if open.id == shard => return Ok(false),
            Some(_) => self.restarts = 0,
            None => {}
        }
        let end = Some(self.unwritten.start.clone());
        self.open = Some(OpenShard {
            id: shard,
            restart_keys: KeyRange { start, end },
        });
        Ok(true)
    }

    /// Checks that the scan, which has `remaining` left, returns the rows of the open shard again
    /// and no earlier ones. The caller must then discard those rows.
    pub(super) fn on_restart(&mut self, remaining: Option<&KeyRange>) -> Result<(), Incomplete> {
        let (Some(open), Some(remaining)) = (self.open.take(), remaining) else {
            return self.require(false);
        };
        self.require(open.restart_keys.contains(&remaining.start))?;
        self.unwritten.start = remaining.start.clone();
        self.restarts += 1;
        if self.restarts > RESTARTS_MAX {
            return Err(Incomplete::Restarts(open.id));
        }
        Ok(())
    }

    /// Checks that the scan, which has no more rows, has reached the end of its range.
    pub(super) fn finish(self, remaining: Option<&KeyRange>) -> Result<(), Incomplete> {
        self.require(remaining.is_none())
    }

    fn require(&self, holds: bool) -> Result<(), Incomplete> {
        let position = || Incomplete::Position(self.unwritten.start.clone());
        holds.then_some(()).ok_or_else(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: ShardId = ShardId::new(1);
    const SECOND: ShardId = ShardId::new(2);

    fn from(start: &'static str) -> KeyRange {
        KeyRange {
            start: start.into(),
            end: Some("z".into()),
        }
    }

    /// Returns the account after the row `b` of the first shard, and `n` and `p` of the second.
    fn in_second_shard() -> Coverage {
        let mut coverage = Coverage::of(&ScanRange::between("a", Some("z".into())));
        assert_eq!(coverage.on_row(FIRST, b"b"), Ok(true));
        assert_eq!(coverage.on_row(SECOND, b"n"), Ok(true));
        assert_eq!(coverage.on_row(SECOND, b"p"), Ok(false));
        coverage
    }

    #[test]
    fn a_restart_must_return_every_discarded_row_and_no_kept_one() {
        for start in ["b\0", "m", "n"] {
            let mut coverage = in_second_shard();
            assert_eq!(coverage.on_restart(Some(&from(start))), Ok(()));
            assert_eq!(coverage.on_request(Some(&from(start))), Ok(()));
            assert!(coverage.on_restart(Some(&from(start))).is_err(), "twice");
        }
        for start in ["a", "b", "n\0", "p\0", "t"] {
            let restarted = in_second_shard().on_restart(Some(&from(start)));
            assert!(restarted.is_err(), "{start:?}");
        }
    }

    #[test]
    fn a_scan_that_moves_by_itself_or_repeats_a_row_is_incomplete() {
        assert_eq!(in_second_shard().on_request(Some(&from("p\0"))), Ok(()));
        for remaining in [Some(from("n")), Some(from("q")), None] {
            assert!(in_second_shard().on_request(remaining.as_ref()).is_err());
        }
        for key in [b"o", b"p", b"z"] {
            assert!(in_second_shard().on_row(SECOND, key).is_err());
        }
        assert!(in_second_shard().finish(Some(&from("q"))).is_err());
    }

    #[test]
    fn restarts_are_limited_for_each_shard() {
        let mut coverage = Coverage::of(&ScanRange::between("a", Some("z".into())));
        for (shard, key) in [(FIRST, "b"), (SECOND, "n")] {
            for _ in 0..RESTARTS_MAX {
                assert_eq!(coverage.on_row(shard, key.as_bytes()), Ok(true));
                assert_eq!(coverage.on_restart(Some(&from(key))), Ok(()));
            }
            assert_eq!(coverage.on_row(shard, key.as_bytes()), Ok(true));
        }
        let restarted = coverage.on_restart(Some(&from("n")));
        assert_eq!(restarted, Err(Incomplete::Restarts(SECOND)));
    }
}
