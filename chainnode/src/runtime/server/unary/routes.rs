//! The pages of routes that clients and peers ask for.

use catena_proto::call::{RoutesCall, RoutesPage};
use catena_proto::config::KeyRange;
use catena_proto::ids::ShardId;
use catena_proto::limits::SHARD_STARTS_MAX;
use catena_proto::{limits, wire};
use tonic::Status;

use super::kv::{KvService, invalid};
use super::requester::Requester;

/// Maximum chains in one page of routes.
const ROUTES_MAX: usize = 256;
/// Maximum size of a chain and its members' addresses in a page of routes, in bytes. Each 128 is
/// for IDs, epochs, tags and lengths.
const ROUTE_BYTES_MAX: usize = 2 * limits::KEY_BYTES_MAX
    + 128
    + limits::CHAIN_MEMBERS_MAX * (2 * limits::ADDR_BYTES_MAX + limits::ZONE_BYTES_MAX + 128);
const _: () = assert!(
    (ROUTES_MAX + 1) * ROUTE_BYTES_MAX + SHARD_STARTS_MAX * (limits::KEY_BYTES_MAX + 128)
        < limits::STOCK_RESPONSE_BYTES_MAX
);
/// The page size that the SDK of 0.2 asks for. Its first request has nothing else to know it by.
const ROUTES_OF_0_2: usize = 256;

impl KvService {
    /// Returns a page of routes, and the first keys of the shards that the request names.
    pub(super) fn list_routes(
        &self,
        request: wire::RoutesRequest,
        by: &Requester,
    ) -> Result<wire::RoutesResponse, Status> {
        let named = request.shard_ids.clone();
        let call = RoutesCall::try_from(request).map_err(invalid)?;
        let call = self.ctx.admit(&by.sender, call)?;
        self.check(call.header.cluster)?;
        let topology = &self.ctx.topology;
        let most = call.chains_max.unwrap_or(ROUTES_MAX).clamp(1, ROUTES_MAX);
        let (start, end) = (call.start.clone(), None);
        let range = KeyRange { start, end };
        // The first chain may end before the range, and one more starts the next page.
        let mut chains = topology.chains_in(&range, most + 2);
        if by
            .agent
            .sees_aliases(call.chains_max == Some(ROUTES_OF_0_2))
        {
            let divided = chains.iter().flat_map(|chain| topology.with_aliases(chain));
            chains = divided.collect();
        }
        chains.retain(|chain| chain.range.overlap(&range).is_some());
        let next = chains.get(most).map(|first| first.range.start.clone());
        chains.truncate(most);
        let mut nodes = Vec::from_iter(chains.iter().flat_map(|chain| topology.nodes_of(chain)));
        nodes.sort_by_key(|node| node.node);
        nodes.dedup_by_key(|node| node.node);
        let page = RoutesPage {
            cluster: self.ctx.identity.cluster,
            chains,
            nodes,
            next,
        };
        let start_of = |shard_id| {
            let shard = ShardId::new(shard_id);
            let start_key = topology.first_key(shard);
            (start_key.is_some() || topology.is_forgotten(shard)).then_some(wire::ShardStart {
                shard_id,
                start_key,
            })
        };
        Ok(wire::RoutesResponse {
            shard_starts: named.into_iter().filter_map(start_of).collect(),
            ..(&page).into()
        })
    }
}
