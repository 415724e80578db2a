//! The task that decides which logs this node keeps (rule H2), and asks the peers for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::ids::NodeId;
use futures::stream::{FuturesUnordered, StreamExt};

use super::History;
use crate::runtime::base::clock;

/// The interval at which the replicas and the archive are checked.
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Searches for history and copies it, until the node stops.
pub(crate) async fn run(history: Arc<History>) {
    tokio::select! {
        () = history.search_forever() => {}
        () = history.copy_forever() => {}
        () = history.evict_forever() => {}
        () = history.ctx.lifecycle.closed() => {}
    }
}

impl History {
    /// Returns the peers that may have history which this node has yet to copy. The result covers
    /// every chain that the node has joined before the call.
    pub(crate) fn needed_peers(&self) -> Vec<NodeId> {
        self.update_searches();
        self.searches.lock().needed_peers(clock::now())
    }

    /// Makes the searches match the replicas and the config.
    pub(super) fn update_searches(&self) {
        let (topology, retention) = (&self.ctx.topology, self.retention());
        let config = topology.config();
        let shards = Vec::from_iter(topology.shards.read().values().cloned());
        let (mut replicas, mut received) = (BTreeMap::new(), 0);
        for shard in shards {
            let replica = shard.replica.read();
            received += replica.received_bytes();
            let wanted = replica
                .history_interest()
                .map(|interest| (interest, replica.history_base()));
            replicas.extend(wanted.map(|wanted| (shard.id, wanted)));
        }
        let running = replicas
            .iter()
            .filter(|(shard, (_, base))| base.is_some() && !config.retired.contains_key(shard));
        let retired = config.retired.iter().filter_map(|(shard, retired)| {
            let (interest, _) = replicas.get(&topology.listed_shard(&retired.start)?)?;
            Some((
                *shard,
                (*interest, replicas.get(shard).and_then(|(_, base)| *base)),
            ))
        });
        let wanted = Vec::from_iter(
            running
                .map(|(shard, wanted)| (*shard, *wanted))
                .chain(retired),
        );
        let nodes = config.nodes.keys().copied();
        let peers = nodes.filter(|node| *node != self.ctx.identity.node);

        let mut searches = self.searches.lock();
        let now = clock::now();
        if retention.is_zero() {
            *searches = Default::default();
        }
        searches.tick(now, peers.collect(), retention);
        for (shard, (interest, base)) in wanted {
            if !retention.is_zero() && searches.want(now, shard, base, interest) {
                self.search_begun.notify_one();
            }
        }
        let mut latest = self.received.lock();
        if std::mem::replace(&mut latest.0, received) < received {
            latest.1 = Some(now);
        }
    }

    async fn search_forever(&self) {
        let (mut asking, mut check_at) = (FuturesUnordered::new(), clock::now());
        loop {
            if clock::now() >= check_at {
                check_at = clock::now().next(CHECK_EVERY);
                self.update_searches();
                // Calls in flight keep their connections. Idle ones would link every pair of nodes.
                self.channels.close_all();
            }
            let requests = self.searches.lock().take_requests(clock::now());
            for (peer, shards) in requests {
                asking.push(async move {
                    let response = self.list_at_peer(peer, &shards).await;
                    self.searches
                        .lock()
                        .on_response(clock::now(), (peer, &shards), response);
                });
            }
            tokio::select! {
                Some(()) = asking.next() => self.responded.notify_waiters(),
                () = self.search_begun.notified() => {}
                () = tokio::time::sleep(clock::until(check_at)) => {}
            }
        }
    }
}
