//! The shards in which a worker will record the job that it pops.
//!
//! A head checks only the disks of its own chain. So a pop that needs room for its record also reads
//! a key in other chains, until it has met every node that could store the record.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_client::Client;
use catena_proto::config::ChainConfig;
use catena_proto::range::{KeyRange, key_after};
use futures::future::try_join_all;
use tokio::time::{Instant, timeout};

use super::Transaction;
use crate::store::failure::Failure;
use crate::store::queues::LOOKUP_TIMEOUT;
use crate::transaction::Unit;

impl Transaction<'_> {
    /// Returns the further keys that the batch of a pop must read. Usually there are none.
    ///
    /// # Errors
    /// If one of their shards is down, or the group must first be reduced to its pops.
    pub(super) async fn keys_beside_records(&self) -> Result<Vec<Bytes>, Failure> {
        let Some(row) = self.units.iter().find_map(Unit::first_row) else {
            return Ok(Vec::new());
        };
        let (client, queues) = (self.client, &self.executor.store.0.queues);
        let mut ranges = Vec::from_iter(queues.of(Some(row)).records.iter().cloned());
        ranges.retain(|range| !is_in_shard_of(client, row, range));
        if ranges.is_empty() {
            return Ok(Vec::new());
        }
        let now = Instant::now();
        if queues.of(Some(row)).takes_turn_to_learn_routes(now) {
            // Without them, the known routes must do.
            let _ = timeout(LOOKUP_TIMEOUT, client.learn_all_routes()).await;
        }
        let keys = keys_on_further_nodes(&client.chains(), row, &ranges);
        // Other commands must neither depend on those shards, nor use the reserve of a pop.
        if !keys.is_empty() && !self.units[..self.count].iter().all(Unit::is_plain_pop) {
            return Err(Failure::CrossShard);
        }
        // Only the first pop waits for a shard in the queue's lane, where it delays the producers.
        if !keys.is_empty() && queues.of(Some(row)).silent_record.is_some() {
            return Err(Failure::SilentRecords);
        }
        // A batch would keep the queue locked while it waits for a shard that is down.
        let probes = keys
            .into_iter()
            .map(|key| self.executor.probe_record(row, key));
        let keys = try_join_all(probes).await?;
        Ok(keys.into_iter().flatten().collect())
    }
}

fn is_in_shard_of(client: &Client, row: &[u8], range: &KeyRange) -> bool {
    let shard_of = |key: &[u8]| client.locate(key).map(|location| location.shard);
    let shard = shard_of(row);
    shard_of(&range.start) == shard && range.end.iter().all(|end| shard_of(end) == shard)
}

/// Returns a key of `ranges` in each chain that adds a node to those of the chain of `row`.
fn keys_on_further_nodes(chains: &[ChainConfig], row: &[u8], ranges: &[KeyRange]) -> Vec<Bytes> {
    let nodes_of = |chain: &ChainConfig| Vec::from_iter(chain.members.iter().map(|m| m.node));
    let own = chains.iter().filter(|chain| chain.range.contains(row));
    let mut nodes = BTreeSet::from_iter(own.flat_map(nodes_of));
    let key_in = |chain: &ChainConfig| {
        let shared = ranges
            .iter()
            .find_map(|range| range.overlap(&chain.range))?;
        let known = nodes.len();
        nodes.extend(nodes_of(chain));
        // The first key may be one that workers write, for which the read would wait.
        let unused = Some(key_after(&shared.start)).filter(|key| shared.contains(key));
        (nodes.len() > known).then(|| unused.unwrap_or(shared.start))
    };
    chains.iter().filter_map(key_in).collect()
}
