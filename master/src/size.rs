//! Measures the size of the master state and the cost of one change. Both are counted rather than
//! timed, so they are the same on every machine.
//!
//! The cost of a change must not grow with the cluster. `master/tests/state/size.rs` checks this,
//! and `catena jepsen crowd` reports the measurements for real masters.

use catena_proto::report::MasterFrame;
use catena_proto::wire;
use prost::Message;
use serde::Serialize;

use crate::state::{Applied, ChainStep, Change, Command, Controller, MasterState, WallMs};

/// The size of a master state. Sizes on the masters are those of the JSON snapshot; memory use is
/// similar.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct StateSize {
    /// The number of registered nodes.
    pub nodes: usize,
    /// The number of chains.
    pub chains: usize,
    /// The size of the complete state in bytes, including the bounded delta history and event log.
    pub state_bytes: usize,
    /// The average size of one chain and its shard record.
    pub chain_bytes: usize,
    /// The average size of one node's entry.
    pub node_bytes: usize,
    /// The encoded size of the cluster config that every node holds. It grows with the number of
    /// chains and nodes.
    pub held_bytes: usize,
    /// The size of one chain change in the Raft log, excluding a few hundred bytes of Raft
    /// overhead.
    pub change_log_bytes: usize,
    /// The size of the push that each node receives for one chain change.
    pub change_push_bytes: usize,
    /// The number of state entries that a master copies to apply one chain change.
    pub change_entries: usize,
}

/// Measures a state. Returns `None` if it has no chains yet.
#[must_use]
pub fn measure(state: &MasterState) -> Option<StateSize> {
    let config = state.config()?;
    let chain = config.chains.values().nth(config.chains.len() / 2)?;
    let chains = config.chains.iter();
    let chains = chains.map(|(shard, chain)| json(chain) + state.shard(*shard).map_or(0, json));
    let nodes = config.nodes.values().map(json);
    let command = Command {
        at: WallMs::default(),
        by: Controller::Operator,
        cause: "requested by an operator".to_owned(),
        change: Change::ReconfigureChain {
            shard: chain.shard,
            expected_epoch: chain.epoch,
            step: ChainStep::Reissue,
        },
    };
    let mut changed = state.clone();
    let Applied::Changed(delta) = changed.apply(&command) else {
        return None;
    };
    Some(StateSize {
        nodes: config.nodes.len(),
        chains: config.chains.len(),
        state_bytes: json(state),
        chain_bytes: chains.sum::<usize>() / config.chains.len(),
        node_bytes: nodes.sum::<usize>() / config.nodes.len().max(1),
        held_bytes: wire::ClusterConfig::from(&**config).encoded_len(),
        change_log_bytes: json(&command),
        change_push_bytes: wire::MasterFrame::from(MasterFrame::Push(delta)).encoded_len(),
        change_entries: changed.copied_since(state),
    })
}

/// Returns the JSON size of a value, or 0 if serialization fails, which it never does.
fn json<T: Serialize>(value: &T) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}
