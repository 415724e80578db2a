//! Retired shards as *aliases*, for the SDKs from before merges.
//!
//! Those SDKs keep the route of a merged shard, or cannot join two streams of a watch. So they
//! never see a merge: each retired shard keeps its keys in their routes, with the epoch and the
//! members of the shard that holds them now. That shard executes their requests.

use catena_proto::call::StaleBound;
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Seq, ShardId};

use super::routes::Start;
use super::topology::Topology;
use crate::runtime::base::clock;

/// Returns those of the sorted `starts` that lie in `range`, after its first key.
fn inside<'a>(starts: &'a [Start], range: &KeyRange) -> &'a [Start] {
    let rest = &starts[starts.partition_point(|(start, _)| *start <= range.start)..];
    &rest[..rest.partition_point(|(start, _)| range.contains(start))]
}

impl Topology {
    /// Returns true if a merge has ended `shard`, which some config supersedes. The alternative is
    /// a lost split (P9), whose history no shard continues.
    pub(crate) fn was_merged(&self, shard: ShardId) -> bool {
        let config = self.config();
        config.retired.contains_key(&shard)
            || config.merges.contains_key(&shard)
            || self.shard(shard).is_some_and(|local| {
                let replica = local.replica.read();
                replica.ownership().is_taken_over() || replica.seal().is_some()
            })
    }

    /// Returns the ended shards that begin inside `chain`, in key order: the last one for each key.
    fn ended_in(&self, chain: &ChainConfig) -> Vec<Start> {
        let index = self.start_index();
        let has_ended = |start: &&Start| {
            self.own_chain(start.1)
                .is_some_and(|own| chain.supersedes(&own))
        };
        let listed = inside(&index.starts, &chain.range).iter().filter(has_ended);
        let retired = inside(&index.retired, &chain.range).iter();
        let mut ended = Vec::from_iter(listed.chain(retired).cloned());
        ended.sort_unstable_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
        ended.dedup_by(|older, last| older.0 == last.0);
        ended
    }

    /// Divides `chain` into its own keys and those of its aliases, in key order.
    pub(crate) fn with_aliases(&self, chain: &ChainConfig) -> Vec<ChainConfig> {
        let mut routes = vec![chain.clone()];
        for (start, shard) in self.ended_in(chain) {
            let mut alias = chain.clone();
            if let Some(before) = routes.last_mut() {
                before.range.end = Some(start.clone());
            }
            (alias.shard, alias.range.start) = (shard, start);
            routes.push(alias);
        }
        routes
    }

    /// Returns the alias that has `key` of `chain`, or else the chain's own shard.
    pub(crate) fn alias_of(&self, chain: &ChainConfig, key: &[u8]) -> ShardId {
        let ended = self.ended_in(chain);
        let alias = ended.iter().rfind(|(start, _)| &start[..] <= key);
        alias.map_or(chain.shard, |(_, shard)| *shard)
    }

    /// Narrows the route of a refusal to the alias `named` if its chain has that one, and otherwise
    /// to the chain's own keys.
    pub(crate) fn alias_route(&self, refusal: &mut Refusal, named: ShardId) {
        self.rename_route(refusal, named);
        if let Some(chain) = refusal.chain.as_deref_mut()
            && let Some((next, _)) = self.ended_in(chain).into_iter().next()
        {
            chain.range.end = Some(next);
        }
    }

    /// Makes the route of a refusal that of the shard `named`, if its chain has taken that over.
    pub(crate) fn rename_route(&self, refusal: &mut Refusal, named: ShardId) {
        // The end of a watch at a split needs the route of the new shard.
        let named = (refusal.reason != Reason::OutOfRange).then_some(named);
        let Some(chain) = refusal.chain.as_deref_mut() else {
            return;
        };
        let is_held = |shard: &ShardId| {
            self.chain(*shard)
                .is_some_and(|holder| holder.shard == chain.shard)
        };
        let alias = named.filter(is_held);
        let alias = alias.and_then(|shard| Some((self.first_key(shard)?, shard)));
        if let Some((start, shard)) = alias.filter(|(start, _)| chain.range.contains(start)) {
            (chain.shard, chain.range.start) = (shard, start);
        }
    }

    /// Raises the position that a stale read of `shard` waits for, if that has aliases.
    ///
    /// Its client keeps one position for each alias, although a batch or a response may concern
    /// several. The local log has all that it can have seen.
    pub(crate) fn cover_aliases(&self, shard: ShardId, bound: &mut StaleBound) {
        let local = self.shard(shard).filter(|_| bound.lag_ms_max.is_none());
        let has_aliases = || {
            self.own_chain(shard)
                .is_some_and(|own| !self.ended_in(&own).is_empty())
        };
        if let Some(local) = local.filter(|_| has_aliases()) {
            let replica = local.replica.read();
            // A read without any bound must not wait for a blocked chain.
            if bound.seen > Seq::ZERO || replica.read_view().admit(clock::now()).is_ok() {
                bound.seen = bound.seen.max(replica.last());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::routes::tests::{after_merges, chain, topology};
    use super::*;

    #[test]
    fn each_first_key_of_a_retired_shard_begins_one_alias() {
        let chains = [chain(1, 30, "", "t"), chain(7, 30, "t", "")];
        let topology = after_merges(&chains, &[(2, "m"), (3, "f"), (4, "m"), (5, "t")]);
        let routes = [(1, "", "f"), (3, "f", "m"), (4, "m", "t")];
        let routes = routes.map(|(shard, start, end)| chain(shard, 30, start, end));
        assert_eq!(topology.with_aliases(&chains[0]), routes);
        assert_eq!(topology.with_aliases(&chains[1]), chains[1..]);
        let aliases =
            ["a", "f", "p"].map(|key| topology.alias_of(&chains[0], key.as_bytes()).get());
        assert_eq!(aliases, [1, 3, 4]);

        let route = |holder: usize, named| {
            let refusal = Refusal::new(Reason::WrongChain, "");
            let mut refusal = refusal.route(chains[holder].clone(), Vec::new());
            topology.alias_route(&mut refusal, ShardId::new(named));
            *refusal.chain.expect("the route stays")
        };
        assert_eq!([route(0, 1), route(0, 3), route(0, 4)], routes);
        assert_eq!(route(0, 2), chain(2, 30, "m", "t"));
        assert_eq!(route(1, 5), chain(5, 30, "t", ""));
        assert_eq!(route(1, 4), chains[1]);
    }

    #[test]
    fn a_listed_shard_is_an_alias_once_a_peer_has_shown_its_merge() {
        let (topology, merged) = (topology(), chain(1, 9, "", ""));
        topology.learn(&merged);
        let routes = [chain(1, 9, "", "c"), chain(2, 9, "c", "")];
        assert_eq!(topology.with_aliases(&merged), routes);
    }
}
