//! The snapshot store of a local cluster: a directory from which nodes read the cluster config.

use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::ids::ClusterId;
use catena_security::Security;
use catena_snapshots::SnapshotStore;

use super::layout::Layout;
use crate::cli::exit::Failure;

/// The time that the store may delay the start of an existing cluster.
pub(super) const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// Returns the store's `file://` URL.
pub(crate) fn url(layout: &Layout) -> String {
    let path = layout.store_dir();
    let mut url = "file://".to_owned();
    for byte in path.as_os_str().as_encoded_bytes() {
        match byte {
            b'/' | b'-' | b'_' | b'.' | b'~' => url.push(char::from(*byte)),
            byte if byte.is_ascii_alphanumeric() => url.push(char::from(*byte)),
            byte => url.push_str(&format!("%{byte:02X}")),
        }
    }
    url
}

/// Creates the store's directory if it is missing.
pub(crate) fn create(layout: &Layout) -> Result<(), Failure> {
    open(layout).map(drop)
}

/// Writes a config snapshot. If an earlier start already wrote this version, that one is kept,
/// because each version is determined by its predecessor.
pub(crate) async fn write(
    layout: &Layout,
    config: &ClusterConfig,
    signer: &Security,
) -> Result<(), Failure> {
    let store = open(layout)?.with_security(signer.clone());
    let written = store.write(config).await;
    written.map_err(|why| failed("writing the cluster config", layout, &why))
}

/// Returns the newest intact snapshot of this cluster.
pub(crate) async fn newest(
    layout: &Layout,
    cluster: ClusterId,
    verifier: &Security,
) -> Result<ClusterConfig, Failure> {
    let what = "reading the cluster config";
    let store = open(layout)?.with_security(verifier.clone());
    let found = store.newest(cluster, ConfigPosition::default()).await;
    let found = found.map_err(|why| failed(what, layout, &why))?;
    let none = "found no intact snapshot of this cluster";
    found.ok_or_else(|| failed(what, layout, &none))
}

fn open(layout: &Layout) -> Result<SnapshotStore, Failure> {
    SnapshotStore::open(&url(layout))
        .map_err(|why| failed("opening the snapshot store", layout, &why))
}

fn failed(what: &str, layout: &Layout, why: &dyn std::fmt::Display) -> Failure {
    Failure::local(
        format!("{what} in {}", layout.store_dir().display()),
        why,
        "restore the directory, or choose another one with --dir",
    )
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::ConfigVersion;
    use catena_proto::snapshot;

    use super::*;

    fn config(version: u64) -> ClusterConfig {
        let mut config = ClusterConfig::empty(ClusterId::new(7));
        config.position.version = ConfigVersion::new(version);
        config
    }

    #[tokio::test]
    async fn newest_intact_snapshot_of_this_cluster_is_used() {
        let dir = tempfile::tempdir().expect("a directory");
        let layout = Layout::open(Some(&dir.path().join("a b%"))).expect("opened");
        let plain = Security::default();
        assert!(newest(&layout, ClusterId::new(7), &plain).await.is_err());
        for version in [1, 2, 10] {
            write(&layout, &config(version), &plain)
                .await
                .expect("written");
        }
        let found = newest(&layout, ClusterId::new(7), &plain)
            .await
            .expect("found");
        assert_eq!(found, config(10));

        let name = snapshot::name(config(10).position);
        std::fs::write(layout.store_dir().join(name), b"CATSNAP half").expect("damaged");
        let found = newest(&layout, ClusterId::new(7), &plain)
            .await
            .expect("found");
        assert_eq!(found, config(2));
        assert!(newest(&layout, ClusterId::new(8), &plain).await.is_err());
    }

    #[test]
    fn special_characters_are_percent_encoded() {
        let dir = tempfile::tempdir().expect("a directory");
        let layout = Layout::open(Some(&dir.path().join("a b%"))).expect("opened");
        assert!(
            url(&layout).ends_with("/a%20b%25/store"),
            "{}",
            url(&layout)
        );
    }
}
