//! What the masters' state weighs, and what one change of it costs: counted, so that it is the same on every machine.
//!
//! A cluster may grow as long as these figures do not: `master/tests/state/weight.rs` holds them to it, and
//! `catena jepsen crowd` tells them of a state that real masters made.

use catena_proto::report::MasterFrame;
use catena_proto::wire;
use prost::Message;
use serde::Serialize;

use crate::state::{Applied, ChainStep, Change, Command, Controller, MasterState, WallMs};

/// What a state weighs. Bytes of the masters are those of their snapshots, as JSON; in memory it is about as much.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct StateSize {
    /// Registered nodes.
    pub nodes: usize,
    /// Chains.
    pub chains: usize,
    /// All that the masters keep, with the history of changes and the event log, which are bounded.
    pub state_bytes: usize,
    /// Of it for each chain, on average.
    pub chain_bytes: usize,
    /// Of it for each node, on average.
    pub node_bytes: usize,
    /// What each node holds of the cluster, as it travels: it grows with chains and nodes.
    pub held_bytes: usize,
    /// One change of one chain: in each master's log, without some hundred bytes of Raft's own.
    pub change_log_bytes: usize,
    /// The same: what is pushed to each node.
    pub change_push_bytes: usize,
    /// The same: entries of the state that a master copies.
    pub change_entries: usize,
}

/// Weighs a state; `None` before it has a chain.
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
        cause: "an operator asked for it".to_owned(),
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

/// Bytes of a value in a snapshot; 0 for one that cannot be written, which none is.
fn json<T: Serialize>(value: &T) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}
