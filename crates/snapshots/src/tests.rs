//! Signed, unsigned, forged and re-signed snapshots in a directory.

use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::ids::{ClusterId, ConfigVersion};
use catena_proto::snapshot;
use catena_security::{AuthMode, TlsMode};
use catena_testkit::Certificates;
use tempfile::TempDir;

use crate::{READ_FAILURES_MAX, RETAINED, SnapshotStore};

const CLUSTER: ClusterId = ClusterId::new(7);

fn config(version: u64) -> ClusterConfig {
    let mut config = ClusterConfig::empty(CLUSTER);
    config.position.version = ConfigVersion::new(version);
    config
}

/// Opens the store in `dir` as the process `me`.
fn open(ca: &Certificates, dir: &TempDir, me: &str, tls: TlsMode) -> SnapshotStore {
    let me = me.parse().expect("an identity");
    plain(dir).with_security(ca.security_in(tls, AuthMode::Off, me))
}

fn plain(dir: &TempDir) -> SnapshotStore {
    SnapshotStore::open(&format!("file://{}", dir.path().display())).expect("opened")
}

fn path(dir: &TempDir, version: u64) -> std::path::PathBuf {
    dir.path().join(snapshot::name(config(version).position))
}

async fn newest(store: &SnapshotStore) -> Option<ClusterConfig> {
    let found = store.newest(CLUSTER, ConfigPosition::default()).await;
    found.expect("the store responds")
}

#[tokio::test]
async fn an_unsigned_snapshot_is_used_until_tls_is_required_and_a_master_signs_it() {
    let (ca, dir) = (
        Certificates::new(CLUSTER),
        tempfile::tempdir().expect("a directory"),
    );
    plain(&dir).write(&config(1)).await.expect("written");
    let migrating = open(&ca, &dir, "node/1", TlsMode::Dial);
    assert_eq!(newest(&migrating).await, Some(config(1)));
    let node = open(&ca, &dir, "node/1", TlsMode::Require);
    assert_eq!(newest(&node).await, None);

    let master = open(&ca, &dir, "master/1", TlsMode::Accept);
    master.write(&config(1)).await.expect("signed");
    assert_eq!(newest(&node).await, Some(config(1)));
    assert_eq!(newest(&plain(&dir)).await, Some(config(1)));
    // ECDSA signatures are random, so equal bytes show that nothing was written.
    let signed = std::fs::read(path(&dir, 1)).expect("read");
    master.write(&config(1)).await.expect("present");
    assert_eq!(std::fs::read(path(&dir, 1)).expect("read"), signed);
}

#[tokio::test]
async fn forged_snapshots_neither_hide_nor_displace_the_signed_one() {
    let (ca, dir) = (
        Certificates::new(CLUSTER),
        tempfile::tempdir().expect("a directory"),
    );
    let master = open(&ca, &dir, "master/1", TlsMode::Require);
    let node = open(&ca, &dir, "node/1", TlsMode::Require);
    let (other_ca, signed) = (Certificates::new(CLUSTER), config(1));
    master.write(&signed).await.expect("written");
    // Signed by a node, signed under another CA, renamed, and many unsigned ones.
    node.write(&config(2)).await.expect("written");
    let stranger = open(&other_ca, &dir, "master/1", TlsMode::Require);
    stranger.write(&config(3)).await.expect("written");
    std::fs::copy(path(&dir, 1), path(&dir, 4)).expect("copied");
    for version in (5..).take(RETAINED + READ_FAILURES_MAX) {
        std::fs::write(path(&dir, version), snapshot::encode(&config(version))).expect("written");
    }
    master.write(&signed).await.expect("pruned");
    assert_eq!(newest(&node).await, Some(signed));

    // A forged object at the master's next position is replaced, not signed.
    let mut next = config(5);
    next.settings.lease_ms += 1;
    master.write(&next).await.expect("written");
    assert_eq!(newest(&node).await, Some(next));
}

#[tokio::test]
async fn a_master_under_a_new_ca_signs_the_snapshot_again() {
    let (old, new) = (Certificates::new(CLUSTER), Certificates::new(CLUSTER));
    let dir = tempfile::tempdir().expect("a directory");
    let node = open(&new, &dir, "node/1", TlsMode::Require);
    for (ca, expected) in [(&old, None), (&new, Some(config(1)))] {
        let master = open(ca, &dir, "master/1", TlsMode::Require);
        master.write(&config(1)).await.expect("written");
        assert_eq!(newest(&node).await, expected);
    }
}

#[tokio::test]
async fn a_write_removes_only_the_old_staged_files_of_snapshots() {
    let dir = TempDir::new().expect("a directory");
    let staged = |version| format!("{}#1", snapshot::name(config(version).position));
    let files = [
        (staged(1), true),
        (staged(2), false),
        ("notes#1".to_owned(), true),
    ];
    for (name, is_old) in &files {
        let file = std::fs::File::create(dir.path().join(name)).expect("created");
        if *is_old {
            file.set_modified(std::time::UNIX_EPOCH).expect("aged");
        }
    }
    plain(&dir).write(&config(3)).await.expect("written");
    let kept = files.map(|(name, _)| dir.path().join(name).exists());
    assert_eq!(kept, [false, true, true]);
}
