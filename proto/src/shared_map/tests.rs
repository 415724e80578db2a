//! `SharedMap` behaves like a `BTreeMap`, and its versions share unchanged entries.

use proptest::prelude::*;

use super::*;

proptest! {
    #[test]
    fn every_version_matches_a_btree_map(keys in 1_u16..64, steps in prop::collection::vec((any::<bool>(), 0_u16..64, any::<u16>()), 0..300)) {
        let (mut map, mut model) = (SharedMap::new(), BTreeMap::new());
        let mut versions = Vec::new();
        for (adds, key, value) in steps {
            let key = key % keys;
            versions.push((map.clone(), model.clone()));
            if adds {
                prop_assert_eq!(map.insert(key, value), model.insert(key, value));
            } else {
                prop_assert_eq!(map.remove(&key), model.remove(&key));
            }
            if let Some(held) = map.get_mut(&(key / 2)) {
                *held = value;
                model.insert(key / 2, value);
            }
        }
        versions.push((map, model));
        for pair in versions.windows(2) {
            prop_assert_eq!(pair[0].0 == pair[1].0, pair[0].1 == pair[1].1);
        }
        for (map, model) in versions {
            prop_assert_eq!(map.len(), model.len());
            prop_assert!(map.iter().eq(model.iter()));
            prop_assert!(map.iter().rev().eq(model.iter().rev()));
            prop_assert!(map.after(&(keys / 2)).eq(model.range(keys / 2 + 1..)));
            prop_assert_eq!(map.first(), model.first_key_value());
            prop_assert_eq!(map.last(), model.last_key_value());
            prop_assert!(model.iter().all(|(key, value)| map.get(key) == Some(value)));
        }
    }
}

#[test]
fn the_two_ends_meet_in_the_middle() {
    let map: SharedMap<u16, u16> = (0..5).map(|n| (n, n)).collect();
    let mut keys = map.keys();
    assert_eq!((keys.next(), keys.next_back()), (Some(&0), Some(&4)));
    assert_eq!((keys.next(), keys.next_back()), (Some(&1), Some(&3)));
    assert_eq!((keys.next(), keys.next_back()), (Some(&2), None));
    assert_eq!((keys.next(), keys.next_back()), (None, None));
}

#[test]
fn a_change_copies_only_the_changed_entry() {
    for entries in [100_u16, 10_000] {
        let before: SharedMap<u16, u16> = (0..entries).map(|n| (n, n)).collect();
        let mut after = before.clone();
        assert_eq!(after.copied_since(&before), 0);
        *after.get_mut(&(entries / 3)).expect("the key exists") = 7;
        after.insert(entries / 3, 8);
        assert_eq!(after.copied_since(&before), 1);
        assert_eq!(
            before[&(entries / 3)],
            entries / 3,
            "the old version is unchanged"
        );
    }
}

#[test]
fn serde_and_debug_forms_are_those_of_a_map() {
    let map: SharedMap<u16, u16> = [(2, 5), (1, 4)].into_iter().collect();
    let json = serde_json::to_string(&map).expect("JSON");
    assert_eq!(json, r#"{"1":4,"2":5}"#);
    assert_eq!(
        serde_json::from_str::<SharedMap<u16, u16>>(&json).expect("a map"),
        map
    );
    assert_eq!(format!("{map:?}"), "{1: 4, 2: 5}");
}
