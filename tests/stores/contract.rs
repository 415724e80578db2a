//! The contract that masters and nodes need from any snapshot store. Each check needs an empty
//! location.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::ids::{ClusterId, ConfigVersion};
use catena_proto::snapshot;
use catena_snapshots::SnapshotStore;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt};

pub(crate) const CLUSTER: ClusterId = ClusterId::new(7);
/// The number of snapshots that a writer retains.
const RETAINED: u64 = 20;
/// The number of races between two writers.
const RACES: u64 = 10;

/// A location in a store that one test uses exclusively.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    pub(crate) address: String,
    /// The environment variables that a daemon needs to access the store.
    pub(crate) variables: Vec<(String, String)>,
}

impl Location {
    /// Returns a separate location under this one.
    pub(crate) fn below(&self, name: &str) -> Self {
        Self {
            address: format!("{}/{name}", self.address),
            ..self.clone()
        }
    }

    /// Opens the store as a daemon does. Each call stands for a separate process.
    pub(crate) fn store(&self) -> SnapshotStore {
        SnapshotStore::open_with(&self.address, &self.variables).expect("opened")
    }

    /// Opens the same location as a raw object store.
    pub(crate) fn objects(&self) -> impl ObjectStore {
        let url = self.address.parse().expect("a URL");
        let variables = self.variables.iter().map(|(name, value)| (name, value));
        let (store, prefix) = object_store::parse_url_opts(&url, variables).expect("opened");
        PrefixStore::new(store, prefix)
    }
}

/// Returns a config of [`CLUSTER`] with this version.
pub(crate) fn config(version: u64) -> ClusterConfig {
    let mut config = ClusterConfig::empty(CLUSTER);
    config.position.version = ConfigVersion::new(version);
    config
}

fn name(version: u64) -> Path {
    Path::from(snapshot::name(config(version).position))
}

/// Runs all checks sequentially, for stores that are expensive to start.
pub(crate) async fn check_all(location: &Location) {
    the_first_writer_of_a_position_wins(&location.below("race")).await;
    the_newest_valid_snapshot_of_this_cluster_is_found(&location.below("garbage")).await;
    a_corrupt_snapshot_is_rewritten(&location.below("damage")).await;
    only_old_snapshots_are_deleted(&location.below("old")).await;
}

/// Writes are create-if-absent: a deposed leader and its successor never overwrite each other's
/// snapshots.
pub(crate) async fn the_first_writer_of_a_position_wins(location: &Location) {
    let (first, second) = (location.store(), location.store());
    let rival = |version| {
        let mut rival = config(version);
        rival.settings.lease_ms += 1;
        rival
    };
    first.write(&config(1)).await.expect("written");
    second
        .write(&rival(1))
        .await
        .expect("an existing snapshot is not an error");
    assert_eq!(
        newest(&second).await,
        Some(config(1)),
        "the first snapshot was overwritten"
    );
    for version in 2..2 + RACES {
        let write = async |store: &SnapshotStore, config: &ClusterConfig| {
            store
                .write(config)
                .await
                .expect("written or already present");
            newest(store).await
        };
        let (ours, theirs) = (config(version), rival(version));
        let (one, other) = tokio::join!(write(&first, &ours), write(&second, &theirs));
        assert_eq!(one, other, "version {version} changed after it was written");
        assert!(one == Some(ours) || one == Some(theirs), "{one:?}");
    }
}

/// Reads return the newest valid snapshot of this cluster, ignore other objects, and never return
/// one that is not newer than the known position.
pub(crate) async fn the_newest_valid_snapshot_of_this_cluster_is_found(location: &Location) {
    let store = location.store();
    assert_eq!(newest(&store).await, None, "a new store must be empty");
    for version in 1..=3 {
        store.write(&config(version)).await.expect("written");
    }
    let encoded = |version| snapshot::encode(&config(version));
    let mut flipped = encoded(5).to_vec();
    flipped[20] ^= 1;
    let mut foreign = config(6);
    foreign.cluster = ClusterId::new(8);
    let objects = location.objects();
    for (at, content) in [
        (name(4), encoded(4).slice(..encoded(4).len() - 1)),
        (name(5), flipped.into()),
        (name(6), snapshot::encode(&foreign)),
        (name(7), encoded(2)),
        (name(8), Bytes::new()),
        (Path::from("snapshot-nonsense"), encoded(9)),
        (Path::from("README"), Bytes::from_static(b"not ours")),
        (Path::from(format!("deeper/{}", name(9))), encoded(9)),
    ] {
        objects.put(&at, content.into()).await.expect("put");
    }
    assert_eq!(newest(&store).await, Some(config(3)));
    let newer = store.newest(CLUSTER, config(3).position).await;
    assert_eq!(
        newer.expect("read"),
        None,
        "only newer snapshots may be returned"
    );
}

/// A truncated object is ignored, and the next write replaces it.
pub(crate) async fn a_corrupt_snapshot_is_rewritten(location: &Location) {
    let store = location.store();
    store.write(&config(1)).await.expect("written");
    let half = snapshot::encode(&config(1)).slice(..9);
    let put = location.objects().put(&name(1), half.into()).await;
    put.expect("damaged");
    assert_eq!(newest(&store).await, None);
    store.write(&config(1)).await.expect("written again");
    assert_eq!(newest(&store).await, Some(config(1)));
}

/// A writer retains the newest snapshots. It never deletes objects that are newer than its own
/// config or are not snapshots in this location.
pub(crate) async fn only_old_snapshots_are_deleted(location: &Location) {
    let (store, objects) = (location.store(), location.objects());
    let last = RETAINED + 3;
    let others = [
        name(last + 50),
        Path::from("README"),
        Path::from(format!("deeper/{}", name(1))),
    ];
    for at in &others {
        let put = objects.put(at, Bytes::from_static(b"x").into()).await;
        put.expect("put");
    }
    for version in 1..=last {
        store.write(&config(version)).await.expect("written");
    }
    let left: BTreeSet<Path> = objects
        .list(None)
        .map_ok(|object| object.location)
        .try_collect()
        .await
        .expect("listed");
    let kept = (last - RETAINED + 1..=last).map(name);
    assert_eq!(left, kept.chain(others).collect());
}

async fn newest(store: &SnapshotStore) -> Option<ClusterConfig> {
    let found = store.newest(CLUSTER, ConfigPosition::default()).await;
    found.expect("the store responds")
}
