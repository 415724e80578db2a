//! The client's routing table, which maps keys to chains.
//!
//! The table is filled from pages of routes and from `WRONG_CHAIN` errors, which any node may send
//! and which may be out of date. Only a higher epoch replaces a route (rule C1), and a route is
//! never dropped because a refresh failed. It is dropped when a newer route of another shard has
//! its first key, as after a merge of shards.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange, NodeInfo};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::limits::{NODES_MAX, SHARDS_MAX};
use catena_proto::range::is_at_or_after;

/// A chain's configuration and its index in the table.
#[derive(Clone, Debug)]
pub struct Route {
    /// The newest known config.
    pub chain: ChainConfig,
    /// The shard's index, assigned in order of discovery. A full table reuses dropped ones.
    pub place: usize,
}

/// The result of offering a chain config to the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learned {
    /// The shard was unknown or the epoch is higher: the route was updated.
    Newer,
    /// The config is already known.
    Same,
    /// The table has a higher epoch, so the config is ignored.
    Older,
    /// The same epoch is known with different content, and the offer is ignored. Nodes raise an
    /// alarm for this (rule C2).
    Conflict,
    /// The shard is unknown and the table has reached its size limit, so the config is ignored.
    Full,
}

/// The known chains by key, and the addresses of their members.
#[derive(Clone, Debug, Default)]
pub struct RouteTable {
    routes: Vec<Route>,
    by_shard: BTreeMap<ShardId, usize>,
    /// Indexes into `routes`, ordered by start key.
    by_start: Vec<usize>,
    /// The shards whose routes are dropped. Their epochs remain, so that a node which still sends
    /// such a route cannot bring it back.
    dropped: BTreeSet<ShardId>,
    dropped_count: usize,
    /// The first keys that nodes have returned on request; `None` for a shard that the cluster has
    /// forgotten.
    starts: BTreeMap<ShardId, Option<Bytes>>,
    nodes: BTreeMap<NodeId, NodeInfo>,
}

impl RouteTable {
    /// Adds or updates the chains that are newer than the table's. Returns a result for each.
    pub fn learn<'a>(&mut self, chains: impl IntoIterator<Item = &'a ChainConfig>) -> Vec<Learned> {
        let verdicts: Vec<Learned> = chains
            .into_iter()
            .map(|chain| self.learn_one(chain))
            .collect();
        if verdicts.contains(&Learned::Newer) {
            let chain = |place: &usize| &self.routes[*place].chain;
            let mut by_start: Vec<usize> = (0..self.routes.len()).collect();
            by_start.sort_by_key(|place| (&chain(place).range.start, Reverse(chain(place).epoch)));
            // The live routes that contain the start of the current one.
            let mut around: Vec<&ChainConfig> = Vec::new();
            by_start.retain(|place| {
                let current = chain(place);
                around.retain(|other| other.range.contains(&current.range.start));
                if around.iter().any(|other| other.supersedes(current)) {
                    self.dropped_count += usize::from(self.dropped.insert(current.shard));
                }
                let is_live = !self.dropped.contains(&current.shard);
                around.extend(is_live.then_some(current));
                is_live
            });
            self.by_start = by_start;
        }
        verdicts
    }

    fn learn_one(&mut self, chain: &ChainConfig) -> Learned {
        let Some(place) = self.by_shard.get(&chain.shard) else {
            if self.routes.len() >= SHARDS_MAX {
                let dropped = self.dropped.pop_first();
                let Some(place) = dropped.and_then(|shard| self.by_shard.remove(&shard)) else {
                    return Learned::Full;
                };
                self.by_shard.insert(chain.shard, place);
                self.routes[place].chain = chain.clone();
                return Learned::Newer;
            }
            let place = self.routes.len();
            self.by_shard.insert(chain.shard, place);
            self.routes.push(Route {
                chain: chain.clone(),
                place,
            });
            return Learned::Newer;
        };
        let held = &mut self.routes[*place].chain;
        match chain.epoch.cmp(&held.epoch) {
            std::cmp::Ordering::Greater => {
                *held = chain.clone();
                self.dropped.remove(&chain.shard);
                Learned::Newer
            }
            std::cmp::Ordering::Equal if chain == held => Learned::Same,
            std::cmp::Ordering::Equal => Learned::Conflict,
            std::cmp::Ordering::Less => Learned::Older,
        }
    }

    /// Adds or updates a node's address. Returns true if the table changed.
    ///
    /// Addresses are not versioned, and a lagging node may report an old one. The current address
    /// is therefore kept as long as it `works`.
    pub fn learn_node(&mut self, info: &NodeInfo, works: bool) -> bool {
        match self.nodes.get(&info.node) {
            Some(held) if held == info || (works && held.addr != info.addr) => false,
            None if self.nodes.len() >= NODES_MAX => false,
            _ => {
                self.nodes.insert(info.node, info.clone());
                true
            }
        }
    }

    /// Returns the route of the chain that holds `key`.
    ///
    /// While a split propagates, an old config of the lower half still covers the upper half. A
    /// shard's start never changes, so only the chain with the nearest start can hold the key.
    pub fn route_for(&self, key: &[u8]) -> Option<&Route> {
        self.starting_before(|start| is_at_or_after(key, start))
            .next()
            .filter(|route| route.chain.range.contains(key))
    }

    /// Returns the route of the chain that holds the last key before `end`. `None` means the end of
    /// the key space.
    pub fn before(&self, end: Option<&[u8]>) -> Option<&Route> {
        self.starting_before(|start| end.is_none_or(|end| start < end))
            .next()
            .filter(|route| match (route.chain.range.end.as_deref(), end) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(last), Some(end)) => last >= end,
            })
    }

    /// Returns the route of a shard, unless it was dropped.
    pub fn of_shard(&self, shard: ShardId) -> Option<&Route> {
        let route = self.routes.get(*self.by_shard.get(&shard)?);
        route.filter(|_| !self.is_dropped(shard))
    }

    /// Returns the first key of a shard, even if its route was dropped or is not known.
    pub(crate) fn first_key(&self, shard: ShardId) -> Option<&Bytes> {
        let route = self.by_shard.get(&shard).map(|place| &self.routes[*place]);
        let own = route.map(|route| &route.chain.range.start);
        own.or_else(|| self.starts.get(&shard)?.as_ref())
    }

    /// Returns true if the cluster remembers `shard`, or `None` if no node has reported that.
    pub(crate) fn is_remembered(&self, shard: ShardId) -> Option<bool> {
        self.starts.get(&shard).map(Option::is_some)
    }

    /// Records the first key that a node has returned for `shard`.
    pub(crate) fn learn_start(&mut self, shard: ShardId, start: Option<Bytes>) {
        if self.starts.len() >= SHARDS_MAX {
            self.starts.pop_first();
        }
        self.starts.insert(shard, start);
    }

    /// Returns true if another shard has taken over the keys of `shard`.
    pub(crate) fn is_dropped(&self, shard: ShardId) -> bool {
        self.dropped.contains(&shard)
    }

    /// Returns the number of routes that were ever dropped.
    pub(crate) const fn dropped_count(&self) -> usize {
        self.dropped_count
    }

    /// Returns the keys that a route is used for: its range, up to the start of the next chain.
    pub fn range_of(&self, route: &Route) -> KeyRange {
        let range = &route.chain.range;
        let start_of = |place: &usize| &self.routes[*place].chain.range.start;
        let next = self
            .by_start
            .partition_point(|place| *start_of(place) <= range.start);
        let next = self.by_start.get(next).map(start_of);
        KeyRange {
            start: range.start.clone(),
            end: next.into_iter().chain(&range.end).min().cloned(),
        }
    }

    /// Returns the routes whose start key satisfies the predicate `passes`, in descending key
    /// order.
    fn starting_before(&self, passes: impl Fn(&[u8]) -> bool) -> impl Iterator<Item = &Route> {
        let end = self
            .by_start
            .partition_point(|place| passes(&self.routes[*place].chain.range.start));
        self.by_start[..end]
            .iter()
            .rev()
            .map(|place| &self.routes[*place])
    }

    /// Returns all routes, including dropped ones, indexed by [`Route::place`].
    pub fn routes(&self) -> &[Route] {
        &self.routes
    }

    /// Returns the chains, ordered by start key.
    pub fn chains(&self) -> impl Iterator<Item = &ChainConfig> {
        self.by_start.iter().map(|place| &self.routes[*place].chain)
    }

    /// Returns the known nodes.
    pub const fn nodes(&self) -> &BTreeMap<NodeId, NodeInfo> {
        &self.nodes
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::config::{ChainPhase, Member};
    use catena_proto::ids::{DiskId, Epoch};
    use proptest::prelude::*;

    use super::*;

    fn chain(shard: u64, epoch: u64, start: &str, end: Option<&str>) -> ChainConfig {
        ChainConfig {
            shard: ShardId::new(shard),
            epoch: Epoch::new(epoch),
            range: KeyRange {
                start: Bytes::copy_from_slice(start.as_bytes()),
                end: end.map(|end| Bytes::copy_from_slice(end.as_bytes())),
            },
            phase: ChainPhase::Serving,
            recovered: Epoch::ZERO,
            version_target: Default::default(),
            members: vec![Member {
                node: NodeId::new(shard * 10 + epoch),
                disk: DiskId::new(1),
                joined_epoch: Epoch::new(1),
            }],
        }
    }

    fn shard_of(table: &RouteTable, key: &str) -> Option<u64> {
        table
            .route_for(key.as_bytes())
            .map(|route| route.chain.shard.get())
    }

    #[test]
    fn only_a_higher_epoch_replaces_a_route() {
        let mut table = RouteTable::default();
        let (old, new) = (chain(1, 1, "", None), chain(1, 3, "", None));
        assert_eq!(
            table.learn([&old, &new, &old]),
            [Learned::Newer, Learned::Newer, Learned::Older]
        );
        let mut conflicting = new.clone();
        conflicting.members.clear();
        assert_eq!(
            table.learn([&new, &conflicting]),
            [Learned::Same, Learned::Conflict]
        );
        assert_eq!(table.routes()[0].chain, new);
    }

    #[test]
    fn keys_are_found_at_and_between_the_bounds() {
        let mut table = RouteTable::default();
        table.learn([&chain(2, 1, "m", None), &chain(1, 1, "b", Some("m"))]);
        assert_eq!(shard_of(&table, "a"), None);
        assert_eq!(shard_of(&table, "b"), Some(1));
        assert_eq!(shard_of(&table, "lzz"), Some(1));
        assert_eq!(shard_of(&table, "m"), Some(2));
        assert_eq!(shard_of(&table, "zzz"), Some(2));
        let before = |end: Option<&[u8]>| table.before(end).map(|r| r.chain.shard.get());
        assert_eq!(before(None), Some(2));
        assert_eq!(before(Some(b"n")), Some(2));
        assert_eq!(before(Some(b"m")), Some(1));
        assert_eq!(before(Some(b"b")), None);
    }

    #[test]
    fn the_upper_half_of_a_split_wins_over_an_old_whole() {
        let mut table = RouteTable::default();
        table.learn([&chain(1, 1, "", None), &chain(2, 1, "m", None)]);
        assert_eq!(shard_of(&table, "z"), Some(2));
        assert_eq!(shard_of(&table, "c"), Some(1));
        let before = |end: &[u8]| table.before(Some(end)).map(|r| r.chain.shard.get());
        assert_eq!(before(b"m"), Some(1));
        assert_eq!(table.range_of(&table.routes()[0]).end, Some("m".into()));
        // The old whole does not get back what the upper half has passed on.
        table.learn([&chain(2, 2, "m", Some("t"))]);
        assert_eq!(shard_of(&table, "z"), None);
        assert!(table.before(None).is_none());
    }

    #[test]
    fn working_address_is_not_replaced() {
        let mut table = RouteTable::default();
        let info = |addr: &str| NodeInfo {
            node: NodeId::new(1),
            disk: DiskId::new(1),
            addr: addr.into(),
            http: String::new(),
            zone: String::new(),
        };
        assert!(table.learn_node(&info("a:1"), false));
        assert!(!table.learn_node(&info("b:1"), true));
        assert!(table.learn_node(&info("b:1"), false));
        assert!(!table.learn_node(&info("b:1"), false));
    }

    #[test]
    fn the_child_of_a_lost_split_gives_its_keys_back() {
        let mut table = RouteTable::default();
        table.learn(&[chain(1, 3, "", Some("m")), chain(2, 3, "m", None)]);
        let mut shard_after = |chain: ChainConfig| {
            table.learn([&chain]);
            table.route_for(b"x").map(|route| route.chain.shard.get())
        };
        assert_eq!(shard_after(chain(1, 1003, "", None)), Some(1));
        assert_eq!(shard_after(chain(1002, 1004, "m", None)), Some(1002));
        assert_eq!(shard_after(chain(1, 1004, "", Some("m"))), Some(1002));
    }

    #[test]
    fn route_that_a_newer_shard_covers_is_dropped_for_good() {
        let (mut table, merged) = (RouteTable::default(), chain(2, 3, "m", Some("t")));
        table.learn([&chain(1, 3, "", Some("m")), &merged]);
        table.learn(&[chain(3, 3, "t", None), chain(1, 4, "", Some("t"))]);
        assert_eq!(shard_of(&table, "p"), Some(1));
        assert_eq!(shard_of(&table, "x"), Some(3));
        assert!(table.of_shard(merged.shard).is_none());
        // Neither a later split nor an outdated node brings it back.
        table.learn([&chain(1, 5, "", Some("g")), &merged]);
        assert_eq!(shard_of(&table, "p"), None);
        table.learn([&chain(4, 5, "g", Some("t"))]);
        assert_eq!(shard_of(&table, "p"), Some(4));
    }

    #[test]
    fn a_merged_route_is_dropped_even_if_the_client_has_missed_the_merged_config() {
        let (mut table, right) = (RouteTable::default(), chain(1, 3, "m", None));
        table.learn([&chain(2, 3, "", Some("m")), &right]);
        table.learn([&chain(2, 20, "", Some("t"))]);
        assert!(table.is_dropped(right.shard));
        assert_eq!(
            (shard_of(&table, "p"), shard_of(&table, "x")),
            (Some(2), None)
        );
        assert_eq!(table.first_key(right.shard), Some(&right.range.start));
    }

    proptest! {
        #[test]
        fn the_highest_epoch_ever_offered_is_the_route(
            offers in prop::collection::vec((0..4_u64, 1..6_u64), 1..60),
        ) {
            let bounds = ["", "g", "n", "t"];
            let mut table = RouteTable::default();
            let mut highest = BTreeMap::new();
            for (shard, epoch) in offers {
                let at = usize::try_from(shard).expect("small");
                let offered = chain(shard, epoch, bounds[at], bounds.get(at + 1).copied());
                let seen = highest.entry(shard).or_insert(0);
                let verdict = table.learn([&offered])[0];
                prop_assert_eq!(verdict == Learned::Newer, epoch > *seen);
                *seen = epoch.max(*seen);
                for (shard, epoch) in &highest {
                    let at = usize::try_from(*shard).expect("small");
                    let route = table.route_for(format!("{}a", bounds[at]).as_bytes()).expect("routes are never dropped");
                    prop_assert_eq!(route.chain.epoch.get(), *epoch);
                }
            }
        }
    }
}
