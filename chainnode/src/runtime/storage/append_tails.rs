//! Repairs a lost value to which clients keep appending.
//!
//! Such a value changes while a peer's row travels, so that row can never be stored as it is. But
//! appends leave the start of a value alone. The apply thread therefore collects the appended bytes,
//! the *tail*, a repair supplies the bytes before them, and the next append stores the entire value.
//! If no append follows, the ordinary repair succeeds. Dropping a tail only costs another attempt.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::limits;
use catena_proto::message::StateRow;
use catena_proto::record::AppendDelta;
use parking_lot::Mutex;

use crate::engine::Engine;

/// The memory of all tails, beyond which others make room for the one that has grown.
const BYTES_MAX: usize = 4 * limits::VALUE_BYTES_MAX;

/// The end of a value, from consecutive appends.
#[derive(Debug)]
struct Tail {
    /// The positions of the first and the latest append.
    first: Seq,
    last: Seq,
    /// The length of the value before `bytes`.
    missing_bytes: usize,
    bytes: Vec<u8>,
}

impl Tail {
    const fn memory_bytes(&self, key: &[u8]) -> usize {
        size_of::<(Bytes, Self)>() + key.len() + self.bytes.len()
    }
}

#[derive(Debug, Default)]
struct Tails {
    by_key: BTreeMap<Bytes, Tail>,
    bytes: usize,
}

impl Tails {
    fn take(&mut self, key: &[u8]) -> Option<Tail> {
        let tail = self.by_key.remove(key)?;
        self.bytes -= tail.memory_bytes(key);
        Some(tail)
    }

    fn put(&mut self, key: &[u8], tail: Tail) {
        self.bytes += tail.memory_bytes(key);
        // Repairs go in key order, so the last tails are needed last.
        while self.bytes > BYTES_MAX
            && let Some((other, dropped)) = self.by_key.pop_last()
        {
            self.bytes -= dropped.memory_bytes(&other);
        }
        // A slice would keep the record's network frame alive.
        self.by_key.insert(Bytes::copy_from_slice(key), tail);
    }
}

/// The tails of a node's lost values.
#[derive(Debug, Default)]
pub(crate) struct AppendTails(Mutex<Tails>);

impl AppendTails {
    /// Records the append at `seq`, whose base is lost. Returns the new value if all of it is known.
    pub(crate) fn add(&self, key: &[u8], seq: Seq, delta: &AppendDelta) -> Option<Bytes> {
        let (mut tails, base_bytes) = (self.0.lock(), delta.base_bytes as usize);
        let is_base = |tail: &Tail| {
            tail.last == delta.base && tail.missing_bytes + tail.bytes.len() == base_bytes
        };
        let mut tail = tails.take(key).filter(is_base).unwrap_or(Tail {
            first: seq,
            last: seq,
            missing_bytes: base_bytes,
            bytes: Vec::new(),
        });
        tail.last = seq;
        tail.bytes.extend_from_slice(&delta.suffix);
        if tail.missing_bytes == 0 {
            return Some(tail.bytes.into());
        }
        tails.put(key, tail);
        None
    }

    /// Returns true if a peer's row could complete the key's value.
    pub(crate) fn lacks_start(&self, key: &[u8]) -> bool {
        let tails = self.0.lock();
        tails
            .by_key
            .get(key)
            .is_some_and(|tail| tail.missing_bytes > 0)
    }

    /// Supplies rows that were requested when [`Engine::wipes`] was `wipes`. After a later wipe,
    /// their versions may be those of another history.
    pub(crate) fn supply_fetched(&self, rows: &[StateRow], engine: &dyn Engine, wipes: u64) {
        for row in rows.iter().take_while(|_| engine.wipes() == wipes) {
            self.supply(row);
        }
    }

    /// Takes the start of a value from a peer's row, if that resulted from one of the tail's appends.
    fn supply(&self, row: &StateRow) {
        let mut tails = self.0.lock();
        let Some(mut tail) = tails.take(&row.key) else {
            return;
        };
        if (tail.first..=tail.last).contains(&row.version)
            && let Some((start, rest)) = row.value.split_at_checked(tail.missing_bytes)
            && tail.bytes.starts_with(rest)
        {
            (tail.missing_bytes, tail.bytes) = (0, [start, &tail.bytes].concat());
        }
        tails.put(&row.key, tail);
    }

    /// Drops the tails of wiped keys, whose positions may now belong to other records.
    pub(crate) fn forget(&self, range: &KeyRange) {
        let mut tails = self.0.lock();
        let wiped = tails.by_key.keys().filter(|key| range.contains(key));
        for key in Vec::from_iter(wiped.cloned()) {
            tails.take(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::ShardId;

    use super::*;
    use crate::engine::Progress;
    use crate::engine::open::{EngineKind, EngineOptions, open};

    /// Appends a byte to the value of version `seq - 1`, which has that many bytes.
    fn append(tails: &AppendTails, seq: u8) -> Option<Bytes> {
        let delta = AppendDelta {
            base: Seq::new(u64::from(seq - 1)),
            base_bytes: u32::from(seq - 1),
            suffix: vec![seq].into(),
        };
        tails.add(b"k", Seq::new(seq.into()), &delta)
    }

    fn row(version: u8) -> StateRow {
        StateRow {
            key: "k".into(),
            value: (1..=version).collect(),
            version: Seq::new(version.into()),
            expires: None,
        }
    }

    #[test]
    fn only_a_row_from_among_consecutive_appends_completes_the_value() {
        for version in 1..12 {
            // The record at 5 is not an append, and may have replaced the value.
            let tails = AppendTails::default();
            for seq in [3, 4, 6, 7, 8] {
                assert_eq!(append(&tails, seq), None);
            }
            tails.supply(&row(version));
            let expected = (6..=8).contains(&version).then(|| row(9).value);
            assert_eq!(append(&tails, 9), expected, "{version}");
        }
    }

    #[test]
    fn a_row_that_was_requested_before_a_wipe_completes_no_value() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = open(EngineKind::Memory, dir.path(), EngineOptions::default());
        let (engine, tails) = (engine.expect("an engine"), AppendTails::default());
        let before = engine.wipes();
        let wiped = engine.wipe(ShardId::new(1), &KeyRange::all(), Progress::default());
        wiped.expect("wiped");
        append(&tails, 3);
        tails.supply_fetched(&[row(3)], &*engine, before);
        assert_eq!(append(&tails, 4), None);
        tails.supply_fetched(&[row(3)], &*engine, engine.wipes());
        assert_eq!(append(&tails, 5), Some(row(5).value));
    }

    #[test]
    fn tails_have_bounded_memory_and_end_with_a_wipe() {
        let tails = AppendTails::default();
        let delta = AppendDelta {
            base: Seq::new(1),
            base_bytes: 1,
            suffix: vec![0; BYTES_MAX / 8].into(),
        };
        for key in 0..20 {
            tails.add(&[key], Seq::new(2), &delta);
        }
        assert_eq!(tails.0.lock().by_key.len(), 7);
        tails.forget(&KeyRange::all());
        assert_eq!(tails.0.lock().bytes, 0);
    }
}
