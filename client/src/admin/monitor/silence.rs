//! Decides whether a poll may stop waiting for processes that have not responded. No I/O.
//!
//! A host without power refuses no connection, so every poll would wait for its whole timeout. But
//! a short timeout would report a slow process as down. A poll therefore ends early only if the
//! masters' leader agrees.

use std::collections::BTreeSet;

use catena_proto::ids::MasterId;
use catena_proto::wire;

use super::view::Responses;
use crate::admin::ProcessStatus;
use crate::admin::is_unreachable;

/// The responses that the caller of a poll needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::admin) enum Needs {
    /// The responses of all processes that may be alive.
    LiveProcesses,
    /// The responses of the masters' leader and of a majority.
    Leader,
}

/// Returns true if there is a leader, and no process at any of `awaited` is both needed and alive
/// as far as it knows.
pub(super) fn are_given_up(
    awaited: &BTreeSet<String>,
    responses: &Responses,
    needs: Needs,
) -> bool {
    let masters = || {
        let statuses = responses.values().flatten();
        statuses.filter_map(|status| match status {
            ProcessStatus::Master(master) => Some(master),
            ProcessStatus::Node(_) => None,
        })
    };
    let leaders = masters().filter(|master| master.role == "leader");
    let Some(leader) = leaders.max_by_key(|master| master.term) else {
        return false;
    };
    // A leader that is cut off reaches no process, so its view of the others is no evidence.
    let has_majority = 2 * masters().count() > leader.masters.len();
    let awaits_live = || live_addresses(leader).any(|addr| awaited.contains(addr));
    has_majority && (needs == Needs::Leader || !awaits_live())
}

/// Returns the addresses of the processes that `leader` reports as alive.
fn live_addresses(leader: &wire::MasterStatusResponse) -> impl Iterator<Item = &String> {
    let masters = leader
        .masters
        .iter()
        .filter(|master| !is_unreachable(leader, MasterId::new(master.master_id)));
    let views = leader.nodes.iter();
    // A dead node is `unknown` for ten seconds after an election, which its host may have caused.
    let down = views.filter(|node| matches!(node.state.as_str(), "suspect" | "down" | "unknown"));
    let down: BTreeSet<u64> = down.map(|node| node.node_id).collect();
    let nodes = leader.config.iter().flat_map(|config| &config.nodes);
    let nodes = nodes.filter(move |node| !down.contains(&node.node_id));
    let masters = masters.map(|master| &master.addr);
    masters.chain(nodes.map(|node| &node.addr))
}
