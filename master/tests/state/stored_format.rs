//! Pins the JSON names in the Raft log, Raft snapshots and backups.
//!
//! serde derives these names from Rust identifiers, and masters of different releases read each
//! other's data during an upgrade. A renamed field or variant needs `#[serde(rename = "old")]`;
//! `alias` is not enough, because it changes what is written.

use std::collections::BTreeSet;
use std::fmt::Debug;

use catena_master::backup::Backup;
use catena_master::raft::MasterNode;
use catena_master::state::rollout::{RolloutEnd, RolloutStep, WaveSize};
use catena_master::state::{
    ChainStep, Change, Command, Controller, DesiredNodeState, Evidence, Frozen, MasterState,
    ReplicasState, ShardRecord,
};
use catena_proto::access::AccessChange;
use catena_proto::config::{ChainPhase, DeltaItem};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

const SAMPLES: &str = include_str!("stored_format.txt");

/// Asserts that each sample of `type_name` is read and written back unchanged. Returns the samples.
#[track_caller]
fn assert_round_trips<T: Serialize + DeserializeOwned>(type_name: &str) -> Vec<Value> {
    let lines = SAMPLES.lines().filter_map(|line| line.split_once(' '));
    let lines = lines.filter(|(name, _)| *name == type_name);
    let samples: Vec<Value> = lines
        .map(|(_, json)| serde_json::from_str(json).expect("a sample is JSON"))
        .collect();
    assert!(!samples.is_empty(), "{type_name} has no sample");
    for sample in &samples {
        let parsed: T = serde_json::from_value(sample.clone())
            .unwrap_or_else(|error| panic!("cannot read {type_name} {sample}: {error}"));
        let mut written = serde_json::to_value(parsed).expect("it serializes");
        remove_testing_fields(&mut written);
        assert_eq!(written, *sample, "{type_name} is written differently");
    }
    samples
}

/// Removes the fault-injection settings, which exist only in builds with the `testing` feature.
fn remove_testing_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove("harm");
            fields.values_mut().for_each(remove_testing_fields);
        }
        Value::Array(elements) => elements.iter_mut().for_each(remove_testing_fields),
        _ => {}
    }
}

/// Like [`assert_round_trips`], and also asserts that every variant of the enum has a sample.
#[track_caller]
fn assert_every_variant_round_trips<T: Serialize + DeserializeOwned + Debug>(type_name: &str) {
    let samples = assert_round_trips::<T>(type_name);
    let sampled = samples.iter().filter_map(|sample| match sample {
        Value::Object(fields) => fields.keys().next().map(String::as_str),
        unit => unit.as_str(),
    });
    // serde lists the known variants in its error for an unknown one.
    let error = serde_json::from_str::<T>("\"?\"").expect_err("no variant has this name");
    let error = error.to_string();
    let known: BTreeSet<&str> = error.split('`').skip(3).step_by(2).collect();
    assert_eq!(sampled.collect::<BTreeSet<_>>(), known, "{type_name}");
}

#[test]
fn raft_log_entries_keep_their_json_names() {
    assert_round_trips::<Command>("Command");
    assert_round_trips::<MasterNode>("MasterNode");
    assert_every_variant_round_trips::<Controller>("Controller");
    assert_every_variant_round_trips::<Change>("Change");
    assert_every_variant_round_trips::<AccessChange>("AccessChange");
    assert_every_variant_round_trips::<ChainStep>("ChainStep");
    assert_every_variant_round_trips::<Evidence>("Evidence");
    assert_every_variant_round_trips::<DesiredNodeState>("DesiredNodeState");
    assert_every_variant_round_trips::<RolloutStep>("RolloutStep");
    assert_every_variant_round_trips::<WaveSize>("WaveSize");
}

#[test]
fn snapshots_and_backups_keep_their_json_names() {
    assert_round_trips::<Backup>("Backup");
    assert_round_trips::<MasterState>("MasterState");
    assert_round_trips::<ShardRecord>("ShardRecord");
    assert_every_variant_round_trips::<ChainPhase>("ChainPhase");
    assert_every_variant_round_trips::<DeltaItem>("DeltaItem");
    assert_every_variant_round_trips::<Frozen>("Frozen");
    assert_every_variant_round_trips::<ReplicasState>("ReplicasState");
    assert_every_variant_round_trips::<RolloutEnd>("RolloutEnd");
}
