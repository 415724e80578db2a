//! A simulated node's part of transactions across shards, as in the runtime's driver: it routes
//! messages, divides transactions, and reads rows.
//!
//! Messages travel on the simulated links, also those from a node to itself.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::message::{Body, Message};
use catena_proto::op::Found;
use catena_proto::transaction::{TransactionBody, TransactionMessage};
use catena_proto::turn::Token;

use super::world::World;
use crate::replica::{Input, Refusal, RowRead, TransactionInput, TransactionOutput};

/// The state of all nodes for transactions, apart from their replicas.
#[derive(Debug, Default)]
pub(in crate::sim) struct Exchange {
    /// The routes of the nodes that do not follow the newest configs.
    routes: BTreeMap<u64, KeptRoutes>,
    /// The nodes that read rows only when their engine runs, and those reads.
    late_readers: BTreeSet<u64>,
    /// Those of them that read only on command.
    held_readers: BTreeSet<u64>,
    late_reads: BTreeMap<u64, Vec<(ShardId, Box<RowRead>)>>,
    /// The turns that clients have received, by the numbers of their requests.
    pub(super) granted: BTreeMap<u64, (Token, Found)>,
}

#[derive(Debug)]
struct KeptRoutes {
    chains: Vec<ChainConfig>,
    /// True if the node's peers tell it nothing newer.
    is_pinned: bool,
}

impl Exchange {
    /// Drops the reads of a process that has ended.
    pub(in crate::sim) fn end_process(&mut self, n: u64) {
        self.late_reads.remove(&n);
    }
}

impl World {
    /// Plays `routes`, `rows`, `completed`, `written` and `settled`.
    pub(in crate::sim) fn play_transactions(&mut self, words: &[&str]) -> Option<()> {
        match *words {
            ["routes", n, "follow"] => drop(self.exchange.routes.remove(&n.parse().ok()?)),
            ["routes", n, how @ ("keep" | "pin")] => {
                self.keep_routes(n.parse().ok()?, how == "pin");
            }
            ["rows", n, "late"] => drop(self.exchange.late_readers.insert(n.parse().ok()?)),
            ["rows", n, "held"] => {
                self.exchange.late_readers.insert(n.parse().ok()?);
                self.exchange.held_readers.insert(n.parse().ok()?);
            }
            ["rows", n, "now"] => drop(self.answer_late_reads(n.parse().ok()?)),
            ["rows", n, "prompt"] => {
                self.exchange.late_readers.remove(&n.parse().ok()?);
                self.exchange.held_readers.remove(&n.parse().ok()?);
            }
            ["completed", request] => self.check_completed(request.parse().ok()?),
            ["written", request] => self.check_written(request.parse().ok()?),
            ["settled"] => self.check_settled(),
            _ => return None,
        }
        Some(())
    }

    fn newest_chains(&self) -> impl Iterator<Item = &ChainConfig> {
        (self.shards().into_iter()).filter_map(|shard| self.chain_of(shard))
    }

    fn keep_routes(&mut self, n: u64, is_pinned: bool) {
        let chains = self.newest_chains().cloned().collect();
        let kept = KeptRoutes { chains, is_pinned };
        self.exchange.routes.insert(n, kept);
    }

    /// Returns the chain of `key`, as far as node `n` knows.
    fn route(&self, n: u64, key: &[u8]) -> Option<&ChainConfig> {
        let holds = |chain: &&ChainConfig| chain.range.contains(key);
        match self.exchange.routes.get(&n) {
            Some(kept) => kept.chains.iter().find(holds),
            None => self.newest_chains().find(holds),
        }
    }

    /// Serves the requests of node `n`'s replica of the selected shard, and returns the responses.
    pub(in crate::sim) fn serve_transactions(
        &mut self,
        n: u64,
        outputs: Vec<TransactionOutput>,
    ) -> Vec<TransactionInput> {
        let mut responses = Vec::new();
        for output in outputs {
            match output {
                TransactionOutput::Send { key, body } => {
                    let chain = self.route(n, &key);
                    let head = chain.and_then(|chain| Some((chain.head()?.node, chain.shard)));
                    if let Some(head) = head {
                        self.send_transaction(n, head, body);
                    }
                }
                TransactionOutput::Respond { to, body } => {
                    self.send_transaction(n, (to.node, to.shard), body);
                }
                TransactionOutput::Locate(_) => {
                    if (self.exchange.routes.get(&n)).is_some_and(|kept| !kept.is_pinned) {
                        self.keep_routes(n, false);
                    }
                }
                TransactionOutput::Divide(divide) => {
                    let shard_of = |key: &[u8]| {
                        self.route(n, key)
                            .map(|chain| (chain.shard, chain.range.clone()))
                    };
                    responses.push(divide.run(shard_of));
                }
                TransactionOutput::Read(read) if self.exchange.late_readers.contains(&n) => {
                    let late = (self.shard(), read);
                    self.exchange.late_reads.entry(n).or_default().push(late);
                }
                TransactionOutput::Read(read) => responses.push(self.read_rows(n, &read)),
            }
        }
        responses
    }

    fn send_transaction(&mut self, n: u64, (to, shard): (NodeId, ShardId), body: TransactionBody) {
        let sender = self.shard();
        let message = Message {
            shard,
            epoch: Epoch::ZERO,
            body: Body::Transaction(Box::new(TransactionMessage { sender, body })),
        };
        self.send(n, to.get(), message);
    }

    fn read_rows(&mut self, n: u64, read: &RowRead) -> TransactionInput {
        let state = &self.node(n).disk.state;
        let find = |range: &KeyRange, ignored: &BTreeSet<Bytes>| {
            let counts = |key: &&Bytes| range.contains(key) && !ignored.contains(*key);
            Ok(state.rows.keys().find(counts).cloned())
        };
        read.response(read.run::<Refusal>(|key| Ok(state.row(key)), find))
    }

    /// Runs the reads that have waited for a node's engine. Returns false if there were none.
    pub(in crate::sim) fn run_late_reads(&mut self, n: u64) -> bool {
        !self.exchange.held_readers.contains(&n) && self.answer_late_reads(n)
    }

    fn answer_late_reads(&mut self, n: u64) -> bool {
        let reads = self.exchange.late_reads.remove(&n).unwrap_or_default();
        for (shard, read) in &reads {
            let rows = self.read_rows(n, read);
            self.step_in(*shard, n, Input::Transactions(vec![rows]));
        }
        !reads.is_empty()
    }

    /// Returns the input for a message that node `n` has sent to itself. As in a round of the
    /// driver, the messages that follow it for the same shard arrive in the same step.
    pub(in crate::sim) fn own_messages(&mut self, n: u64, first: Message) -> Input {
        let (from, shard) = (NodeId::new(n), first.shard);
        let link = self.links.entry((n, n)).or_default();
        let rest = std::iter::from_fn(|| link.pop_front_if(|next| next.shard == shard));
        let input = |message: Message| match message.body {
            Body::Transaction(message) => Some(TransactionInput::Message {
                from,
                message: *message,
            }),
            _ => None,
        };
        let messages = std::iter::once(first).chain(rest);
        Input::Transactions(messages.filter_map(input).collect())
    }
}
