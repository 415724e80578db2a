//! Writes test data, and checks that a cluster holds exactly that data.

use std::collections::BTreeMap;

use catena_client::{Client, Options, ReadFrom, ScanRange};
use catena_testkit::WAIT_TIMEOUT;
use tokio::runtime::Runtime;

use super::Cluster;

/// Passes over all keys. Reads are spread across the members, so each member serves many of them.
const ROUNDS: usize = 6;

/// Keys and values that were acknowledged.
#[derive(Debug)]
pub(crate) struct Contents {
    prefix: String,
    rows: BTreeMap<String, String>,
}

/// Returns a client that reads from any member.
pub(crate) fn connect(cluster: &Cluster) -> (Runtime, Client) {
    let runtime = Runtime::new().expect("a runtime");
    let options = Options {
        timeout: WAIT_TIMEOUT,
        read_from: ReadFrom::Any,
        ..Options::default()
    };
    // Restarted nodes accept connections before they have replayed their logs.
    let mut client = None;
    catena_testkit::wait_until("a node responds", || {
        let connected = Client::connect(cluster.ready().endpoints.clone(), options.clone());
        client = runtime.block_on(connected).ok();
        client.is_some()
    });
    (runtime, client.expect("a cluster"))
}

impl Contents {
    /// Writes `count` keys under `prefix` sequentially, so that the log gets many frames.
    #[track_caller]
    pub(crate) fn write(cluster: &Cluster, prefix: &str, count: usize) -> Self {
        let (runtime, client) = connect(cluster);
        let mut contents = Self {
            prefix: prefix.to_owned(),
            rows: BTreeMap::new(),
        };
        runtime.block_on(async {
            for no in 0..count {
                let (key, value) = (format!("{prefix}{no:06}"), format!("{prefix} value {no}"));
                let put = client.put(key.clone(), value.clone()).await;
                put.unwrap_or_else(|error| panic!("{key}: {error}"));
                contents.rows.insert(key, value);
            }
        });
        contents
    }

    /// Verifies the data with a scan, and with point reads from every member.
    #[track_caller]
    pub(crate) fn check(&self, cluster: &Cluster) {
        let (runtime, client) = connect(cluster);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let found = runtime.block_on(async {
            let mut found = BTreeMap::new();
            let mut scan = client.scan(ScanRange::prefix(self.prefix.clone()));
            while let Some(row) = scan.next().await.expect("a page") {
                found.insert(text(&row.key), text(&row.value));
            }
            found
        });
        assert!(
            found == self.rows,
            "the scan differs from the written data: {} keys found, {} written",
            found.len(),
            self.rows.len()
        );
        runtime.block_on(async {
            for (key, value) in (0..ROUNDS).flat_map(|_| &self.rows) {
                let read = client.get(key.clone()).await.expect("a response");
                let read = read.map(|read| text(&read.value));
                assert_eq!(read.as_ref(), Some(value), "{key}");
            }
        });
    }
}
