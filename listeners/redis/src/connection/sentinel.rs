//! Sentinel's discovery commands, with which a client library finds a serving node.
//!
//! Sentinel's events need no shard, and so do not come from the feed. A connection keeps the view
//! that its client knows, and sends the difference to the latest one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::select_ok;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::Connection;
use crate::commands::{Handler, Local, Outcome, Topic, bad_subcommand, glob, quoted, word};
use crate::commit::{Executor, is_blocked};
use crate::eval::Unit;
use crate::feed::Mail;
use crate::info::DATABASE_ROWS;
use crate::reply::{ErrorKind, Reply};
use crate::sentinel::{Address, Sentinel, View};
use crate::{Denied, INTERNAL_PREFIX, commands};

const SUBCOMMANDS: &[&str] = &[
    "get-master-addr-by-name",
    "master",
    "masters",
    "replicas",
    "sentinels",
    "slaves",
];

/// The subcommands of `SENTINEL`.
#[derive(Clone, Copy)]
enum Query {
    Address,
    Master,
    Masters,
    Replicas,
    Sentinels,
}

impl Query {
    fn parse(args: &[Bytes], service: &str) -> Result<Self, Reply> {
        let (query, name) = match (word(&args[1]).as_str(), &args[2..]) {
            ("masters", []) => return Ok(Self::Masters),
            ("get-master-addr-by-name", [name]) => (Self::Address, name),
            ("master", [name]) => (Self::Master, name),
            ("replicas" | "slaves", [name]) => (Self::Replicas, name),
            ("sentinels", [name]) => (Self::Sentinels, name),
            _ => return Err(bad_subcommand(args, SUBCOMMANDS)),
        };
        if name != service.as_bytes() {
            return Err(Reply::error(format!(
                "ERR No such master with that name: use '{service}' instead of '{}'",
                quoted(name)
            )));
        }
        Ok(query)
    }
}

/// Describes a node. Predis finds the first five fields by their positions, and takes the first of
/// `more` for the flags.
fn describe(name: &str, node: &Address, more: &[(&str, &str)]) -> Reply {
    let (port, run_id) = (node.port.to_string(), node.run_id());
    let first = [
        ("name", name),
        ("ip", node.host.as_str()),
        ("port", port.as_str()),
        ("runid", run_id.as_str()),
    ];
    let fields = first.iter().chain(more);
    let fields = fields.map(|(name, value)| (Reply::text(*name), Reply::text(*value)));
    Reply::Map(fields.collect())
}

/// Describes the master of a cluster with `nodes` nodes. Like Sentinel, it also counts the
/// sentinels that are down, because clients compare that number with a fixed minimum.
fn describe_master(service: &str, view: &View, nodes: usize) -> Reply {
    let replicas = view.replicas().count().to_string();
    let others = (nodes.max(view.serving.len()) - 1).to_string();
    let more = [
        ("flags", "master"),
        ("role-reported", "master"),
        ("config-epoch", "0"),
        ("num-slaves", replicas.as_str()),
        ("num-other-sentinels", others.as_str()),
        ("quorum", "1"),
    ];
    describe(service, &view.master, &more)
}

fn describe_replica(node: &Address, master: &Address) -> Reply {
    let port = master.port.to_string();
    let more = [
        // Predis reads from replicas unasked, and fails if their `ROLE` is `master`. This makes it
        // read from the master.
        ("flags-for-predis", "disconnected"),
        ("flags", "slave"),
        ("role-reported", "slave"),
        ("master-link-down-time", "0"),
        ("master-link-status", "ok"),
        ("master-host", master.host.as_str()),
        ("master-port", port.as_str()),
        ("slave-priority", "100"),
        ("slave-repl-offset", "0"),
    ];
    describe(&node.to_string(), node, &more)
}

/// Returns the reply to `ROLE`. A listed replica is a master too: it cannot report to a client that
/// a sentinel has sent from one that connects directly, and checks that it can write.
pub(super) fn role() -> Reply {
    let replicas = Reply::Array(Vec::new());
    Reply::Array(vec![Reply::text("master"), Reply::Integer(0), replicas])
}

/// Returns the reply with which a node that cannot read refuses a command, or `None` if it must only
/// close the connection. Clients try another node after a failed connection or an unknown master, but
/// many give up after an error reply to the commands with which they find and greet a master.
fn refusal_of(args: &[Bytes], service: &str, error: Reply) -> Option<Reply> {
    match commands::resolve(args) {
        Ok(spec) if matches!(spec.handler, Handler::Local(Local::Sentinel)) => {
            match Query::parse(args, service) {
                Ok(Query::Address) => Some(Reply::NullArray),
                Ok(Query::Masters) => Some(Reply::Array(Vec::new())),
                Ok(Query::Sentinels) => None,
                _ => Some(error),
            }
        }
        // Operators and their probes send `PING` too, and need the cause.
        Ok(spec) if spec.is_handshake(args) && spec.name != "ping" => None,
        _ => Some(error),
    }
}

impl Connection {
    fn service_name(&self) -> &str {
        self.listener.node.service_name.as_str()
    }

    /// Refuses the first command of a connection that was opened while this node is cut off, or
    /// in a standby or during a restore, and closes the connection.
    pub(super) fn turn_away(&mut self, args: &[Bytes]) {
        let why = "UNAVAILABLE this node is cut off from its cluster, the cluster is a standby, or a \
                   restore has not finished: use another node, or try again later";
        let error = Reply::Error(why.into(), ErrorKind::Unavailable);
        if let Some(refusal) = refusal_of(args, self.service_name(), error) {
            self.push(Unit::Ready(refusal));
        }
        self.is_closing = true;
    }

    pub(super) async fn sentinel(&mut self, args: &[Bytes]) -> Outcome {
        let query = Query::parse(args, self.service_name())?;
        // Clients ask right after their node has failed, when the last probe may still show it as
        // up.
        self.listener.sentinel.refresh().await;
        // A node that is cut off finds every other node down, and must not name itself.
        let nodes = match self.check_reading().await {
            Ok(nodes) => nodes,
            Err(error) => {
                let refusal = refusal_of(args, self.service_name(), error.clone());
                self.is_closing |= refusal.is_none();
                return Err(refusal.unwrap_or(error));
            }
        };
        let sentinel = &self.listener.sentinel;
        let view = sentinel.view();
        self.session.subscriptions.on_query(&view);
        let (service, master) = (self.service_name(), &view.master);
        Ok(match query {
            Query::Address => {
                let fields = [master.host.clone(), master.port.to_string()];
                Reply::Array(fields.map(Reply::text).into())
            }
            Query::Master => describe_master(service, &view, nodes),
            Query::Masters => Reply::Array(vec![describe_master(service, &view, nodes)]),
            Query::Replicas => {
                let replicas = view.replicas().map(|node| describe_replica(node, master));
                Reply::Array(replicas.collect())
            }
            Query::Sentinels => {
                let others = view.serving.iter();
                let others = others.filter(|node| **node != sentinel.address);
                let flags = [("flags", "sentinel")];
                let others = others.map(|node| describe(&node.run_id(), node, &flags));
                Reply::Array(others.collect())
            }
        })
    }

    /// Returns the user's first row and an internal one, each with the executor that may read it.
    /// This node serves if either works, because the user may have no grant, and may not depend on
    /// the shard of the internal rows.
    pub(super) fn test_rows(&self) -> Result<Vec<(Executor, Bytes)>, Reply> {
        let user = self.executor()?;
        let internal = Executor {
            store: self.listener.internal.clone(),
            ..user.clone()
        };
        let readable = self.access.readable(&DATABASE_ROWS).into_iter().take(1);
        let rows = readable.map(|range| (user.clone(), range.start));
        let internal = (internal, Bytes::from_static(INTERNAL_PREFIX.as_bytes()));
        Ok(rows.chain([internal]).collect())
    }

    /// Succeeds if this node can read. Returns the number of nodes that the reader knows.
    async fn check_reading(&mut self) -> Result<usize, Reply> {
        let reads = self.test_rows()?.into_iter().map(|(executor, row)| {
            let read = async move {
                executor.versions(vec![row]).await.map_err(drop)?;
                let client = executor.store.client().await.map_err(drop)?;
                Ok::<_, ()>(client.nodes().len())
            };
            read.boxed()
        });
        let why = "UNAVAILABLE this node cannot read from its cluster: use another node, and see \
             `catena status`";
        let failure = Reply::Error(why.into(), ErrorKind::Unavailable);
        let (nodes, _) = select_ok(reads).await.map_err(|()| failure)?;
        Ok(nodes)
    }
}

/// Delay between two tests of whether this node can commit.
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct SentinelEvents {
    /// The view that the client knows, from a query or from events.
    pub(super) seen: Option<Arc<View>>,
    /// The time of the next test, after this node could not commit.
    retry_at: Option<Instant>,
}

impl SentinelEvents {
    /// Returns true if the client is owed events.
    pub(super) fn is_behind(&self, sentinel: &Sentinel) -> bool {
        self.seen
            .as_ref()
            .is_some_and(|seen| *seen != sentinel.view())
    }

    /// Waits for a view that the client does not know. Returns `None` if it knows none.
    pub(super) async fn next_view(&self, sentinel: &Sentinel) -> Option<Arc<View>> {
        if let Some(at) = self.retry_at.filter(|at| *at > Instant::now()) {
            sleep_until(at).await;
        }
        Some(sentinel.view_after(self.seen.as_ref()?).await)
    }
}

impl Connection {
    pub(super) async fn send_sentinel_events(&mut self, view: Arc<View>) {
        let (subscriptions, mut messages) = (&self.session.subscriptions, Vec::new());
        let seen = subscriptions.sentinel.seen.iter();
        for (channel, text) in seen.flat_map(|seen| view.events_since(seen, self.service_name())) {
            for (topic, name) in subscriptions.names() {
                let mut message = match topic {
                    Topic::Channel if name == channel => vec![Reply::text("message")],
                    Topic::Pattern if glob::matches(name, channel.as_bytes()) => {
                        vec![Reply::text("pmessage"), Reply::Bulk(name.clone())]
                    }
                    _ => continue,
                };
                message.extend([Reply::text(channel), Reply::text(text.as_str())]);
                messages.push(message);
            }
        }
        // A node that is cut off finds every other node down, and would call clients to itself.
        // A read would not reveal that until the node's lease has ended.
        if !messages.is_empty() && !self.can_commit().await {
            self.session.subscriptions.sentinel.retry_at =
                Some(Instant::now() + COMMIT_RETRY_DELAY);
            return;
        }
        for message in messages {
            self.mailbox.post(Mail::Sentinel(message));
        }
        self.session.subscriptions.sentinel.seen = Some(view);
    }

    /// Returns true if this node can commit in the shard of one of the [`Self::test_rows`].
    async fn can_commit(&mut self) -> bool {
        self.authorize();
        let rows = self.test_rows().unwrap_or_default();
        // An idle connection must not keep its user's client open.
        self.executor = Err(Denied::Rejected(String::new()));
        let mut tests = FuturesUnordered::new();
        for (executor, row) in rows {
            tests.push(async move { is_blocked(&executor.store, row).await });
        }
        while let Some(is_blocked) = tests.next().await {
            if !is_blocked {
                return true;
            }
        }
        false
    }
}
