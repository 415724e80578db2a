//! The store contract on a local directory, which most clusters use.

use tempfile::TempDir;

use super::contract::{self, Location, config};

/// Returns a location whose name needs percent-encoding in a URL.
fn temporary_location() -> (TempDir, Location) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let location = Location {
        address: format!("file://{}/snap%20shots", dir.path().display()),
        variables: Vec::new(),
    };
    (dir, location)
}

#[tokio::test]
async fn a_directory_meets_the_contract() {
    let (_dir, location) = temporary_location();
    contract::check_all(&location).await;
}

#[tokio::test]
async fn a_removed_directory_is_recreated() {
    let (dir, location) = temporary_location();
    let store = location.store();
    store.write(&config(1)).await.expect("written");
    let below = dir.path().join("snap shots");
    std::fs::remove_dir_all(&below).expect("removed");
    let found = store.newest(contract::CLUSTER, config(0).position).await;
    assert_eq!(found.expect("an empty store"), None);
    store.write(&config(2)).await.expect("written again");
    assert_eq!(std::fs::read_dir(&below).expect("recreated").count(), 1);
}
