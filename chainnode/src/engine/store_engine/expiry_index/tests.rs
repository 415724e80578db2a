//! Counts the work of expiry: the head's schedule and the garbage collector over a real index.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use catena_proto::limits::EXPIRY_BATCH_KEYS_MAX;
use catena_proto::record::{Effect, NewValue};

use super::*;
use crate::engine::index_gc::{IndexGc, garbage_weight};
use crate::engine::memory::MemoryStore;
use crate::engine::{Batch, Engine, Progress, RowChange, StoredRow};
use crate::replica::ExpirySchedule;

const SHARD: ShardId = ShardId::new(1);
const N: usize = 10_000;
/// Records that are logged and not applied, as between two batches of the apply thread.
const APPLY_LAG: usize = 8;
/// A TTL whose deadline the head does not remember.
const LONG: u64 = 60_000;

/// A store or snapshot that counts the index entries and rows that it returns.
struct Counted<T>(T, Arc<AtomicUsize>);

impl<S: Store> Store for Counted<S> {
    type Snapshot<'a>
        = Counted<S::Snapshot<'a>>
    where
        S: 'a;

    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(space, key)
    }

    fn snapshot(&self) -> Self::Snapshot<'_> {
        Counted(self.0.snapshot(), Arc::clone(&self.1))
    }

    fn commit(&self, changes: ChangeList) -> Result<(), EngineError> {
        self.0.commit(changes)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.0.flush()
    }
}

impl<R: Reads> Reads for Counted<R> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(space, key)
    }

    fn walk(
        &self,
        space: Space,
        span: Span<'_>,
        reverse: bool,
        visit: &mut dyn FnMut(Bytes, Bytes) -> Result<ControlFlow<()>, EngineError>,
    ) -> Result<(), EngineError> {
        self.0.walk(space, span, reverse, &mut |key, raw| {
            self.1.fetch_add(1, Ordering::Relaxed);
            visit(key, raw)
        })
    }
}

/// A head with its engine, where each search takes one millisecond.
struct Head {
    engine: StoreEngine<Counted<MemoryStore>>,
    schedule: ExpirySchedule,
    gc: IndexGc,
    now: LogTime,
    last: Seq,
    applied: Seq,
    unapplied: VecDeque<Batch>,
    expired: BTreeSet<Bytes>,
}

impl Head {
    fn new() -> Self {
        let store = Counted(MemoryStore::default(), Arc::default());
        Self {
            engine: StoreEngine::open(store, None).expect("a new store opens"),
            schedule: ExpirySchedule::new(Seq::ZERO, LogTime::ZERO),
            gc: IndexGc::default(),
            now: LogTime::ZERO,
            last: Seq::ZERO,
            applied: Seq::ZERO,
            unapplied: VecDeque::new(),
            expired: BTreeSet::new(),
        }
    }

    fn take_visits(&self) -> usize {
        self.engine.store.1.swap(0, Ordering::Relaxed)
    }

    fn log(&mut self, effects: impl Iterator<Item = Effect>) {
        self.last = self.last.next();
        let mut rows = Vec::new();
        for effect in effects {
            self.gc.add_garbage(garbage_weight(&effect));
            let (key, seq, expires) = (effect.key, self.last, effect.expires);
            let row = StoredRow {
                value: Bytes::new(),
                version: seq,
                expires,
            };
            let row = (!effect.value.is_gone()).then_some(row);
            if let Some(expires) = row.as_ref().and(expires) {
                self.schedule.note(seq, self.now, expires);
            }
            rows.push(RowChange { key, row, seq });
        }
        let progress = Progress {
            applied: self.last,
            log_time: self.now,
            ..Progress::default()
        };
        self.unapplied.push_back(Batch {
            rows,
            progress,
            ..Batch::default()
        });
    }

    fn apply_all_but(&mut self, records: usize) {
        while self.unapplied.len() > records {
            let batch = self.unapplied.pop_front().expect("the queue is not empty");
            self.applied = batch.progress.applied;
            self.engine.apply(SHARD, batch).expect("a batch");
        }
    }

    fn write(&mut self, name: &str, count: usize, value: &NewValue, ttl_ms: Option<u64>) {
        let expires = ttl_ms.map(|ms| self.now.plus_ms(ms));
        self.log((0..count).map(|no| Effect {
            key: key(name, no),
            value: value.clone(),
            expires,
        }));
        self.apply_all_but(0);
    }

    fn put(&mut self, name: &str, count: usize, ttl_ms: u64) {
        self.write(name, count, &NewValue::Whole(Bytes::new()), Some(ttl_ms));
    }

    fn wait(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
    }

    /// Runs one search and logs its record. Returns false if there was nothing to search.
    fn search(&mut self) -> bool {
        self.wait(1);
        let Some(search) = self.schedule.start(self.now, self.applied) else {
            return false;
        };
        let found = self
            .engine
            .search_expiry_index(SHARD, &search)
            .expect("a search");
        self.schedule.finish(found.rest, found.next);
        let mut effects = Vec::new();
        for (key, _, expires) in found.keys {
            assert!(expires <= self.now, "{key:?} expires early");
            if self.expired.insert(key.clone()) {
                effects.push(Effect {
                    key,
                    value: NewValue::Gone,
                    expires: Some(expires),
                });
            }
        }
        self.log(effects.into_iter());
        self.apply_all_but(APPLY_LAG);
        true
    }

    fn searches_until_expired(&mut self, name: &str) -> usize {
        let found = (1..10_000).find(|_| {
            self.search();
            self.expired.contains(&key(name, 0))
        });
        found.expect("the key expires")
    }

    fn collect(&mut self) {
        self.apply_all_but(0);
        while self.gc.step(&self.engine, SHARD).expect("a step").more {}
    }

    fn index_entries(&self) -> usize {
        let snapshot = self.engine.store.0.snapshot();
        let index = Index {
            reads: snapshot,
            shard: SHARD,
        };
        let all = ExpiryPosition::default()..ExpiryPosition::first_at(LogTime::new(u64::MAX));
        index
            .chunk(&all, false, usize::MAX)
            .expect("a walk")
            .entries
            .len()
    }
}

fn key(name: &str, no: usize) -> Bytes {
    format!("{name}/{no:07}").into()
}

#[test]
#[ignore = "slow"]
fn expiring_n_keys_visits_a_constant_number_of_entries_and_rows_for_each() {
    for (count, ttl_ms) in [(N, LONG), (10 * N, LONG), (N, 1000), (10 * N, 1000)] {
        let mut head = Head::new();
        head.put("bulk", count, ttl_ms);
        head.collect();
        head.wait(ttl_ms);
        head.take_visits();
        while head.search() {
            let visits = head.engine.store.1.load(Ordering::Relaxed);
            assert!(visits <= 10 * count, "{visits} visits for {count} keys");
            head.gc.step(&head.engine, SHARD).expect("a step");
        }
        head.collect();
        let visits = head.take_visits();
        println!("{count} keys with a TTL of {ttl_ms} ms: {visits} visits");
        // An entry and a row, by the head and by the collector, and some overlap of searches.
        assert!(visits <= 6 * count, "{visits} visits for {count} keys");
        assert_eq!((head.expired.len(), head.index_entries()), (count, 0));
    }
}

#[test]
fn one_search_is_bounded_however_many_entries_are_stale() {
    let mut head = Head::new();
    head.put("bulk", 10 * N, LONG);
    head.write("bulk", 10 * N, &NewValue::Gone, None);
    head.wait(LONG);
    head.take_visits();
    while head.search() {
        assert!(head.take_visits() <= 2 * ENTRIES_MAX + 2);
    }
    assert_eq!((head.expired.len(), head.index_entries()), (0, 0));
}

#[test]
#[ignore = "slow"]
fn a_key_that_falls_due_behind_a_backlog_of_live_or_stale_entries_expires_at_once() {
    for (count, is_stale) in [(N, false), (10 * N, false), (N, true), (10 * N, true)] {
        let mut head = Head::new();
        head.put("bulk", count, LONG);
        head.put("late", 1, LONG + 3);
        if is_stale {
            head.put("bulk", count, 10 * LONG);
        }
        head.wait(LONG);
        assert!(
            head.searches_until_expired("late") <= 5,
            "{count} {is_stale}"
        );
    }
}

#[test]
fn a_short_ttl_expires_at_once_in_the_middle_of_a_backlog() {
    for count in [N, 10 * N] {
        let mut head = Head::new();
        head.put("before", count, 5000);
        head.put("after", count, 5002);
        head.wait(4001);
        head.put("short", 1, 1000);
        head.wait(1100);
        assert!(head.searches_until_expired("short") <= 3, "{count}");
    }
}

#[test]
fn the_oldest_keys_expire_while_more_fall_due_than_the_head_can_remove() {
    let mut head = Head::new();
    head.put("old", 3 * EXPIRY_BATCH_KEYS_MAX, 10);
    for ms in 0..20 {
        head.put(&format!("new{ms}"), 2 * EXPIRY_BATCH_KEYS_MAX, 11 + ms);
    }
    head.wait(10);
    for _ in 0..12 {
        head.search();
    }
    assert!((0..3 * EXPIRY_BATCH_KEYS_MAX).all(|no| head.expired.contains(&key("old", no))));
}

#[test]
fn a_key_that_is_due_before_it_is_applied_is_not_passed_over() {
    let mut head = Head::new();
    head.put("other", 1, 20);
    let expires = Some(LogTime::new(10));
    let value = NewValue::Whole(Bytes::new());
    head.log(std::iter::once(Effect {
        key: key("tiny", 0),
        value,
        expires,
    }));
    head.wait(100);
    while head.search() {}
    head.apply_all_but(0);
    assert_eq!(head.searches_until_expired("tiny"), 1);
}

#[test]
fn a_row_that_is_repaired_after_its_deadline_expires() {
    let mut head = Head::new();
    head.put("row", 1, 10);
    let (store, key) = (&head.engine.store, key("row", 0));
    let intact = store
        .get(Space::Rows, &key)
        .expect("a read")
        .expect("a row");
    let set = |head: &Head, raw: &[u8]| {
        let mut changes = ChangeList::default();
        changes.raw(Space::Rows, &key, Some(raw));
        changes.commit_to(&head.engine.store).expect("a commit");
    };
    set(&head, b"corrupt");
    head.wait(100);
    while head.search() {}
    assert!(head.expired.is_empty());
    set(&head, &intact);
    head.wait(10_000);
    while head.search() {}
    assert!(head.expired.contains(&key));
}

#[test]
fn stale_entries_with_distant_deadlines_or_behind_live_ones_are_collected_in_linear_work() {
    for count in [N / 10, N] {
        let mut head = Head::new();
        // No head removes this key, so it blocks the cursor that follows expiry.
        head.put("overdue", 1, 1);
        let rounds = 12;
        for _ in 0..rounds {
            head.wait(10);
            head.put("session", count, LONG);
            head.collect();
            assert!(head.index_entries() <= 3 * count + 1);
        }
        let visits = head.take_visits();
        assert!(
            visits <= 4 * rounds * count,
            "{visits} visits for {count} keys"
        );
        head.write("session", count, &NewValue::Gone, None);
        head.collect();
        assert_eq!(head.index_entries(), 1);
    }
}
