//! Starts the sweeper of Redis collections. Any node can be a head, so one without a listener for
//! Redis clients runs it too.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_chainnode::RedisShards;
use catena_chainnode::runtime::RunningNode;
use catena_client::KeyRange;
use catena_composite::Generation;
use catena_daemon::essential;
use catena_proto::access::Identity;
use catena_resp::{HeadedShards, Store, sweep};
use futures::future::BoxFuture;
use tokio::task::JoinHandle;

use super::local_cluster::LocalCluster;

/// Starts the task, which may be aborted at any time. It connects once it has work.
pub(super) fn start(cluster: &LocalCluster, node: &RunningNode) -> JoinHandle<()> {
    let connect = cluster.connector(Some(&Identity::Node(cluster.node)));
    let store = Store::new(Box::new(move || connect(Store::client_options())));
    let shards = Box::new(LocalShards(RedisShards::of(node)));
    essential::spawn("sweeper", sweep(store, shards))
}

struct LocalShards(RedisShards);

impl HeadedShards for LocalShards {
    fn list(&self) -> BTreeMap<KeyRange, u64> {
        self.0.list()
    }

    fn has_quota(&self) -> bool {
        self.0.has_quota()
    }

    fn may_have_rows(&self, range: KeyRange) -> BoxFuture<'_, bool> {
        Box::pin(self.0.may_have_rows(range))
    }

    fn generations(&self, keys: Vec<Bytes>) -> BoxFuture<'_, Option<Vec<Option<Generation>>>> {
        Box::pin(self.0.generations(keys))
    }
}
