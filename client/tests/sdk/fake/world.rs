//! The state that all fake nodes share, and the faults scripted for each.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::batch::*;
use catena_proto::call::*;
use catena_proto::config::*;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::*;
use catena_proto::op::*;
use catena_proto::transaction::batch_of;
use catena_proto::turn::{GrantRequest, Granted, Token, Turn};
use catena_proto::watch::{KeyChange, WatchChange};

/// A fault that a node applies to a request.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Returns this error.
    Refuse(Refusal),
    /// Neither executes the request nor responds.
    Ignore,
    /// Executes the request and never responds.
    Swallow,
    /// Executes the request and breaks the connection.
    Break,
    /// Executes the request, and then revokes the caller on all nodes.
    Revoke,
}

/// The scripted faults and request counters of one node.
#[derive(Debug, Default)]
pub struct NodeState {
    /// Faults for the next requests, one each.
    pub script: VecDeque<Fault>,
    /// The fault for every request once `script` is empty.
    pub default_fault: Option<Fault>,
    /// Outdated chain configs that this node uses instead of the current ones.
    pub old_chains: Option<Vec<ChainConfig>>,
    /// The reason for which the node refuses every new gRPC call, before it reads a request.
    pub gate: Option<Reason>,
    /// The error for the next unary write.
    pub unary_refusal: Option<Refusal>,
    pub refused_calls: usize,
    pub frames: usize,
    pub reads: usize,
    /// The number of those reads that need no lease.
    pub stale_reads: usize,
    pub writes: usize,
    pub unary: usize,
    /// Scans that arrived on a pipe.
    pub piped_scans: usize,
    pub route_requests: usize,
    pub frame_requests_max: usize,
    pub watches: usize,
    /// This node does not retain changes up to here.
    pub compacted: Seq,
}

/// The data, sessions and topology of the fake cluster.
#[derive(Debug)]
pub struct World {
    pub cluster: ClusterId,
    pub chains: Vec<ChainConfig>,
    pub infos: Vec<NodeInfo>,
    pub data: BTreeMap<Bytes, Row>,
    pub seq: Seq,
    pub sessions: BTreeMap<SessionId, BTreeMap<SlotNo, (RequestNo, Outcome)>>,
    /// The shard of each session that was opened on a pipe.
    pub opened_in: Vec<ShardId>,
    pub nodes: BTreeMap<NodeId, NodeState>,
    /// Values larger than this many bytes are refused on the pipe with `USE_UNARY`.
    pub pipe_value_max: usize,
    pub scan_page_rows: usize,
    /// False if nodes refuse scans on a pipe with `USE_UNARY`, so that all scans use streams.
    pub pipes_scans: bool,
    /// The time that a scan takes between two of its pages.
    pub scan_pause: Duration,
    /// The time that a node takes to respond on a pipe.
    pub pipe_delay: Duration,
    /// The length of each granted turn. Nodes grant turns only if a test sets it to `Some`.
    pub holds: Option<Vec<Duration>>,
    /// True if nodes refuse every batch across shards.
    pub refuses_across_shards: bool,
    /// The change log for watches. It is recorded only if a test sets it to `Some`.
    pub log: Option<Vec<WatchChange>>,
    /// The number of progress notifications with which each new watch begins.
    pub notifications_per_watch: usize,
    /// For each watch that has stopped sending those, true if it has sent them all.
    pub notified: Vec<bool>,
    /// The key whose unary puts never get a response, and their number.
    pub blocked_key: Option<(Bytes, usize)>,
    /// For each of the next batches, true if it is executed and reported as interrupted.
    pub lose_batch_responses: VecDeque<bool>,
}

/// A node's reaction to a request.
pub enum Reply {
    Respond(CallResponse),
    Nothing,
    Break(Refusal),
}

impl World {
    pub fn new(chains: Vec<ChainConfig>, infos: Vec<NodeInfo>) -> Self {
        Self {
            cluster: ClusterId::new(0xca7e4a),
            chains,
            nodes: infos
                .iter()
                .map(|info| (info.node, NodeState::default()))
                .collect(),
            infos,
            data: BTreeMap::new(),
            seq: Seq::new(100),
            sessions: BTreeMap::new(),
            opened_in: Vec::new(),
            pipe_value_max: 64 << 10,
            scan_page_rows: 10,
            pipes_scans: false,
            scan_pause: Duration::ZERO,
            pipe_delay: Duration::ZERO,
            holds: None,
            refuses_across_shards: false,
            log: None,
            notifications_per_watch: 0,
            notified: Vec::new(),
            blocked_key: None,
            lose_batch_responses: VecDeque::new(),
        }
    }

    pub fn addr(&self, node: u64) -> String {
        self.infos[node as usize - 1].addr.clone()
    }

    pub fn node(&mut self, node: u64) -> &mut NodeState {
        self.nodes.entry(NodeId::new(node)).or_default()
    }

    /// Sets the gate of every node.
    pub fn refuse_all(&mut self, reason: Option<Reason>) {
        self.nodes.values_mut().for_each(|node| node.gate = reason);
    }

    /// Starts a new epoch of a shard with these members, head first.
    pub fn reconfigure(&mut self, shard: u64, members: &[u64]) {
        let chain = &mut self.chains[shard as usize - 1];
        chain.epoch = chain.epoch.next();
        chain.members = members
            .iter()
            .map(|id| Member {
                node: NodeId::new(*id),
                disk: DiskId::new((*id).into()),
                joined_epoch: Epoch::new(1),
            })
            .collect();
    }

    /// Splits the last shard at `key`, and returns the new chain.
    pub fn split(&mut self, key: &'static str) -> ChainConfig {
        let parent = self.chains.last_mut().expect("a chain");
        parent.epoch = parent.epoch.next();
        let mut child = parent.clone();
        (parent.range.end, child.range.start) = (Some(key.into()), key.into());
        child.shard = ShardId::new(child.shard.get() + 1);
        self.chains.push(child.clone());
        child
    }

    pub fn chains_of(&self, node: NodeId) -> &[ChainConfig] {
        let old = self.nodes.get(&node).and_then(|n| n.old_chains.as_deref());
        old.unwrap_or(&self.chains)
    }

    /// Handles a request on the pipe of `node`.
    pub fn call(&mut self, node: NodeId, call: &Call) -> Reply {
        let state = self.nodes.entry(node).or_default();
        match &call.body {
            CallBody::Get { stale, .. } => {
                state.reads += 1;
                state.stale_reads += usize::from(stale.is_some());
            }
            CallBody::Command { .. } => state.writes += 1,
            CallBody::Scan(_) => {
                state.piped_scans += 1;
                if !self.pipes_scans {
                    let refusal = Refusal::new(Reason::UseUnary, "use a stream");
                    return Reply::Respond(CallResponse::Refused(refusal));
                }
            }
        }
        let fault = state
            .script
            .pop_front()
            .or_else(|| state.default_fault.clone());
        match fault {
            Some(Fault::Refuse(refusal)) => return Reply::Respond(CallResponse::Refused(refusal)),
            Some(Fault::Ignore) => return Reply::Nothing,
            Some(Fault::Swallow) => {
                self.execute(node, call);
                return Reply::Nothing;
            }
            Some(Fault::Break) => {
                self.execute(node, call);
                return Reply::Break(Refusal::interrupted("broken on purpose"));
            }
            Some(Fault::Revoke) => {
                self.execute(node, call);
                self.refuse_all(Some(Reason::Unauthenticated));
                let mut refusal = Refusal::new(Reason::Unauthenticated, "revoked");
                refusal.indefinite = true;
                return Reply::Break(refusal);
            }
            None => {}
        }
        Reply::Respond(self.execute(node, call))
    }

    fn execute(&mut self, node: NodeId, call: &Call) -> CallResponse {
        let key = match &call.body {
            CallBody::Get { key, .. }
            | CallBody::Command {
                command: Command::Write { key, .. },
                ..
            } => Some(key),
            CallBody::Command { command, .. } => batch_of(command).and_then(Batch::first_key),
            CallBody::Scan(scan) => Some(&scan.range.start),
        };
        let held = self.chains_of(node).iter().find(|c| match key {
            Some(key) => c.range.contains(key),
            None => c.shard == call.shard,
        });
        let Some(chain) = held.cloned() else {
            return CallResponse::Refused(Refusal::new(Reason::WrongChain, "no such shard"));
        };
        let reads = !matches!(call.body, CallBody::Command { .. });
        let serves = if reads {
            chain.position(node).is_some()
        } else {
            chain.head().is_some_and(|m| m.node == node)
        };
        let newer = call.epoch.is_some_and(|epoch| epoch > chain.epoch);
        if !serves || chain.shard != call.shard || newer {
            return CallResponse::Refused(self.wrong_chain(chain));
        }
        match &call.body {
            CallBody::Command { command, .. }
                if (self.refuses_across_shards || matches!(command, Command::Batch(_)))
                    && batch_of(command).is_some_and(|batch| self.spans_shards(batch)) =>
            {
                CallResponse::Refused(Refusal::new(Reason::CrossShard, "keys of two shards"))
            }
            CallBody::Get { key, .. } => self.read(key),
            CallBody::Scan(scan) => self.short_scan(chain, scan),
            CallBody::Command { request, command } => {
                if *command == Command::OpenSession {
                    self.opened_in.push(chain.shard);
                }
                self.command(*request, command)
            }
        }
    }

    fn spans_shards(&self, batch: &Batch) -> bool {
        let has_all = |chain: &ChainConfig| batch.keys().all(|key| chain.range.contains(key));
        !self.chains.iter().any(has_all)
    }

    pub fn wrong_chain(&self, chain: ChainConfig) -> Refusal {
        Refusal::new(Reason::WrongChain, "retry at a member of this chain")
            .route(chain, self.infos.clone())
    }

    /// Returns the rows of a scan, in its order.
    pub fn scan_rows(&self, scan: &ScanCall) -> Vec<ScanRow> {
        let mut rows: Vec<ScanRow> = self
            .data
            .iter()
            .filter(|(key, _)| scan.range.contains(key))
            .map(|(key, row)| ScanRow {
                key: key.clone(),
                row: row.clone(),
            })
            .collect();
        if scan.reverse {
            rows.reverse();
        }
        rows.truncate(scan.limit.map_or(usize::MAX, |limit| limit as usize));
        rows
    }

    fn short_scan(&self, chain: ChainConfig, scan: &ScanCall) -> CallResponse {
        if chain
            .range
            .end
            .as_ref()
            .is_some_and(|end| scan.range.contains(end))
        {
            return CallResponse::Refused(self.wrong_chain(chain));
        }
        let rows = self.scan_rows(scan);
        if rows.len() > self.scan_page_rows {
            return CallResponse::Refused(Refusal::new(Reason::UseUnary, "too large for the pipe"));
        }
        CallResponse::Page(Box::new(ScanPage {
            shard: chain.shard,
            rows,
            freshness: Freshness::default(),
        }))
    }

    fn read(&self, key: &Bytes) -> CallResponse {
        let freshness = Freshness {
            applied: self.seq,
            lag_ms: 7,
        };
        match self.data.get(key) {
            Some(row) if row.value.len() > self.pipe_value_max => {
                CallResponse::Refused(Refusal::new(Reason::UseUnary, "too large for the pipe"))
            }
            Some(row) => CallResponse::Row {
                row: row.clone(),
                freshness,
            },
            None => CallResponse::Absent { freshness },
        }
    }

    pub fn command(&mut self, request: Option<RequestId>, command: &Command) -> CallResponse {
        if let Some(request) = request {
            let Some(slots) = self.sessions.get(&request.session) else {
                let refusal = Refusal::new(Reason::UnknownSession, "no such session");
                return CallResponse::Refused(refusal);
            };
            match slots.get(&request.slot) {
                Some((no, outcome)) if *no == request.no => return CallResponse::Outcome(*outcome),
                Some((no, _)) if *no > request.no => {
                    return CallResponse::Refused(Refusal::new(
                        Reason::Superseded,
                        "the slot has a later request",
                    ));
                }
                _ => {}
            }
        }
        let before = self.log.is_some().then(|| self.data.clone());
        let outcome = match command {
            Command::OpenSession => {
                self.seq = self.seq.next();
                let session = SessionId::new(self.seq.get());
                self.sessions.insert(session, BTreeMap::new());
                Outcome::SessionOpened { session }
            }
            Command::CloseSession(session) => {
                self.sessions.remove(session);
                Outcome::SessionClosed
            }
            Command::Write { key, op } => self.change(key, op),
            Command::Batch(batch) => self.batch(batch),
            Command::Transaction(transaction) => {
                assert!(transaction.ranges.is_empty(), "the fake checks no ranges");
                match self.batch(&transaction.batch) {
                    Outcome::Written { .. } if self.spans_shards(&transaction.batch) => {
                        Outcome::Written { version: Seq::ZERO }
                    }
                    outcome => outcome,
                }
            }
            Command::Turn(request) => {
                let Some(holds) = &mut self.holds else {
                    return CallResponse::Refused(Refusal::new(Reason::Invalid, "`op` is not set"));
                };
                if let GrantRequest::Turn(turn) = &request {
                    holds.push(turn.hold);
                }
                let token = Token {
                    id: holds.len() as u64,
                    tenure: 1,
                    committed: self.seq,
                };
                let span = request.span();
                let turn = Turn { span, token };
                return CallResponse::Turn(Box::new(Granted { turn, rows: None }));
            }
            Command::RaiseVersions(_) | Command::LoadRows(_) | Command::MirrorRows(_) => {
                unreachable!("the fake has no `Restore` service")
            }
        };
        if let Some(before) = before {
            self.log_changes(&before);
        }
        if let Some(request) = request
            && let Some(slots) = self.sessions.get_mut(&request.session)
        {
            slots.insert(request.slot, (request.no, outcome));
        }
        if batch_of(command).is_some() && self.lose_batch_responses.pop_front() == Some(true) {
            return CallResponse::Refused(Refusal::interrupted("lost on purpose"));
        }
        CallResponse::Outcome(outcome)
    }

    /// Appends the changes of a command to the log.
    fn log_changes(&mut self, before: &BTreeMap<Bytes, Row>) {
        let seq = self.seq;
        let change = |key: &Bytes, now| WatchChange {
            seq,
            key: key.clone(),
            now,
            previous: None,
        };
        let written = self
            .data
            .iter()
            .filter(|(key, row)| before.get(*key) != Some(*row));
        let written = written.map(|(key, row)| change(key, KeyChange::Put(row.value.clone())));
        let deleted = before.keys().filter(|key| !self.data.contains_key(*key));
        let deleted = deleted.map(|key| change(key, KeyChange::Deleted));
        let changes: Vec<WatchChange> = written.chain(deleted).collect();
        self.log.get_or_insert_default().extend(changes);
    }

    fn batch(&mut self, batch: &Batch) -> Outcome {
        for (number, Condition { key, expect }) in batch.conditions.iter().enumerate() {
            let held = self.data.get(key);
            if !holds(expect, held) {
                return Outcome::ConditionFailed {
                    condition: number as u16,
                    actual: held.map(|row| row.version),
                };
            }
        }
        let before = self.data.clone();
        for Change { key, op } in &batch.changes {
            let op = match op.clone() {
                ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => {
                    WriteOp::Put { value }
                }
                ChangeOp::Delete => WriteOp::Delete,
                ChangeOp::Incr { by } => WriteOp::Incr { by },
                ChangeOp::Append { suffix } => WriteOp::Append { suffix },
                ChangeOp::SetTtl { .. } => continue,
            };
            if let failed @ (Outcome::NotANumber | Outcome::Overflow) = self.change(key, &op) {
                self.data = before;
                return failed;
            }
        }
        let version = self.seq;
        for Change { key, op } in &batch.changes {
            if let Some(row) = self.data.get_mut(key) {
                row.version = version;
                if let ChangeOp::Put { ttl, .. } = op {
                    row.ttl = *ttl;
                }
            }
        }
        Outcome::Written { version }
    }

    fn change(&mut self, key: &Bytes, op: &WriteOp) -> Outcome {
        let version = self.seq.next();
        let held = self.data.get(key).cloned();
        let mut set = |value: Bytes| {
            self.seq = version;
            let ttl = None;
            let row = Row {
                value,
                version,
                ttl,
            };
            self.data.insert(key.clone(), row);
        };
        match op {
            WriteOp::Put { value } => set(value.clone()),
            WriteOp::Append { suffix } => {
                let before = held.map_or_else(Bytes::new, |row| row.value);
                set([&before[..], suffix].concat().into());
            }
            WriteOp::Cas { expect, value } => {
                if !holds(expect, held.as_ref()) {
                    return Outcome::CasFailed {
                        actual: held.map(|row| row.version),
                    };
                }
                set(value.clone());
            }
            WriteOp::Incr { by } => {
                let text = held.map_or_else(|| Bytes::from_static(b"0"), |row| row.value);
                let Some(number) = std::str::from_utf8(&text).ok().and_then(|t| t.parse().ok())
                else {
                    return Outcome::NotANumber;
                };
                let Some(value) = i64::checked_add(number, *by) else {
                    return Outcome::Overflow;
                };
                set(value.to_string().into());
                return Outcome::Incremented { version, value };
            }
            WriteOp::Delete => {
                self.seq = version;
                let existed = self.data.remove(key).is_some();
                return Outcome::Deleted { version, existed };
            }
        }
        Outcome::Written { version }
    }
}

fn holds(expect: &Expect, held: Option<&Row>) -> bool {
    match (expect, held) {
        (Expect::Absent, None) | (Expect::Present, Some(_)) => true,
        (Expect::Version(v), Some(row)) => row.version == *v,
        (Expect::Value(v), Some(row)) => row.value == *v,
        _ => false,
    }
}
