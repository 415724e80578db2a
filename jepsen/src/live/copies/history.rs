//! The writes of the `copies` workload, and the states that they allow. Pure.
//!
//! A lane is a range of keys with one writer. Its write number `n` is one batch, which sets the
//! lane's head to `n`, creates the key `n` and deletes the key `n - WINDOW`. The head therefore
//! determines every other row, and a lost write leaves a row missing or left over.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

/// The prefix of every key of the workload.
pub(super) const PREFIX: &str = "copies/";
pub(super) const LANES: usize = 16;
/// Number of writes after which a key is deleted.
const WINDOW: u64 = 200;
/// The size of the values of every eighth lane, whose rows fill more than one page of a scan.
const LARGE_VALUE_BYTES: usize = 6 << 10;
/// Number of writes that are remembered for each lane.
const WRITES_KEPT: usize = 20_000;

/// A row of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) version: u64,
    /// The snapshot that the row is from, if the copy records that.
    pub(super) snapshot: Option<u64>,
}

/// An inclusive span of Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) from_ms: u64,
    pub(super) to_ms: u64,
}

impl Span {
    pub(super) const ALWAYS: Self = Self::new(0, u64::MAX);

    pub(super) const fn new(from_ms: u64, to_ms: u64) -> Self {
        Self { from_ms, to_ms }
    }

    pub(super) fn overlap(self, other: Self) -> Option<Self> {
        let both = Self::new(self.from_ms.max(other.from_ms), self.to_ms.min(other.to_ms));
        (both.from_ms <= both.to_ms).then_some(both)
    }
}

/// The changes of one write.
pub(super) struct Changes {
    pub(super) puts: [(Bytes, Bytes); 2],
    pub(super) delete: Option<Bytes>,
}

/// Returns the first key of a lane.
pub(super) fn lane_start(lane: usize) -> String {
    format!("{PREFIX}{lane:02}/")
}

pub(super) fn head(lane: usize) -> Bytes {
    format!("{}head", lane_start(lane)).into()
}

fn key(lane: usize, number: u64) -> Bytes {
    format!("{}{number:012}", lane_start(lane)).into()
}

fn value(lane: usize, number: u64) -> Bytes {
    let mut value = format!("{lane}-{number}").into_bytes();
    if lane.is_multiple_of(8) {
        value.resize(LARGE_VALUE_BYTES, b'.');
    }
    value.into()
}

pub(super) fn changes(lane: usize, number: u64) -> Changes {
    let head = (head(lane), number.to_string().into());
    Changes {
        puts: [(key(lane, number), value(lane, number)), head],
        delete: (number > WINDOW).then(|| key(lane, number - WINDOW)),
    }
}

#[derive(Clone, Copy, Debug)]
struct Write {
    /// From the first attempt to the acknowledgement, if there is one yet.
    span: Span,
    version: Option<u64>,
}

#[derive(Debug, Default)]
struct Lane {
    /// Number of writes that are no longer remembered.
    forgotten: u64,
    writes: VecDeque<Write>,
}

impl Lane {
    fn write(&self, number: u64) -> Option<&Write> {
        let index = number.checked_sub(self.forgotten + 1)?;
        self.writes.get(usize::try_from(index).ok()?)
    }

    fn sent(&self) -> u64 {
        self.forgotten + self.writes.len() as u64
    }

    /// Returns the times at which `number` may have been the latest write.
    fn lifetime(&self, number: u64) -> Span {
        let next = self.write(number + 1).map(|write| write.span.to_ms);
        let unknown = if number < self.forgotten { 0 } else { u64::MAX };
        let from_ms = self.write(number).map_or(0, |write| write.span.from_ms);
        Span::new(from_ms, next.unwrap_or(unknown))
    }
}

/// The recorded writes of all lanes.
#[derive(Debug, Default)]
pub(super) struct History {
    lanes: [Lane; LANES],
}

impl History {
    /// Records the first attempt of a lane's next write, and returns its number.
    pub(super) fn send(&mut self, lane: usize, now_ms: u64) -> u64 {
        let lane = &mut self.lanes[lane];
        if lane.writes.len() == WRITES_KEPT {
            lane.writes.pop_front();
            lane.forgotten += 1;
        }
        lane.writes.push_back(Write {
            span: Span::new(now_ms, u64::MAX),
            version: None,
        });
        lane.sent()
    }

    /// Records that a lane's latest write has taken effect.
    pub(super) fn acknowledge(&mut self, lane: usize, now_ms: u64, version: u64) {
        if let Some(write) = self.lanes[lane].writes.back_mut() {
            (write.span.to_ms, write.version) = (now_ms, Some(version));
        }
    }

    pub(super) fn writes(&self) -> u64 {
        self.lanes.iter().map(Lane::sent).sum()
    }

    /// Checks that `rows` has each lane as it was at some time in `span`, and the lanes of one
    /// snapshot as they were at the same time.
    pub(super) fn check(&self, rows: &[Row], span: Span) -> Result<(), String> {
        let mut by_key = BTreeMap::new();
        if let Some(row) = rows
            .iter()
            .find(|row| by_key.insert(&row.key, *row).is_some())
        {
            return Err(format!("{} appears twice", text(&row.key)));
        }
        let mut snapshots = BTreeMap::new();
        for (index, lane) in self.lanes.iter().enumerate() {
            let snapshot = by_key.get(&head(index)).and_then(|row| row.snapshot);
            let number = self.take_lane(index, &mut by_key)?;
            let name = lane_start(index);
            let Some(lifetime) = lane.lifetime(number).overlap(span) else {
                let is_allowed = |number: &u64| lane.lifetime(*number).overlap(span).is_some();
                let allowed = (lane.forgotten..=lane.sent()).filter(is_allowed);
                let (first, last) = (allowed.clone().min(), allowed.max());
                let (first, last) = (first.unwrap_or(0), last.unwrap_or(0));
                return Err(format!(
                    "{name} has {number} writes, but the history allows {first} to {last}"
                ));
            };
            if let Some(snapshot) = snapshot {
                let common = snapshots.entry(snapshot).or_insert(lifetime);
                *common = common.overlap(lifetime).ok_or_else(|| {
                    format!("{name} is from another time than the rest of shard {snapshot}")
                })?;
            }
        }
        match by_key.first_key_value() {
            Some((key, _)) => Err(format!("{} should not exist", text(key))),
            None => Ok(()),
        }
    }

    /// Removes the rows that the lane's head calls for, and returns the head's number.
    fn take_lane(&self, index: usize, rows: &mut BTreeMap<&Bytes, &Row>) -> Result<u64, String> {
        let (lane, head) = (&self.lanes[index], head(index));
        let Some(row) = rows.get(&head) else {
            return Ok(0);
        };
        let number = text(&row.value).parse::<u64>().ok();
        let number = number.filter(|number| (1..=lane.sent()).contains(number));
        let number = number.ok_or_else(|| format!("{} was never written", text(&head)))?;
        let kept = number.saturating_sub(WINDOW) + 1..=number;
        let expected = kept.map(|number| (number, key(index, number), value(index, number)));
        for (written, key, value) in expected.chain([(number, head, row.value.clone())]) {
            let wrong = |why| Err(format!("after write {number}, {} {why}", text(&key)));
            let version = lane.write(written).and_then(|write| write.version);
            match rows.remove(&key) {
                None => return wrong("is missing"),
                Some(row) if row.value != value => return wrong("has a wrong value"),
                Some(row) if version.is_some_and(|version| version != row.version) => {
                    return wrong("has a wrong version");
                }
                Some(_) => {}
            }
        }
        Ok(number)
    }
}

fn text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Write `n` of the lanes 1 and 2 is sent at `10 n`, and acknowledged 2 ms later as version `n`.
    fn history(writes: u64) -> History {
        let mut history = History::default();
        for number in 1..=writes {
            for lane in [1, 2] {
                assert_eq!(history.send(lane, 10 * number), number);
                history.acknowledge(lane, 10 * number + 2, number);
            }
        }
        history
    }

    /// Applies the first `counts` writes of the lanes 1 and 2, except write `lost`.
    fn copy(counts: [u64; 2], lost: u64, snapshot: Option<u64>) -> Vec<Row> {
        let mut rows = BTreeMap::new();
        for (lane, count) in (1..).zip(counts) {
            for version in (1..=count).filter(|number| *number != lost) {
                let Changes { puts, delete } = changes(lane, version);
                rows.extend(puts.map(|(key, value)| (key, (value, version))));
                rows.remove(&delete.unwrap_or_default());
            }
        }
        let row = |(key, (value, version))| Row {
            key,
            value,
            version,
            snapshot,
        };
        rows.into_iter().map(row).collect()
    }

    fn at(ms: u64) -> Span {
        Span::new(ms, ms)
    }

    #[test]
    fn a_copy_has_every_acknowledged_write_and_none_that_was_sent_later() {
        let history = history(500);
        let check = |counts, ms| history.check(&copy(counts, 0, None), at(ms));
        assert_eq!(check([0, 0], 9), Ok(()));
        assert_eq!(check([300, 300], 3005), Ok(()));
        assert_eq!(check([299, 300], 3001), Ok(()));
        let allows =
            |count| format!("copies/01/ has {count} writes, but the history allows 300 to 300");
        for count in [0, 299, 301] {
            assert_eq!(check([count, 300], 3005), Err(allows(count)));
        }
        assert!(
            check([501, 500], 9000)
                .unwrap_err()
                .contains("never written")
        );
    }

    #[test]
    fn any_lost_repeated_or_altered_row_is_found() {
        let history = history(500);
        let check = |rows: &[Row]| history.check(rows, Span::ALWAYS).unwrap_err();
        assert!(check(&copy([500, 500], 450, None)).ends_with("450 is missing"));
        assert!(check(&copy([500, 500], 250, None)).ends_with("050 should not exist"));
        let altered = |change: fn(&mut Vec<Row>)| {
            let mut rows = copy([500, 500], 0, None);
            change(&mut rows);
            check(&rows)
        };
        assert!(altered(|rows| rows.push(rows[7].clone())).ends_with("twice"));
        assert!(altered(|rows| rows[7].value = "x".into()).ends_with("wrong value"));
        assert!(altered(|rows| rows[7].version += 1).ends_with("wrong version"));
    }

    #[test]
    fn the_lanes_of_one_snapshot_are_from_one_time() {
        let history = history(50);
        let check = |counts, snapshot| history.check(&copy(counts, 0, snapshot), Span::ALWAYS);
        assert_eq!(check([10, 20], None), Ok(()));
        assert_eq!(check([10, 11], Some(1)), Ok(()));
        assert!(
            check([10, 12], Some(1))
                .unwrap_err()
                .contains("another time")
        );
    }

    #[test]
    fn a_state_from_before_the_remembered_writes_is_too_old() {
        let writes = WRITES_KEPT as u64 + 300;
        let (history, end) = (history(writes), at(10 * writes + 5));
        assert_eq!(history.check(&copy([writes; 2], 0, None), end), Ok(()));
        assert!(history.check(&copy([100, writes], 0, None), end).is_err());
    }
}
