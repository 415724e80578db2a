//! Matching keep-together patterns, and choosing cuts that divide no group.

use bytes::Bytes;
use catena_master::state::keep_together::{PATTERNS_MAX, shorten_cut};
use catena_master::state::{KeepTogether, MasterState};
use catena_proto::range::KeyRange;
use proptest::prelude::*;

use crate::state::script::Script;

fn script_with(patterns: impl IntoIterator<Item = String>) -> Script {
    let mut script = Script::new();
    let keep = patterns
        .into_iter()
        .map(|pattern| format!("keep {pattern}"));
    for line in ["create 1".into(), "level 3".into()]
        .into_iter()
        .chain(keep)
    {
        script.line(&line).expect("a command");
    }
    script
}

fn groups(patterns: &[&str]) -> KeepTogether {
    let script = script_with(patterns.iter().map(ToString::to_string));
    script.checker.state.keep_together().clone()
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    let (start, end) = (start.into(), Some(end.into()));
    KeyRange { start, end }
}

#[test]
fn no_automatic_cut_divides_an_etcd_namespace_even_without_patterns() {
    let none = KeepTogether::from_iter([]);
    let cut = none.safe_cut(b"etcd/default/k/pods", &range("a", "z"));
    assert_eq!(cut, Some("etcd/default/".into()));
    let inside = range("etcd/default/", "etcd/default0");
    assert_eq!(none.safe_cut(b"etcd/default/k/pods", &inside), None);
}

#[test]
fn a_cut_divides_the_widest_group_whose_prefix_it_extends() {
    let groups = groups(&["account", "tenant/*/", "tenant/*/log/", "*/x/*/"]);
    for (key, prefix) in [
        ("account/7", Some("account")),
        ("account", None),
        ("tenant/acme/log/1", Some("tenant/acme/")),
        ("tenant/acme/log/", Some("tenant/acme/")),
        ("tenant/acme/", None),
        ("tenant/acme", None),
        ("tenant//a", Some("tenant//")),
        ("a/x/b/c", Some("a/x/b/")),
        ("a/b/x/b/c", None),
        ("resp/0/key", Some("resp/0/")),
        ("resp/1", None),
    ] {
        let expected = prefix.map(|text| KeyRange::prefix(text.into()));
        assert_eq!(groups.group_of(key.as_bytes()), expected, "{key}");
    }
}

#[test]
fn a_safe_cut_is_an_edge_of_the_group_inside_the_range() {
    let cut = |range| groups(&["b/"]).safe_cut(b"b/5", &range);
    assert_eq!(cut(range("a", "z")), Some("b/".into()));
    assert_eq!(cut(range("b/", "z")), Some("b0".into()));
    assert_eq!(cut(range("b/", "b0")), None);
}

#[test]
fn the_median_cut_is_the_most_even_safe_one() {
    let cut = |samples: &[&'static str]| {
        let samples: Vec<Bytes> = samples.iter().map(|sample| Bytes::from(*sample)).collect();
        groups(&["t/*/"]).median_cut(&samples, &KeyRange::all())
    };
    assert_eq!(cut(&["a", "b", "c"]), Some("b".into()));
    assert_eq!(cut(&["a"]), Some("a".into()));
    let late_edge = ["a", "t/1/a", "t/1/b", "t/1/c", "t/2/a", "t/2/b"];
    assert_eq!(cut(&late_edge), Some("t/10".into()));
    assert_eq!(cut(&["t/1/a", "t/1/b", "t/1/c"]), None);
    assert_eq!(cut(&[]), None);
}

#[test]
fn a_cut_at_a_sample_is_shortened_to_separate_it_from_its_neighbor() {
    let samples = ["s/1-secret", "s/7-secret", "s/é-secret", "t/a", "t/b"].map(Bytes::from);
    let cut = |key: &'static str, samples| shorten_cut(key.into(), samples, &groups(&["t/"]));
    assert_eq!(cut("s/7-secret", &samples), "s/7");
    assert_eq!(cut("s/é-secret", &samples), "s/é");
    assert_eq!(cut("s/1-secret", &samples), "s/7", "a row stays below");
    assert_eq!(cut("s/5", &samples), "s/5", "it is not a sample");
    assert_eq!(cut("s/1-secret", &samples[..1]), "s/1-secret");
}

#[test]
fn the_number_of_patterns_is_bounded() {
    let mut script = script_with((1..PATTERNS_MAX).map(|no| format!("{no}/")));
    let output = script.line("keep one-more/").expect("a command");
    assert!(output[0].contains("maximum of 256 patterns"), "{output:?}");
}

proptest! {
    #[test]
    fn no_safe_cut_separates_two_keys_of_a_group(
        patterns in proptest::collection::vec("((a|b|\\*)/){0,2}(a|b|a/|\\*/)", 1..3),
        keys in proptest::collection::btree_set("[ab0/]{1,6}", 1..12),
    ) {
        let groups = groups(&patterns.iter().map(String::as_str).collect::<Vec<_>>());
        let keys: Vec<Bytes> = keys.into_iter().map(Bytes::from).collect();
        let all = KeyRange::all();
        let cuts = keys.iter().filter_map(|key| groups.safe_cut(key, &all));
        for cut in cuts.chain(groups.median_cut(&keys, &all)) {
            prop_assert_eq!(groups.group_of(&cut), None);
            for group in keys.iter().filter_map(|key| groups.group_of(key)) {
                prop_assert!(cut == group.start || !group.contains(&cut));
            }
        }
    }
}

#[test]
fn the_config_has_the_patterns_from_level_4_on_and_a_snapshot_restores_them() {
    let mut script = script_with(["a/".to_owned()]);
    let published = |script: &Script| {
        let config = script.checker.state.config().expect("a cluster");
        config
            .split_policy
            .clone()
            .map(|policy| policy.keep_together)
    };
    assert_eq!(published(&script), None);
    script.line("level 4").expect("a command");
    assert_eq!(
        published(&script),
        Some(vec!["a/".into(), "resp/*/".into()])
    );
    script.line("keep b/").expect("a command");
    let state = &script.checker.state;
    let config = state.config().expect("a cluster");
    let restored = MasterState::from_config((**config).clone());
    assert_eq!(restored.keep_together().patterns().count(), 3);
    assert_eq!(restored.keep_together(), state.keep_together());
}
