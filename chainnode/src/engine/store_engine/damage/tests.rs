//! Copies of engines with corrupt tables, and the reads and repairs of their damaged ranges.
#![allow(
    clippy::disallowed_methods,
    reason = "tests: corrupt the engine's files"
)]

use std::fs;
use std::path::PathBuf;

use catena_proto::ids::LogTime;
use catena_proto::salvage::DAMAGED_RANGES_MAX;
use tempfile::TempDir;

use super::*;
use crate::engine::memory::MemoryStore;
use crate::engine::store::SURVEY_KEYS_MAX;
use crate::engine::store_engine::transfer::tests::{
    EVERYTHING, Lsm, SHARD, key, new_engine, open, range, rows_of, write,
};
use crate::engine::{Batch, PageLimit, StoredRow};

const KEYS: u64 = 1500;
const CHUNK: PageLimit = PageLimit {
    rows: 400,
    bytes: usize::MAX,
};

type Rows = Vec<(Bytes, StoredRow)>;

pub(super) fn tables(dir: &TempDir) -> Vec<PathBuf> {
    let files = fs::read_dir(dir.path()).expect("a directory").flatten();
    let tables = files.filter(|file| file.file_name().len() == 16);
    tables.map(|file| file.path()).collect()
}

/// Flips a bit at the offset that `choose` picks from those of the filter, the leaves, the root, the
/// dictionaries and the footer.
pub(super) fn flip(table: &std::path::Path, choose: impl FnOnce([usize; 5]) -> usize) {
    let mut bytes = fs::read(table).expect("a table");
    let mut offsets = [bytes.len() - 24; 5];
    let (footer, _) = bytes[bytes.len() - 24..].as_chunks();
    for (offset, number) in offsets[..4].iter_mut().zip(footer) {
        *offset = u32::from_le_bytes(*number) as usize;
    }
    bytes[choose(offsets)] ^= 4;
    fs::write(table, bytes).expect("written");
}

/// Returns an engine and its true rows. A newer table overwrites every second row and deletes some
/// others, and has a corrupt block at this percentage of its data.
fn corrupt_source(percent: usize) -> (TempDir, Lsm, Rows) {
    let (dir, engine) = new_engine();
    write(&engine, 0..KEYS, 3);
    engine.flush().expect("flushed");
    let older = tables(&dir);
    write(&engine, (0..KEYS).step_by(2), 4);
    write(&engine, (1..KEYS).step_by(10), 0);
    engine.flush().expect("flushed");
    let rows = rows_of(&engine, &KeyRange::all());
    drop(engine);
    let newer = tables(&dir)
        .into_iter()
        .find(|table| !older.contains(table));
    flip(&newer.expect("a table"), |[data_end, ..]| {
        data_end * percent / 100
    });
    let engine = open(&dir);
    (dir, engine, rows)
}

fn salvage(engine: &dyn Engine, range: &KeyRange, limit: PageLimit) -> Salvage {
    engine
        .view()
        .expect("a view")
        .salvage(range, limit)
        .expect("salvaged")
}

fn transfer(source: &dyn Engine, target: &dyn Engine) {
    let mut next = Some(Bytes::new());
    while let Some(start) = next {
        let chunk = salvage(source, &KeyRange { start, end: None }, CHUNK);
        assert!(chunk.damaged.len() < DAMAGED_RANGES_MAX);
        target.mark_damaged(&chunk.damaged).expect("marked");
        let batch = Batch {
            rows: chunk.rows.iter().map(RowChange::copy_of).collect(),
            ..Batch::default()
        };
        target.apply(SHARD, batch).expect("applied");
        next = chunk.covered.end;
    }
}

fn repair(engine: &dyn Engine, from: &Salvage) {
    let outcome = engine.repair_range(SHARD, from, Seq::ZERO, engine.wipes());
    assert_eq!(outcome.ok(), Some(RepairOutcome::Done));
}

/// Leaves placeholders, which read like corrupt rows.
fn append_without_base(engine: &dyn Engine, keys: &[u64], seq: u64) {
    let mut batch = Batch::default();
    batch.progress.applied = Seq::new(seq);
    batch
        .unknown
        .extend(keys.iter().map(|no| (key(*no), Seq::new(seq))));
    engine.apply(SHARD, batch).expect("applied");
}

/// Returns the keys whose reads fail, and checks that all others are right.
fn refused(engine: &dyn Engine, rows: &Rows) -> Vec<u64> {
    let view = engine.view().expect("a view");
    let is_refused = |no: &u64| {
        let key = key(*no);
        let at = rows.binary_search_by(|(other, _)| other.cmp(&key));
        let right = at.ok().map(|at| &rows[at].1);
        let reads = [
            engine.get_cached(&key),
            engine.get(&key).ok(),
            view.get(&key).ok(),
        ];
        assert!(
            reads.iter().flatten().all(|row| row.as_ref() == right),
            "{no}"
        );
        reads[1].is_none()
    };
    (0..KEYS).filter(is_refused).collect()
}

#[test]
fn a_copy_refuses_just_the_keys_that_its_source_has_lost_and_keeps_doing_so() {
    let ((_source_dir, source, rows), (dir, copy)) = (corrupt_source(50), new_engine());
    let lost = refused(&source, &rows);
    assert!((5..30).contains(&lost.len()), "{lost:?}");
    // The row cache remembers this.
    assert_eq!(copy.get(&key(lost[0])).ok(), Some(None));
    transfer(&source, &copy);
    assert_eq!(refused(&copy, &rows), lost);

    let (child, keys) = (ShardId::new(2), range(lost[2], KEYS));
    copy.split(SHARD, Batch::default(), child, &keys)
        .expect("split");
    copy.compact(&mut |_| ControlFlow::Continue(()))
        .expect("compacted");
    drop(copy);
    let copy = open(&dir);
    assert_eq!(refused(&copy, &rows), lost);

    let further = StoreEngine::open(MemoryStore::default(), None).expect("an engine");
    transfer(&copy, &further);
    for damaged in further.damaged_ranges(&KeyRange::all()) {
        repair(&further, &salvage(&source, &damaged, EVERYTHING));
    }
    assert_eq!(refused(&further, &rows), lost);

    copy.wipe(child, &keys, crate::engine::Progress::default())
        .expect("wiped");
    assert!(copy.get(&key(lost[1])).is_err() && copy.damaged_ranges(&keys).is_empty());
}

#[test]
fn a_scan_fails_once_it_reaches_a_damaged_range() {
    let (_dir, engine) = new_engine();
    write(&engine, (0..500).chain(510..1000), 1);
    engine.mark_damaged(&[range(500, 510)]).expect("marked");
    let (view, all) = (engine.view().expect("a view"), KeyRange::all());
    for (keys, limit, is_served) in [
        (&all, CHUNK, true),
        (&all, EVERYTHING, false),
        (&range(0, 500), EVERYTHING, true),
        (&range(502, 504), CHUNK, false),
    ] {
        for reverse in [false, true] {
            assert_eq!(view.page(keys, limit, reverse).is_ok(), is_served);
            assert_eq!(view.page_step(keys, limit, reverse, 9).is_ok(), is_served);
            assert_eq!(view.key_step(keys, limit, reverse, 9).is_ok(), is_served);
        }
    }
    assert!(view.pack(&all, u64::MAX).is_err() && view.pack(&all, 1000).is_ok());
}

#[test]
fn a_peer_that_is_corrupt_elsewhere_repairs_a_range_and_undoes_no_later_write() {
    let ((_source_dir, source, mut rows), (dir, copy)) = (corrupt_source(50), new_engine());
    let (_peer_dir, peer, _) = corrupt_source(70);
    transfer(&source, &copy);
    let mut lost = refused(&copy, &rows);
    lost.retain(|no| no.is_multiple_of(2));
    let damaged = copy.damaged_ranges(&KeyRange::all());
    let fetched = salvage(&peer, &damaged[0], EVERYTHING);
    write(&copy, [lost[0]], 0);
    write(&copy, [lost[1]], 1);
    copy.compact(&mut |_| ControlFlow::Continue(()))
        .expect("compacted");
    assert_eq!(copy.get(&key(lost[0])).ok(), Some(None));
    rows.retain(|(other, _)| *other != key(lost[0]));
    let written = rows.iter_mut().find(|(other, _)| *other == key(lost[1]));
    written.expect("a row").1 = copy.get(&key(lost[1])).expect("known").expect("a row");

    let attempt = |as_of, wipes| {
        copy.repair_range(SHARD, &fetched, Seq::new(as_of), wipes)
            .ok()
    };
    assert_eq!(attempt(1, 0), Some(RepairOutcome::TooEarly));
    assert_eq!(attempt(0, 1), Some(RepairOutcome::Overtaken));
    repair(&copy, &fetched);
    assert!(refused(&copy, &rows).is_empty());
    copy.flush().expect("flushed");
    drop(copy);
    let copy = open(&dir);
    assert!(rows_of(&copy, &KeyRange::all()) == rows);
    let due = copy
        .due(SHARD, LogTime::new(100_000), 10_000)
        .expect("searched");
    assert_eq!(
        due.keys.len(),
        rows.iter().filter(|(_, row)| row.expires.is_some()).count()
    );
}

#[test]
fn many_corrupt_rows_cost_no_key_between_them() {
    let source = StoreEngine::open(MemoryStore::default(), None).expect("an engine");
    write(&source, 0..KEYS, 1);
    let (rows, lost) = (
        rows_of(&source, &KeyRange::all()),
        Vec::from_iter((0..KEYS).step_by(3)),
    );
    append_without_base(&source, &lost, 0);
    let (_dir, copy) = new_engine();
    transfer(&source, &copy);
    assert_eq!(refused(&copy, &rows), lost);
    assert_eq!(copy.damaged_ranges(&KeyRange::all()).len(), lost.len());
}

#[test]
fn a_flipped_bit_in_any_part_of_a_table_costs_only_the_rows_that_need_it() {
    let (dir, engine) = new_engine();
    write(&engine, 0..KEYS, 20);
    engine
        .compact(&mut |_| ControlFlow::Continue(()))
        .expect("compacted");
    let rows = rows_of(&engine, &KeyRange::all());
    drop(engine);
    let table = tables(&dir).pop().expect("a table");
    // The distances of the flipped bits from the start of a section, and the most rows to be lost.
    for (part, section, distances, lost_max) in [
        ("the sample", 0, &[-12][..], 20),
        ("a filter page", 0, &[5], 0),
        ("the last leaf", 2, &[-12], 1200),
        ("the root", 2, &[5], 0),
        ("the length of a dictionary", 3, &[3], 0),
        ("the header of a dictionary", 3, &[20], 0),
        ("a dictionary, beyond correction", 4, &[-3000, -1], 150),
        ("the footer", 4, &[5], 0),
    ] {
        let intact = fs::read(&table).expect("a table");
        for distance in distances {
            flip(&table, |offsets| {
                assert!(offsets[4] - offsets[3] > 4000, "no dictionary was trained");
                offsets[section].saturating_add_signed(*distance)
            });
        }
        let source = open(&dir);
        refused(&source, &rows);
        assert!(section < 3 || source.corruption().is_some(), "{part}");
        let copy = StoreEngine::open(MemoryStore::default(), None).expect("an engine");
        transfer(&source, &copy);
        let lost = refused(&copy, &rows).len();
        assert!(lost <= lost_max, "{part}: {lost}");
        drop(source);
        fs::write(&table, intact).expect("written");
    }
}

#[test]
fn an_append_to_an_unknown_key_is_repaired_only_from_a_peer_that_has_applied_it() {
    let ((_peer_dir, peer), (_dir, copy)) = (new_engine(), new_engine());
    write(&peer, 0..10, 1);
    let (all, rows) = (KeyRange::all(), rows_of(&peer, &KeyRange::all()));
    copy.mark_damaged(&[range(0, 10)]).expect("marked");
    append_without_base(&copy, &[4], 20);
    let fetched = salvage(&peer, &all, EVERYTHING);
    let attempt = |as_of| copy.repair_range(SHARD, &fetched, Seq::new(as_of), 0).ok();
    assert_eq!(attempt(19), Some(RepairOutcome::Overtaken));
    assert_eq!(copy.damaged_ranges(&all), [single_key(&key(4))]);
    assert_eq!(refused(&copy, &rows), [4]);
    assert_eq!(attempt(20), Some(RepairOutcome::Done));
    assert!(rows_of(&copy, &all) == rows);
}

#[test]
fn a_key_that_was_deleted_in_a_damaged_range_is_absent_in_a_copy() {
    let ((_source_dir, source), (_dir, copy)) = (new_engine(), new_engine());
    source.mark_damaged(&[range(0, 100)]).expect("marked");
    write(&source, 1..99, 0);
    transfer(&source, &copy);
    assert_eq!(refused(&copy, &Rows::new()), [0, 99]);
}

#[test]
fn one_read_passes_a_bounded_number_of_corrupt_rows() {
    let (_dir, engine) = new_engine();
    append_without_base(&engine, &Vec::from_iter(0..KEYS), 0);
    let read = salvage(&engine, &KeyRange::all(), EVERYTHING);
    assert_eq!(read.covered.end, Some(key(SURVEY_KEYS_MAX as u64)));
}

#[test]
fn a_split_voids_a_repair_that_would_give_the_parent_the_deadlines_of_the_child() {
    let ((_peer_dir, peer), (_dir, copy)) = (new_engine(), new_engine());
    write(&peer, 0..10, 1);
    copy.mark_damaged(&[range(0, 10)]).expect("marked");
    let (fetched, wipes) = (salvage(&peer, &range(0, 10), EVERYTHING), copy.wipes());
    copy.split(SHARD, Batch::default(), ShardId::new(2), &range(5, 10))
        .expect("split");
    let outcome = copy.repair_range(SHARD, &fetched, Seq::ZERO, wipes);
    assert_eq!(outcome.ok(), Some(RepairOutcome::Overtaken));
}
