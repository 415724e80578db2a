//! Measurement of a key range: a bounded read of its rows, completed from the store's sample. The
//! samples of prefixes are refined in the same way, by reading rows while writes go on.

use std::ops::ControlFlow;

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::load::SizeProfile;

use super::{StoreEngine, span_of};
use crate::engine::lsm::row_bytes;
use crate::engine::prefix_sample::{PrefixSizes, Step, StepRows};
use crate::engine::store::{Reads, Space, Span, Store};
use crate::engine::{EngineError, PageLimit, blocking, rows};
use crate::space::quota::Limit;
use crate::space::quota::sampling::Reading;

/// See [`super::Engine::estimate_size`].
pub(super) fn estimate(store: &impl Store, range: &KeyRange) -> SizeProfile {
    SizeProfile::of_rows(&store.sampled_rows(span_of(range)), false)
}

/// See [`super::Engine::measure_size`].
pub(super) fn measure(
    store: &impl Store,
    range: &KeyRange,
    limit: PageLimit,
) -> Result<SizeProfile, EngineError> {
    blocking::may_block();
    let (estimate, bytes_max) = (estimate(store, range), limit.bytes as u64);
    // A read of less than half of the range would hardly improve the estimate.
    if estimate.bytes / 2 > bytes_max {
        return Ok(estimate);
    }
    let (mut rows, mut bytes, mut unread) = (Vec::new(), 0, None);
    let mut visit = |key: Bytes, row: Bytes| {
        if rows.len() >= limit.rows || bytes >= bytes_max {
            unread = Some(key);
            return Ok(ControlFlow::Break(()));
        }
        let size = row_bytes(&key, row.len());
        bytes += size;
        rows.push((key, size));
        Ok(ControlFlow::Continue(()))
    };
    let (snapshot, span) = (store.snapshot(), span_of(range));
    let tombstone = snapshot.walk_step(Space::Rows, span, false, limit.rows, &mut visit)?;
    let unread = unread.or_else(|| tombstone.map(|key| key_after(&key)));
    if let Some(start) = &unread {
        rows.extend(store.sampled_rows(Span { start, ..span }));
    }
    Ok(SizeProfile::of_rows(&rows, unread.is_none()))
}

/// The rows, the tombstones and the bytes after which a step ends: a few milliseconds of work.
const STEP_ROWS_MAX: usize = 4096;
const STEP_BYTES_MAX: u64 = 4 << 20;

impl<S: Store> PrefixSizes for StoreEngine<S> {
    fn track(&self, limits: &[Limit], seed: u64) -> bool {
        self.store
            .row_sample()
            .is_some_and(|sample| sample.track(limits, seed))
    }

    fn reading(&self, prefix: &[u8], range: &KeyRange) -> Option<Reading> {
        self.store
            .row_sample()?
            .with_prefix(prefix, |checked| checked.sample.reading(range))
    }

    fn refine(&self) -> Result<bool, EngineError> {
        blocking::may_block();
        // A commit changes the sample before its rows are visible.
        let writer = self.writer.lock();
        let begun = self
            .store
            .row_sample()
            .and_then(|sample| Some((sample, sample.begin_step()?)));
        drop(writer);
        let Some((sample, (step, is_check))) = begun else {
            return Ok(false);
        };
        let mut read = StepRows::default();
        let result = read_step(&self.store.snapshot(), &step, &mut read);
        // Only the sample that has begun the step takes the rows. It may have changed its role since.
        sample.with_prefix(&step.prefix, |checked| {
            for sample in checked.both() {
                sample.finish_step(&read);
            }
        });
        result.map(|()| !is_check)
    }
}

fn read_step(snapshot: &impl Reads, step: &Step, read: &mut StepRows) -> Result<(), EngineError> {
    if let Some(keys) = &step.keys {
        for key in keys {
            let row = snapshot.get(Space::Rows, key)?;
            read.sizes
                .push((key.clone(), row.map_or(0, |row| step.size_of(key, &row))));
        }
        read.next = keys.last().map(|key| key_after(key));
        return Ok(());
    }
    let mut bytes = 0;
    let mut visit = |key: Bytes, row: Bytes| {
        if read.sizes.len() >= STEP_ROWS_MAX || bytes >= STEP_BYTES_MAX {
            read.next = Some(key);
            return Ok(ControlFlow::Break(()));
        }
        let row_bytes = rows::data_bytes(&key, &row);
        bytes += row_bytes;
        read.sizes.push((key, row_bytes));
        Ok(ControlFlow::Continue(()))
    };
    let span = span_of(&step.range);
    if let Some(tombstone) =
        snapshot.walk_step(Space::Rows, span, false, STEP_ROWS_MAX, &mut visit)?
    {
        read.next = Some(key_after(&tombstone));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::BytesMut;
    use catena_proto::ids::Seq;
    use catena_proto::quota::Policy;

    use super::*;
    use crate::engine::row_sample::RowSample;
    use crate::engine::store::Visit;
    use crate::engine::store_engine::transfer::tests::{
        Lsm, SHARD, new_engine, open, pack, range, rows_of, write,
    };
    use crate::engine::{Engine, Progress, StoredRow};
    use crate::space::quota::sampling::{DURABLE_UNIT_BYTES, hash_of};

    fn limits(bytes: u64) -> [Limit; 1] {
        [Limit {
            prefix: "key-".into(),
            bytes,
            policy: Policy::Refuse,
        }]
    }

    /// Returns a finished reading under a limit, and the true size.
    fn measure(engine: &Lsm, bytes: u64) -> (Reading, u64) {
        let (keys, limits) = (KeyRange::prefix("key-".into()), limits(bytes));
        let mut seeds = catena_proto::rng::Rng::new(bytes);
        while engine.track(&limits, seeds.next_u64()) {
            engine.refine().expect("readable");
        }
        let rows = rows_of(engine, &keys).into_iter();
        let sizes = rows.map(|(key, row)| (key.len() + row.value.len()) as u64);
        (
            engine.reading(b"key-", &keys).expect("tracked"),
            sizes.sum(),
        )
    }

    #[test]
    fn the_estimate_follows_writes_transfers_wipes_and_restarts() {
        let check = |engine: &Lsm, limit: u64| {
            let (reading, bytes) = measure(engine, limit);
            assert!(
                reading.bytes.abs_diff(bytes) < bytes.max(limit) / 15,
                "{} for {bytes}",
                reading.bytes
            );
            assert!(!reading.is_rough && reading.weights.len() < 17_000);
        };
        let ((dir, source), (_target_dir, target)) = (new_engine(), new_engine());
        for (keys, items) in [
            (0..30_000, 4),
            (0..20_000, 1),
            (0..8, 10_000),
            (4..25_000, 0),
        ] {
            write(&source, keys, items);
            check(&source, 2 << 20);
        }
        check(&target, 1 << 20);
        let chunks = pack(&source, &KeyRange::all());
        target
            .ingest(SHARD, &chunks, &Progress::default())
            .expect("ingested");
        check(&target, 1 << 20);
        target
            .wipe(SHARD, &range(0, 27_000), Progress::default())
            .expect("wiped");
        check(&target, 1 << 20);
        source.flush().expect("flushed");
        drop(source);
        let reopened = open(&dir);
        check(&reopened, 1 << 10);
        for items in [0, 1] {
            write(&reopened, 0..30_000, items);
            check(&reopened, 1 << 10);
        }
    }

    #[test]
    fn keys_that_avoid_the_public_sample_count_also_after_a_restart() {
        let (limit, (_dir, engine)) = (4 << 20, new_engine());
        measure(&engine, limit);
        write(&engine, 0..20_000, 4);
        let sampled = measure(&engine, limit).0.weights;
        for (no, (key, _)) in (0..).zip(rows_of(&engine, &KeyRange::all())) {
            if sampled.contains_key(&hash_of(&key)) {
                write(&engine, no..no + 1, 0);
            }
        }
        for (limit, is_forgotten) in [(limit, false), (limit / 4, false), (limit, true)] {
            if is_forgotten {
                engine.track(&[], 0);
            }
            let (reading, bytes) = measure(&engine, limit);
            assert!(
                reading.bytes.abs_diff(bytes) < bytes / 10,
                "{} for {bytes}",
                reading.bytes
            );
        }
    }

    #[test]
    fn a_small_prefix_keeps_its_size_under_a_high_limit_and_grows_without_a_read() {
        let (_dir, engine) = new_engine();
        write(&engine, 0..1000, 4);
        for limit in [1 << 40, 1 << 20, 1 << 30] {
            let (reading, bytes) = measure(&engine, limit);
            assert!(reading.bytes.abs_diff(bytes) < bytes / 10, "{limit}");
        }
        write(&engine, 0..40_000, 20);
        assert!(!engine.track(&limits(1 << 31), 0), "no row is rough");
        let (reading, bytes) = measure(&engine, 1 << 31);
        assert!(reading.bytes.abs_diff(bytes) < bytes / 15 && reading.weights.len() < 17_000);
    }

    #[test]
    fn keys_that_avoid_the_public_sample_gain_less_than_a_tenth() {
        let (limit, (_dir, engine)) = (1 << 20, new_engine());
        write(&engine, 0..30_000, 4);
        let sampled = measure(&engine, limit).0.weights;
        // Deleting only sampled keys hides 11% of the others.
        for (no, (key, _)) in (0..3600).zip(rows_of(&engine, &KeyRange::all())) {
            if sampled.contains_key(&hash_of(&key)) {
                write(&engine, no..no + 1, 0);
            }
        }
        let (reading, bytes) = measure(&engine, limit);
        assert!(bytes < reading.bytes + reading.bytes / 10, "{bytes}");
    }

    /// A state of equal rows that takes no memory, and counts those that walks read.
    struct ManyRows {
        count: u32,
        row: Bytes,
        walked: Cell<u32>,
    }

    impl ManyRows {
        fn key(no: u32) -> [u8; 8] {
            let [a, b, c, d] = no.to_be_bytes();
            [b'k', b'e', b'y', b'-', a, b, c, d]
        }

        /// Returns the rows, and the sample with which a store that has them starts.
        fn with_sample(count: u32, value_bytes: usize) -> (Self, RowSample) {
            let (mut row, sample) = (BytesMut::new(), RowSample::default());
            let stored = StoredRow {
                value: vec![0; value_bytes].into(),
                version: Seq::new(1),
                expires: None,
            };
            rows::put_row(&mut row, &Self::key(0), &stored);
            let bytes = row_bytes(&Self::key(0), row.len());
            let keys = (0..count).map(Self::key);
            let sampled = keys.filter(|key| hash_of(key) % DURABLE_UNIT_BYTES < bytes);
            let weighted = sampled.map(|key| (Bytes::copy_from_slice(&key), DURABLE_UNIT_BYTES));
            sample.extend(Span::ALL, weighted.collect());
            let (row, walked) = (row.freeze(), Cell::new(0));
            (Self { count, row, walked }, sample)
        }
    }

    impl Reads for ManyRows {
        fn get(&self, _: Space, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
            Ok(Some(self.row.clone()))
        }

        fn walk(
            &self,
            _: Space,
            span: Span<'_>,
            _: bool,
            visit: Visit<'_>,
        ) -> Result<(), EngineError> {
            for no in span.start[4..].try_into().map_or(0, u32::from_be_bytes)..self.count {
                self.walked.update(|walked| walked + 1);
                if visit(Bytes::copy_from_slice(&Self::key(no)), self.row.clone())?.is_break() {
                    break;
                }
            }
            Ok(())
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_large_prefix_is_known_within_a_tenth_before_its_rows_are_read() {
        // The second prefix has too few keys in the durable sample.
        for (count, walked_percent) in [(4_000_000, 0..=0), (600_000, 50..=100)] {
            let (state, sample) = ManyRows::with_sample(count, 100);
            let bytes = u64::from(count) * 108;
            sample.track(&limits(bytes), 0);
            let reading = loop {
                let (step, _) = sample.begin_step().expect("rows are rough");
                let mut read = StepRows::default();
                read_step(&state, &step, &mut read).expect("readable");
                let reading = sample.with_prefix(b"key-", |checked| {
                    checked.sample.finish_step(&read);
                    checked.sample.reading(&KeyRange::all())
                });
                if let Some(reading) = reading.filter(|reading| !reading.is_rough) {
                    break reading;
                }
            };
            let walked = state.walked.get().div_ceil(count / 100);
            assert!(walked_percent.contains(&walked), "{walked}% of {count}");
            let estimate = reading.bytes;
            assert!(estimate.abs_diff(bytes) < bytes / 10, "{estimate}, {bytes}");
        }
    }

    #[test]
    fn a_sample_of_old_rows_equals_one_that_saw_them_written() {
        for limit in [16 << 20, 1 << 29, 1 << 30, 1 << 32] {
            let (_dir, engine) = new_engine();
            measure(&engine, limit);
            write(&engine, 0..20_000, 20);
            let followed = measure(&engine, limit).0.weights;
            engine.track(&[], 0);
            assert!(!followed.is_empty() && followed == measure(&engine, limit).0.weights);
        }
    }
}
