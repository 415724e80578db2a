//! Master directories, backups of the masters and snapshot objects of earlier releases.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use catena_master::backup::Backup;
use catena_master::raft::{Entry, RaftConfig, RaftHandle};
use catena_master::state::rollout::{RolloutStep, WaveSize};
use catena_master::state::{
    ChainStep, Change, Controller, DesiredNodeState, Evidence, MasterState, ScalingStep,
};
use catena_proto::access::{AccessChange, AccountChange, EtcdChange};
use catena_proto::config::ConfigPosition;
use catena_proto::ids::{ClusterId, DiskId, MasterId, ShardId};
use catena_proto::level::ProtocolRange;
use catena_proto::quota::QuotaChange;
use catena_snapshots::SnapshotStore;
use catena_testkit::WAIT_TIMEOUT;
use catena_wal::{Log, LogOptions, RealDisk};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::compat::fixture;
use crate::compat::nodes::identity;
use crate::harness::run;

/// The prefix of each release's fixtures, and the ID of their cluster.
const RELEASES: [(&str, ClusterId); 7] = [
    ("", ClusterId::new(0xca7e)),
    ("0.3/", ClusterId::new(0x3_ca7e)),
    ("0.4/", ClusterId::new(0x4_ca7e)),
    ("0.5/", ClusterId::new(0x5_ca7e)),
    ("0.5/merges-", ClusterId::new(0x5_3ca7)),
    ("0.6/", ClusterId::new(0x6_ca7e)),
    ("0.6/merges-", ClusterId::new(0x6_3ca7)),
];
/// The directories of masters that were the only ones of their clusters.
const DIRECTORIES: [&str; 15] = [
    "master",
    "master-restored",
    "0.3/master",
    "0.3/master-rolled-back",
    "0.4/master",
    "0.4/master-rolled-back",
    "0.5/master",
    "0.5/master-rolled-back",
    "0.5/merges-master",
    "0.5/merges-master-rolled-back",
    "0.6/master",
    "0.6/master-rolled-back",
    "0.6/merges-master",
    "0.6/merges-master-rolled-back",
    "0.6/three-masters-restored",
];
/// Variants that no fixture has, as `Enum::Variant`. A master of 0.6 cannot read a new one, so it is
/// proposed only at a later level and has a line at that constant of `Level`.
const ADDED_LATER: &[&str] = &[
    "Change::CreateGrowing",
    "Change::CreateGrouped",
    "Change::OfFollower",
    "Change::SetReplicas",
    "Change::SetStandby",
    "Change::AdoptStandby",
];

/// Returns the state that the release had when it closed the directory.
fn recorded_state(name: &str) -> Value {
    serde_json::from_str(&fixture::text(&format!("{name}.json"))).expect("JSON")
}

/// Asserts that `found` serializes to everything in `old`, under the same names. New fields pass.
#[track_caller]
pub(crate) fn assert_covers(found: &impl Serialize, old: &Value) {
    fn check(found: &Value, old: &Value, path: &str) {
        match (found, old) {
            (Value::Object(found), Value::Object(old)) => {
                for (name, old) in old {
                    let found = found.get(name);
                    let found = found.unwrap_or_else(|| panic!("{path}/{name} is missing"));
                    check(found, old, &format!("{path}/{name}"));
                }
            }
            (Value::Array(found), Value::Array(old)) if found.len() == old.len() => {
                for (at, (found, old)) in found.iter().zip(old).enumerate() {
                    check(found, old, &format!("{path}/{at}"));
                }
            }
            _ => assert_eq!(found, old, "at {path}"),
        }
    }
    check(&serde_json::to_value(found).expect("JSON"), old, "");
}

#[track_caller]
fn assert_state(found: &MasterState, name: &str) {
    let recorded = recorded_state(name);
    assert_covers(found, &recorded);
    let recorded: MasterState = serde_json::from_value(recorded).expect("a state");
    assert_eq!(*found, recorded, "{name}");
}

#[tokio::test]
async fn replaying_a_raft_log_gives_the_state_that_the_release_had() {
    for name in DIRECTORIES {
        let dir = fixture::unpack(name);
        let cluster = identity(dir.path())["cluster_id"].clone();
        // The only member of its group: nothing listens on this address or connects to it.
        let config = RaftConfig {
            cluster: serde_json::from_value(cluster).expect("an id"),
            me: MasterId::new(1),
            addr: "127.0.0.1:7501".to_owned(),
            http: String::new(),
            listed: BTreeMap::new(),
            dir: dir.path().to_owned(),
            beginning: None,
            speaks: ProtocolRange::of_this_build(env!("CARGO_PKG_VERSION")),
        };
        let raft = RaftHandle::start(config).await.expect("the master starts");
        let mut leadership = raft.leadership();
        let leads = tokio::time::timeout(WAIT_TIMEOUT, leadership.wait_for(Option::is_some));
        assert!(leads.await.is_ok_and(|term| term.is_ok()), "{name} leads");
        let state = raft.states().borrow().clone();
        raft.shutdown().await;
        assert_state(&state, name);
    }
}

/// Returns the entries of a master directory's Raft log.
fn raft_entries(dir: &Path) -> Vec<Value> {
    let disk: DiskId = serde_json::from_value(identity(dir)["disk_id"].clone()).expect("an id");
    let files = RealDisk::open(&dir.join("log")).expect("a log directory");
    let (log, recovered) = Log::open(files, LogOptions::new(disk.get())).expect("a log");
    let raft = ShardId::new(1);
    let groups = log.read(raft, recovered.shards[&raft].start, usize::MAX);
    let groups = groups.expect("the entries").into_iter();
    let entries = groups.map(|group| serde_json::from_slice(&group.records).expect("JSON"));
    entries.collect()
}

/// Returns the variants of an enum in this build; serde lists them when it meets an unknown one.
fn variants<T: DeserializeOwned + std::fmt::Debug>() -> BTreeSet<String> {
    let error = serde_json::from_str::<T>("\"?\"").expect_err("no variant has this name");
    let error = error.to_string();
    let names = error.split('`').skip(3).step_by(2);
    names.map(str::to_owned).collect()
}

/// Returns the values at `path` below each of `values`, looking through arrays.
fn select<'a>(values: &[&'a Value], path: &[&str]) -> Vec<&'a Value> {
    let elements = |value: &'a Value| match value {
        Value::Array(elements) => elements.iter().collect(),
        Value::Null => Vec::new(),
        single => vec![single],
    };
    path.iter().fold(values.to_vec(), |values, name| {
        let fields = values.into_iter().filter_map(|value| value.get(name));
        fields.flat_map(elements).collect()
    })
}

#[track_caller]
fn assert_every_variant<T: DeserializeOwned + std::fmt::Debug>(logged: &[&Value]) {
    let variant = |value: &&Value| match value {
        Value::Object(fields) => fields.keys().next().cloned(),
        name => name.as_str().map(str::to_owned),
    };
    let logged: BTreeSet<String> = logged.iter().filter_map(variant).collect();
    let name = std::any::type_name::<T>().rsplit("::").next();
    let name = name.expect("a type has a name");
    let mut known = variants::<T>();
    known.retain(|variant| !ADDED_LATER.contains(&format!("{name}::{variant}").as_str()));
    assert!(!known.is_empty(), "{name} has variants");
    assert_eq!(logged, known, "{name}: a new variant goes into ADDED_LATER");
}

#[test]
fn the_raft_logs_hold_every_kind_of_command_and_each_is_written_as_before() {
    let alone = DIRECTORIES.map(|name| raft_entries(fixture::unpack(name).path()));
    let group = raft_entries(&fixture::unpack("0.6/three-masters").path().join("master-1"));
    let entries: Vec<&Value> = alone.iter().flatten().chain(&group).collect();
    for entry in &entries {
        let parsed: Entry = serde_json::from_value((*entry).clone()).expect("an entry");
        assert_covers(&parsed, entry);
    }
    let is_batch = |entry: &&Value| entry["payload"]["Normal"].is_array();
    assert!(entries.iter().any(is_batch), "an entry of several commands");

    let commands = select(&entries, &["payload", "Normal"]);
    let mut changes = select(&commands, &["change"]);
    changes.extend(select(&changes, &["Audited", "change"]));
    let steps = select(&changes, &["ReconfigureChain", "step"]);
    assert_every_variant::<Controller>(&select(&commands, &["by"]));
    assert_every_variant::<Change>(&changes);
    assert_every_variant::<AccessChange>(&select(&changes, &["ChangeAccess"]));
    assert_every_variant::<QuotaChange>(&select(&changes, &["ChangeQuota"]));
    // Only the restore of a backup store causes this change, so it is given in the form of 0.6.
    let restore =
        json!({"Restore": {"passwords": {}, "etcd_users": {"web": "default"}, "etcd_roles": {}}});
    let parsed: AccountChange = serde_json::from_value(restore.clone()).expect("a change");
    assert_covers(&parsed, &restore);
    let accounts = select(&changes, &["ChangeAccount"]);
    assert_every_variant::<AccountChange>(&[accounts.clone(), vec![&restore]].concat());
    let etcd = Vec::from_iter(
        accounts
            .iter()
            .filter_map(|change| change.get("Etcd")?.get(1)),
    );
    assert_every_variant::<EtcdChange>(&etcd);
    assert_every_variant::<ChainStep>(&steps);
    assert_every_variant::<Evidence>(&select(&steps, &["Remove", "evidence"]));
    assert_every_variant::<DesiredNodeState>(&select(&changes, &["WishNode", "wish"]));
    // Only a measured regression causes this step, so it is given as catena 0.5 serializes it.
    let reject = json!({"Reject": {"range": {"start": [97], "end": null}}});
    let parsed: ScalingStep = serde_json::from_value(reject.clone()).expect("a step");
    assert_covers(&parsed, &reject);
    assert_every_variant::<ScalingStep>(&[select(&changes, &["Scale"]), vec![&reject]].concat());
    assert_every_variant::<RolloutStep>(&select(&changes, &["Rollout"]));
    assert_every_variant::<WaveSize>(&select(&changes, &["Rollout", "Begin", "plan", "waves"]));
}

/// Masters of 0.4 keep their budgets and open alarms only as events, so a later master must find them
/// there.
#[test]
fn the_event_log_of_0_4_has_an_exclusion_a_move_an_automatic_split_and_open_alarms() {
    let state: MasterState = serde_json::from_value(recorded_state("0.4/master")).expect("a state");
    for (subject, by, action) in [
        ("shard 1 node 3", Controller::Membership, "remove-member"),
        ("shard 3 node 1", Controller::Operator, "move-member"),
        ("shard 3 node 1", Controller::Placement, "remove-member"),
        ("shard 4", Controller::Scaling, "split"),
        ("node 2", Controller::Membership, "hold"),
        ("shard 3", Controller::Membership, "alarm"),
    ] {
        let about = state.events().filter(|event| event.subject == subject);
        let mut since = about.skip_while(|event| event.by != by || event.action != action);
        assert!(since.next().is_some(), "no {action} of {subject}");
        let end = format!("{action}-over");
        assert!(since.all(|event| event.action != end), "{end} of {subject}");
    }
}

#[test]
fn a_backup_holds_the_state_that_the_release_had() {
    for (release, _) in RELEASES {
        let path = fixture::path(&format!("{release}master.backup"));
        let backup = Backup::read(&std::fs::read(&path).expect("the file")).expect("a backup");
        assert_state(&backup.state, &format!("{release}master"));
        run(&["backup", "verify", &path.display().to_string()]).ended(0);
    }
}

#[tokio::test]
async fn a_snapshot_object_holds_the_config_that_the_release_had() {
    for (release, cluster) in RELEASES {
        let dir = fixture::unpack(&format!("{release}snapshot-store"));
        let store = SnapshotStore::open(&format!("file://{}", dir.path().display()));
        let store = store.expect("a store");
        let config = store.newest(cluster, ConfigPosition::default()).await;
        let config = config.expect("the store is readable").expect("a snapshot");
        let state = recorded_state(&format!("{release}master"));
        assert_covers(&config, &state["config"]);
    }
}
