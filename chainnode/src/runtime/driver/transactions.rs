//! The driver's part of transactions across shards: it carries messages between the heads of
//! shards, divides transactions by the known routes, and reads rows for the replicas.
//!
//! A shard gets all its inputs of a round in one step, so that their records form one group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::limits;
use catena_proto::message::{Body, Message};
use catena_proto::range::printable;
use catena_proto::time::Mono;
use catena_proto::transaction::{TransactionBody, TransactionMessage, Verdict};
use tokio::sync::oneshot;

use super::Driver;
use crate::replica::{Input, RowRead, TransactionInput, TransactionOutput};
use crate::runtime::base::clock;

/// Minimum interval at which the members of one chain are asked for its route.
const LOCATE_EVERY: Duration = Duration::from_millis(100);

/// The number of keys that the log names for an aborted transaction.
const LOGGED_KEYS_MAX: usize = 20;

/// A replica on some node.
type Address = (NodeId, ShardId);

/// A pause that this node has asked for.
struct Pause {
    head: Address,
    /// The first key of the paused range.
    start: Bytes,
    /// The signal to the scan, until the pause has begun.
    begun: Option<oneshot::Sender<()>>,
}

/// The work of transactions that the driver has yet to do.
#[derive(Default)]
pub(super) struct Exchange {
    /// The replicas' requests, in order, each with its shard.
    pub(super) outputs: Vec<(ShardId, TransactionOutput)>,
    inputs: BTreeMap<ShardId, Vec<TransactionInput>>,
    /// The pauses of this node's scans.
    pauses: BTreeMap<u64, Pause>,
    /// The chains whose members were recently asked for a route, and when.
    located: BTreeMap<ShardId, Mono>,
}

impl Exchange {
    pub(super) fn push_input(&mut self, shard: ShardId, input: TransactionInput) {
        self.inputs.entry(shard).or_default().push(input);
    }
}

impl Driver {
    /// Serves the replicas' requests and delivers their inputs, until all wait for a commit, a peer
    /// or the read pool.
    pub(super) fn run_transactions(&mut self) {
        while !(self.exchange.outputs.is_empty() && self.exchange.inputs.is_empty()) {
            let mut budget = limits::BATCH_BYTES_MAX;
            for (shard, output) in std::mem::take(&mut self.exchange.outputs) {
                self.serve(shard, output, &mut budget);
            }
            for (shard, inputs) in std::mem::take(&mut self.exchange.inputs) {
                self.step(shard, Input::Transactions(inputs));
            }
        }
    }

    /// Serves one request. `budget` has the bytes of rows that this pass may still read itself.
    fn serve(&mut self, shard: ShardId, output: TransactionOutput, budget: &mut usize) {
        let topology = &self.ctx.topology;
        match output {
            // Without a route the message is lost, and its sender asks for one.
            TransactionOutput::Send { key, body } => {
                if let Some(head) = self.head_of(&key) {
                    self.send_transaction(shard, head, body);
                }
            }
            TransactionOutput::Respond { to, body } => {
                self.send_transaction(shard, (to.node, to.shard), body);
            }
            TransactionOutput::Locate(key) => self.locate(&key),
            TransactionOutput::Divide(divide) => {
                let parts = divide.run(|key| {
                    topology
                        .chain_of(key)
                        .map(|chain| (chain.shard, chain.range))
                });
                self.exchange.push_input(shard, parts);
            }
            TransactionOutput::Read(read) => self.read_rows(shard, read, budget),
        }
    }

    fn head_of(&self, key: &[u8]) -> Option<Address> {
        let chain = self.ctx.topology.chain_of(key)?;
        Some((chain.head()?.node, chain.shard))
    }

    fn read_rows(&mut self, shard: ShardId, read: Box<RowRead>, budget: &mut usize) {
        let reads = &self.ctx.reads;
        if *budget > 0
            && let Some(rows) = reads.rows_from_memory(&read)
        {
            *budget = budget.saturating_sub(rows.as_ref().map_or(0, |rows| rows.bytes()));
            return self.exchange.push_input(shard, read.response(rows));
        }
        // The limits on a shard's waiters bound these tasks.
        let reading = Arc::clone(reads).send_rows(shard, read);
        catena_daemon::essential::spawn("transaction read", reading);
    }

    fn send_transaction(&mut self, sender: ShardId, (node, shard): Address, body: TransactionBody) {
        let message = TransactionMessage { sender, body };
        if node == self.ctx.identity.node {
            return self.on_transaction_message(node, shard, message);
        }
        self.round.messages.entry(node).or_default().push(Message {
            shard,
            epoch: Epoch::ZERO,
            body: Body::Transaction(Box::new(message)),
        });
    }

    pub(super) fn on_transaction_message(
        &mut self,
        from: NodeId,
        shard: ShardId,
        message: TransactionMessage,
    ) {
        match message.body {
            TransactionBody::Locate(key) => {
                if let Some(chain) = self.ctx.topology.chain_of(&key) {
                    let route = TransactionBody::Route(chain);
                    self.send_transaction(shard, (from, message.sender), route);
                }
            }
            TransactionBody::Route(chain) => drop(self.ctx.topology.learn_newer(&chain)),
            TransactionBody::Paused(id) => {
                let pause = self.exchange.pauses.get_mut(&id);
                if let Some(begun) = pause.and_then(|pause| pause.begun.take()) {
                    // The scan may have ended.
                    let _ = begun.send(());
                }
            }
            _ => {
                self.log_abort_by_recovery(shard, &message.body);
                let input = TransactionInput::Message { from, message };
                self.exchange.push_input(shard, input);
            }
        }
    }

    /// T14: records a prepare that is about to be discarded because its home, which has been
    /// recovered since, has no decision. A client may have had it confirmed.
    fn log_abort_by_recovery(&self, shard: ShardId, body: &TransactionBody) {
        if let TransactionBody::Resolve { attempt, verdict } = body
            && let Verdict::Undecided { at } = verdict
            && at.recovered > attempt.origin.epoch
            && let Some(local) = self.ctx.topology.shard(shard)
        {
            let replica = local.replica.read();
            let prepare = replica
                .open_prepares()
                .find(|open| open.attempt == *attempt);
            let keys = || {
                prepare
                    .into_iter()
                    .flat_map(|open| replica.changed_keys(open))
            };
            let first = Vec::from_iter(keys().take(LOGGED_KEYS_MAX).map(|key| printable(key)));
            if !first.is_empty() {
                tracing::warn!(
                    %shard, %attempt, keys = keys().count(), first_keys = first.join(", "),
                    "aborting a transaction whose home has no decision after its recovery"
                );
            }
        }
    }

    /// Asks the members of the chain that holds `key`, or has last held it, for its route. No master
    /// takes part, so a node that has missed a change finds the head while they are down.
    fn locate(&mut self, key: &Bytes) {
        let (topology, now) = (&self.ctx.topology, clock::now());
        let listed = || topology.chain(topology.listed_shard(key)?);
        let Some(ChainConfig { shard, members, .. }) = topology.chain_of(key).or_else(listed)
        else {
            return;
        };
        let located = &mut self.exchange.located;
        if located
            .get(&shard)
            .is_some_and(|at| now.since(*at) < LOCATE_EVERY)
        {
            return;
        }
        located.retain(|_, at| now.since(*at) < LOCATE_EVERY);
        located.insert(shard, now);
        for member in members {
            let locate = TransactionBody::Locate(key.clone());
            self.send_transaction(shard, (member.node, shard), locate);
        }
    }

    /// Asks the head of `range` to pause its writes. `begun` is dropped if it has no known head.
    pub(super) fn pause(&mut self, id: u64, range: KeyRange, begun: oneshot::Sender<()>) {
        let (start, begun) = (range.start.clone(), Some(begun));
        let Some(head) = self.head_of(&start) else {
            return self.locate(&start);
        };
        let pauses = &mut self.exchange.pauses;
        pauses.insert(id, Pause { head, start, begun });
        self.send_transaction(head.1, head, TransactionBody::Pause { id, range });
    }

    /// Ends a pause. One that never began may have followed an outdated route. The scan would not
    /// correct that, since any member serves its reads.
    pub(super) fn resume(&mut self, id: u64) {
        let Some(Pause { head, start, begun }) = self.exchange.pauses.remove(&id) else {
            return;
        };
        self.send_transaction(head.1, head, TransactionBody::Resume(id));
        if begun.is_some() {
            self.locate(&start);
        }
    }
}
