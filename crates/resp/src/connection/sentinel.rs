//! Sentinel's discovery commands, with which a client library finds a serving node.
//!
//! Every node can serve every command, so each names itself as the master, and the library moves on
//! to its next sentinel when that node fails. The nodes need not agree, and no event is ever
//! published: a node that stops serving closes its connections instead.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::select_ok;
use tokio::time::Instant;

use super::Connection;
use crate::INTERNAL_PREFIX;
use crate::commands::{Outcome, Spec, bad_subcommand, quoted, word, wrong_arity};
use crate::info::DATABASE_ROWS;
use crate::node::Node;
use crate::reply::{Protocol, Reply};
use crate::store::Executor;

/// The name of the only service. redis-py looks it up in a list, so it cannot be the client's choice.
const SERVICE_NAME: &str = "catena";
const SUBCOMMANDS: &[&str] = &[
    "get-master-addr-by-name",
    "master",
    "masters",
    "replicas",
    "sentinels",
    "slaves",
];
/// The events of Sentinel to which client libraries subscribe, without their sign.
const EVENTS: &str = "switch-master sdown odown sentinel slave replica slave-reconf-done \
                      replica-reconf-done";
/// The signs of events, as channels and patterns spell them.
const SIGNS: [&str; 5] = ["+", "-", "[-+]", "[+-]", ""];

/// The events to which a connection has subscribed. [`EVENTS`] bounds their number.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    pub(super) channels: BTreeSet<Bytes>,
    pub(super) patterns: BTreeSet<Bytes>,
}

impl Subscriptions {
    fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    fn of(&mut self, command: &str) -> &mut BTreeSet<Bytes> {
        if command.starts_with('p') {
            &mut self.patterns
        } else {
            &mut self.channels
        }
    }
}

fn is_event(name: &[u8]) -> bool {
    let mut unsigned = (SIGNS.iter()).filter_map(|sign| name.strip_prefix(sign.as_bytes()));
    unsigned.any(|name| EVENTS.split(' ').any(|event| event.as_bytes() == name))
}

/// Describes this node as the master, and the rest of the cluster's `nodes` as other sentinels.
fn describe_master(node: &Node, nodes: usize) -> Reply {
    let (port, others) = (node.port.to_string(), nodes.saturating_sub(1).to_string());
    let fields = [
        ("name", SERVICE_NAME),
        ("ip", node.host.as_str()),
        ("port", port.as_str()),
        ("flags", "master"),
        ("role-reported", "master"),
        ("config-epoch", "0"),
        ("num-slaves", "0"),
        ("num-other-sentinels", others.as_str()),
        ("quorum", "1"),
    ];
    let fields = fields.map(|(name, value)| (Reply::text(name), Reply::text(value)));
    Reply::Map(fields.into())
}

/// Returns the reply to `ROLE`. A node does not know the other nodes' ports for Redis clients.
pub(super) fn role() -> Reply {
    let replicas = Reply::Array(Vec::new());
    Reply::Array(vec![Reply::text("master"), Reply::Integer(0), replicas])
}

impl Connection {
    pub(super) async fn sentinel(&mut self, args: &[Bytes]) -> Outcome {
        let reply: fn(&Node, usize) -> Reply = match (word(&args[1]).as_str(), &args[2..]) {
            ("masters", []) => |node, nodes| Reply::Array(vec![describe_master(node, nodes)]),
            (known, [name]) if SUBCOMMANDS.contains(&known) && name != SERVICE_NAME => {
                return Err(Reply::error(format!(
                    "ERR No such master with that name: use '{SERVICE_NAME}' instead of '{}'",
                    quoted(name)
                )));
            }
            ("master", [_]) => describe_master,
            ("get-master-addr-by-name", [_]) => |node, _| {
                let (host, port) = (node.host.as_str(), node.port.to_string());
                Reply::Array(vec![Reply::text(host), Reply::text(port)])
            },
            ("replicas" | "sentinels" | "slaves", [_]) => return Ok(Reply::Array(Vec::new())),
            _ => return Err(bad_subcommand(args, SUBCOMMANDS)),
        };
        let nodes = self.check_serving().await?;
        Ok(reply(&self.listener.node, nodes))
    }

    /// Succeeds if this node can read the user's first row or an internal one. Either is enough,
    /// because the user may have no grant, and may not depend on the shard of the internal rows.
    /// Returns the number of nodes that the reader knows.
    async fn check_serving(&mut self) -> Result<usize, Reply> {
        let user = self.executor()?.clone();
        let internal = Executor {
            store: self.listener.internal.clone(),
            ..user.clone()
        };
        let readable = self.access.readable(&DATABASE_ROWS).into_iter().take(1);
        let rows = readable.map(|range| (&user, range.start));
        let rows = rows.chain([(&internal, Bytes::from_static(INTERNAL_PREFIX.as_bytes()))]);
        let reads = rows.map(|(executor, row)| {
            let read = async move {
                executor.versions(vec![row]).await.map_err(drop)?;
                let client = executor.store.client().await.map_err(drop)?;
                Ok::<_, ()>(client.nodes().len())
            };
            read.boxed()
        });
        let failure = Reply::error(
            "UNAVAILABLE this node cannot read from its cluster: use another node, and see \
             `catena status`",
        );
        let (nodes, _) = select_ok(reads).await.map_err(|()| failure)?;
        Ok(nodes)
    }

    /// Runs `SUBSCRIBE`, `UNSUBSCRIBE` or their forms for patterns, which have a reply for each
    /// name. No unit may be pending.
    pub(super) async fn change_subscriptions(
        &mut self,
        command: &'static str,
        names: &[Bytes],
    ) -> std::io::Result<()> {
        let is_adding = !command.contains("unsubscribe");
        if is_adding && !names.iter().all(|name| is_event(name)) {
            self.send(Err(Reply::error(format!(
                "ERR unknown command '{command}': Catena does not support pub/sub, except for \
                 Sentinel's events; follow keys with `catena watch`, or the watches of the gRPC API"
            ))));
            return Ok(());
        }
        self.tally.on_reply(&Reply::OK, Instant::now());
        let subscribed = Vec::from_iter(self.session.subscriptions.of(command).iter().cloned());
        let names = if names.is_empty() { &subscribed } else { names };
        if names.is_empty() {
            self.confirm(command, Reply::Null);
        }
        for name in names {
            let subscribed = self.session.subscriptions.of(command);
            if is_adding {
                // A copy, because an argument may share the buffer of a large input.
                subscribed.insert(Bytes::copy_from_slice(name));
            } else {
                subscribed.remove(name);
            }
            self.confirm(command, Reply::Bulk(name.clone()));
            if self.wire.has_backlog() {
                self.wire.make_room().await?;
            }
        }
        Ok(())
    }

    fn confirm(&mut self, command: &str, name: Reply) {
        let count = Reply::count(self.session.subscriptions.count());
        let items = [Reply::text(command), name, count];
        self.wire.send_push(&items, self.session.protocol);
    }

    /// Returns the reply to a command that a subscription changes. RESP2 cannot tell a reply from a
    /// message, so its subscribers may send little else.
    pub(super) fn reply_to_subscriber(&self, spec: &Spec, args: &[Bytes]) -> Option<Reply> {
        if self.session.subscriptions.count() == 0 || self.session.protocol == Protocol::Resp3 {
            return None;
        }
        Some(match spec.name {
            "quit" | "reset" => return None,
            name if name.ends_with("subscribe") => return None,
            "ping" if args.len() > 2 => wrong_arity("ping"),
            "ping" => {
                let message = args.get(1).cloned().unwrap_or_default();
                Reply::Array(vec![Reply::text("pong"), Reply::Bulk(message)])
            }
            name => Reply::error(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / \
                 QUIT / RESET are allowed in this context"
            )),
        })
    }
}
