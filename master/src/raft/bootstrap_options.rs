//! The bootstrap options that the masters of a new cluster compare before they create it.
//!
//! Only the options of one master take effect, so a difference would otherwise go unnoticed.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::ids::MasterId;
use catena_proto::settings::{SETTINGS, Settings};
use serde::{Deserialize, Serialize};

/// The number of characters of the split keys that are compared and shown as they are. A checksum
/// stands for the rest, which keeps a handshake small.
const SPLIT_KEYS_CHARS_MAX: usize = 200;

/// The one option that is absent while it is off.
const SCALING: &str = "`scaling`";

/// A master's bootstrap options as text, by the name of their config key. Part of the handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootstrapOptions(BTreeMap<String, String>);

impl BootstrapOptions {
    /// Returns the options of a master that restores a group of `masters` masters.
    pub(crate) fn restore(masters: usize) -> Self {
        Self::default()
            .with("the start mode", "--restore")
            .with("the length of `masters`", masters)
    }

    /// Returns the options of a master that creates a cluster with `masters` masters.
    pub(crate) fn create(
        masters: usize,
        split_keys: &[Bytes],
        replicas: usize,
        nodes: usize,
        settings: &Settings,
    ) -> Self {
        let options = Self::restore(masters)
            // A master of 0.6 could not read the command that creates the cluster, so it must
            // disagree. It compares only the options that it has itself.
            .with("the start mode", "--bootstrap (0.7)")
            .with("`shards`", split_keys.len() + 1)
            .with("`split_keys`", describe(split_keys))
            .with("`replicas`", replicas)
            .with("`nodes`", nodes.max(replicas));
        SETTINGS.iter().fold(options, |options, setting| {
            let name = format!("the setting `{}`", setting.name);
            let value = setting.of(&settings.without_automatic_rate());
            // Masters before 0.6 would create the cluster without that mark, so they must disagree.
            let is_marked =
                settings.is_default_repair_limited && setting.name == "repair_bytes_per_s";
            let mark = if is_marked { " (a fixed limit)" } else { "" };
            options.with(&name, format!("{value}{mark}"))
        })
    }

    /// Marks a number of replicas that is low only for lack of nodes.
    pub(crate) fn with_growth(self, is_growing: bool) -> Self {
        if is_growing {
            self.with("`replicas`", "the default")
        } else {
            self
        }
    }

    /// Adds the switch of automatic splitting.
    pub(crate) fn with_scaling(self, is_on: bool) -> Self {
        if is_on {
            self.with(SCALING, true)
        } else {
            self
        }
    }

    fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.0.insert(name.to_owned(), value.to_string());
        self
    }
}

fn describe(split_keys: &[Bytes]) -> String {
    let quoted = |key: &Bytes| format!("\"{}\"", key.escape_ascii());
    let keys: Vec<String> = split_keys.iter().map(quoted).collect();
    let text = format!("[{}]", keys.join(", "));
    match text.get(..SPLIT_KEYS_CHARS_MAX) {
        Some(start) => format!("{start}... (CRC {:08x})", crc32fast::hash(text.as_bytes())),
        None => text,
    }
}

/// Describes how the masters' options differ from those of the first, or returns `None` if they
/// agree. An option counts only if both masters have it: one that joins, or runs release 0.2, has
/// none.
pub(crate) fn disagreement(all: &BTreeMap<MasterId, &BootstrapOptions>) -> Option<String> {
    let mut all = all.iter().filter(|(_, options)| !options.0.is_empty());
    let (first, ours) = all.next()?;
    let mut differences = Vec::new();
    for (other, theirs) in all {
        let has_same_shards = ours.0.get("`shards`") == theirs.0.get("`shards`");
        let [scales, other_scales] = [ours, theirs].map(|options| options.0.contains_key(SCALING));
        if scales != other_scales {
            differences.push(format!(
                "{SCALING} is {scales} on master {first} but {other_scales} on master {other}"
            ));
        }
        for (name, value) in &ours.0 {
            // Another number of shards implies other split keys.
            let is_implied = name == "`split_keys`" && !has_same_shards;
            if let Some(their_value) = theirs
                .0
                .get(name)
                .filter(|theirs| *theirs != value && !is_implied)
            {
                differences.push(format!(
                    "{name} is {value} on master {first} but {their_value} on master {other}"
                ));
            }
        }
    }
    (!differences.is_empty()).then(|| {
        format!(
            "the masters disagree on their bootstrap options: {}; make the options equal, and \
             restart the masters that you changed",
            differences.join(", and ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(keys: &[&str], nodes: usize) -> BootstrapOptions {
        let keys: Vec<Bytes> = keys.iter().map(|key| key.to_string().into()).collect();
        BootstrapOptions::create(3, &keys, 3, nodes, &Settings::default())
    }

    fn compare(first: &BootstrapOptions, second: &BootstrapOptions) -> Option<String> {
        let joining = BootstrapOptions::default();
        let ids = (1..).map(MasterId::new);
        disagreement(&ids.zip([&joining, first, second]).collect())
    }

    #[test]
    fn options_with_the_same_effect_agree() {
        assert_eq!(compare(&create(&["m"], 0), &create(&["m"], 3)), None);
        assert_eq!(compare(&create(&[], 5), &BootstrapOptions::default()), None);
    }

    #[test]
    fn each_difference_is_named_with_both_values() {
        let restore = BootstrapOptions::restore;
        for (first, second, expected) in [
            (
                create(&["m"], 0),
                create(&["n"], 0),
                r#": `split_keys` is ["m"] on master 2 but ["n"] on master 3;"#,
            ),
            (
                create(&["m"], 0),
                create(&[], 4),
                ": `nodes` is 3 on master 2 but 4 on master 3, and `shards` is 2 on master 2 but 1 \
                 on master 3;",
            ),
            (
                create(&[], 0),
                restore(3),
                ": the start mode is --bootstrap (0.7) on master 2 but --restore on master 3;",
            ),
            (
                create(&[], 0),
                create(&[], 0).with("the start mode", "--bootstrap"),
                ": the start mode is --bootstrap (0.7) on master 2 but --bootstrap on master 3;",
            ),
            (
                create(&[], 0),
                create(&[], 0).with_scaling(true),
                ": `scaling` is false on master 2 but true on master 3;",
            ),
            (restore(3), restore(5), "`masters` is 3 on master 2 but 5"),
        ] {
            let found = compare(&first, &second).unwrap_or_default();
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn long_split_keys_are_compared_in_full_and_shown_in_part() {
        let long = "é".repeat(2000);
        let found = compare(&create(&[&long, "y"], 0), &create(&[&long, "z"], 0));
        assert!(found.is_some_and(|text| text.len() < 1000));
    }
}
