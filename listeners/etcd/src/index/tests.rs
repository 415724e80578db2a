//! Compares the index with a plain list of states, whether it was fed or loaded.

use proptest::prelude::*;

use super::*;

/// A namespace as plain data.
#[derive(Debug, Default)]
pub(crate) struct Model {
    /// Each revision with the rows that it wrote.
    pub(crate) commits: Vec<(i64, Vec<(Key, Record)>)>,
    /// The keys after each change.
    states: Vec<(HistoryPoint, BTreeMap<Key, Record>)>,
    pub(crate) events: Vec<(i64, Key, Option<i64>)>,
}

/// Revisions, each with its gap and its changes: a key, and a lease or `None` for a deletion.
pub(crate) fn model() -> impl Strategy<Value = Model> {
    let changes = prop::collection::vec((0..6u8, prop::option::weighted(0.7, 0..3i64)), 1..4);
    prop::collection::vec((1..4i64, changes), 1..30).prop_map(|revisions| {
        let mut model = Model::default();
        let mut state = BTreeMap::<Key, Record>::new();
        let mut revision = FIRST_REVISION;
        for (gap, changes) in revisions {
            revision += gap;
            let mut rows = Vec::new();
            let mut changed = BTreeSet::new();
            for (key, lease) in changes {
                let (key, position) = (Key::from([key]), changed.len() as u16);
                if (lease.is_none() && !state.contains_key(&key)) || !changed.insert(key.clone()) {
                    continue;
                }
                let old = state.remove(&key);
                let ended = |old| Record {
                    ended: revision,
                    end_position: position,
                    ..old
                };
                rows.extend(old.map(|old| (key.clone(), ended(old))));
                if let Some(lease) = lease {
                    let record = Record {
                        modified: revision,
                        ended: LIVE,
                        lease,
                        position,
                        ..Record::default()
                    };
                    rows.push((key.clone(), record));
                    state.insert(key.clone(), record);
                }
                let changes = position + 1;
                model
                    .states
                    .push((HistoryPoint { revision, changes }, state.clone()));
                model
                    .events
                    .push((revision, key, old.map(|old| old.modified)));
            }
            model
                .commits
                .extend((!rows.is_empty()).then_some((revision, rows)));
        }
        model
    })
}

pub(crate) fn empty() -> Index {
    let mut index = Index::default();
    index.finish(FIRST_REVISION, Compaction::default());
    index
}

pub(crate) fn feed(index: &mut Index, (revision, rows): &(i64, Vec<(Key, Record)>)) {
    index.apply(
        *revision,
        rows.iter().map(|(key, record)| (&key[..], *record)),
    );
}

fn fed(model: &Model) -> Index {
    let mut index = empty();
    model
        .commits
        .iter()
        .for_each(|commit| feed(&mut index, commit));
    index
}

/// Checks every state and event from the revision `from` on.
fn check(index: &Index, model: &Model, from: i64) {
    for (at, state) in model.states.iter().filter(|(at, _)| at.revision >= from) {
        let found = index.range(&KeyRange::all(), *at);
        let found = found.filter_map(|(key, record)| Some((key, record?.modified)));
        let expected = state.iter().map(|(key, record)| (key, record.modified));
        assert_eq!(Vec::from_iter(found), Vec::from_iter(expected), "{at:?}");
    }
    let events = index
        .changes_after(from - 1)
        .map(|change| index.event(change));
    let events = events.map(|event| {
        let previous = event.previous.map(|record| record.modified);
        (event.revision, event.key, previous)
    });
    let expected = model.events.iter().filter(|event| event.0 >= from).cloned();
    assert_eq!(Vec::from_iter(events), Vec::from_iter(expected));
    let last = model
        .states
        .last()
        .map(|(_, state)| state.clone())
        .unwrap_or_default();
    assert_eq!(index.totals().live_keys, last.len());
    for lease in 1..3 {
        let expected = last.iter().filter(|(_, record)| record.lease == lease);
        assert!(index.attached(lease, &[]).eq(expected));
    }
}

proptest! {
    #[test]
    fn rows_in_any_order_and_twice_load_what_the_feed_builds(model in model(), seed: u64) {
        let fed = fed(&model);
        check(&fed, &model, 0);
        let rows = model.commits.iter().flat_map(|(_, rows)| rows);
        let mut rows: Vec<_> = rows.clone().chain(rows).enumerate().collect();
        rows.sort_by_key(|(at, _)| xxhash_rust::xxh3::xxh3_64_with_seed(&at.to_le_bytes(), seed));
        let mut loaded = Index::default();
        for (_, (key, record)) in rows {
            loaded.insert(key, *record);
        }
        loaded.finish(fed.revision(), Compaction::default());
        check(&loaded, &model, 0);
        prop_assert_eq!(loaded.totals(), fed.totals());
    }

    #[test]
    fn a_purge_keeps_the_compacted_revision_and_frees_the_rest(model in model(), to in 1..60i64) {
        let mut index = fed(&model);
        let to = to.min(index.revision());
        let compaction = index.compaction_at(to);
        let missed = model.events.iter().map(|event| event.0).filter(|revision| *revision < to);
        prop_assert_eq!(compaction.watch_from, (missed.max().unwrap_or(1) + 1).min(to));
        index.compact(compaction);
        loop {
            for event in Vec::from_iter(index.garbage(to, 3)) {
                index.forget(&event.key, event.previous.expect("a row").modified);
            }
            if index.trim(to, 3) == 0 {
                break;
            }
        }
        prop_assert_eq!(index.compaction(), compaction);
        prop_assert!(index.purged() < compaction.watch_from);
        check(&index, &model, to);
        let kept = model.events.iter().filter(|event| event.0 >= to && event.2.is_some());
        prop_assert_eq!(index.totals().records, index.totals().live_keys + kept.count());
    }
}

#[test]
fn a_row_is_trusted_only_if_the_index_can_rule_out_a_tombstone() {
    let written = |key: &[u8], modified, ended, position| {
        let record = Record {
            modified,
            ended,
            position,
            ..Record::default()
        };
        (Key::from(key), record)
    };
    let mut index = empty();
    let puts = vec![written(b"a", 2, LIVE, 0), written(b"b", 2, LIVE, 1)];
    feed(&mut index, &(2, puts));
    // The index has not seen the revision 5, which may have deleted either key.
    assert!(!index.has_survived(b"a", 2, 5) && !index.has_survived(b"b", 2, 5));
    assert!(index.has_survived(b"c", 5, 5));

    feed(&mut index, &(5, vec![written(b"b", 2, 5, 1)]));
    index.mark_unmoved(b"b", 2);
    assert!(index.has_survived(b"a", 2, 5) && !index.has_survived(b"b", 2, 5));
    assert_eq!(index.unmoved_of(b"a"), None);
    assert_eq!(index.unmoved_of(b"b"), Some(written(b"b", 2, 5, 1)));
    // The row may have been read before the purge.
    index.forget(b"b", 2);
    assert!(!index.has_survived(b"b", 2, 5));
    assert_eq!(index.unmoved_count(), 0);
}
