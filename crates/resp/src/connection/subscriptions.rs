//! Subscriptions to Sentinel's events, which are the only messages that Catena publishes.
//!
//! A connection has no queue of events. It keeps the view that its client knows, and sends the
//! difference to the latest one.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::Connection;
use crate::Denied;
use crate::commands::{Handler, Local, Spec, Topic, glob, wrong_arity};
use crate::reply::{Protocol, Reply};
use crate::sentinel::{Event, View};
use crate::store::is_blocked;

/// The channels of Sentinel. Libraries also subscribe to those on which Catena publishes nothing.
const CHANNELS: &str = "+switch-master +sdown -sdown +odown -odown +slave +replica +sentinel \
    -dup-sentinel +reset-master +new-epoch +try-failover +elected-leader +vote-for-leader \
    +failover-detected +failover-state-select-slave +failover-state-send-slaveof-noone \
    +failover-state-wait-promotion +failover-state-reconf-slaves +failover-end \
    +failover-end-for-timeout +selected-slave +promoted-slave +no-good-slave +slave-reconf-sent \
    +slave-reconf-inprog +slave-reconf-done +replica-reconf-done +convert-to-slave \
    +fix-slave-config +role-change -role-change +config-update-from +reboot +tilt -tilt +monitor \
    -monitor +set";
/// The signs of channels. Some libraries leave the sign out, or use one that Sentinel does not.
const SIGNS: [&str; 5] = ["+", "-", "[-+]", "[+-]", ""];
/// Maximum number of a connection's channels and patterns.
const SUBSCRIPTIONS_MAX: usize = 256;
/// Maximum length of a pattern.
const PATTERN_BYTES_MAX: usize = 64;
/// Delay between two tests of whether this node can commit.
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The events to which a connection has subscribed.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    pub(super) channels: BTreeSet<Bytes>,
    pub(super) patterns: BTreeSet<Bytes>,
    /// The view that the client knows, from a query or from events.
    seen: Option<Arc<View>>,
}

impl Subscriptions {
    pub(super) fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    /// Records the view behind a reply, so that a change before the subscription is not lost.
    pub(super) fn on_query(&mut self, view: &Arc<View>) {
        // A subscriber is still owed the events since its older view.
        if self.count() == 0 {
            self.seen = Some(Arc::clone(view));
        }
    }

    fn of(&mut self, topic: Topic) -> &mut BTreeSet<Bytes> {
        match topic {
            Topic::Channel => &mut self.channels,
            Topic::Pattern => &mut self.patterns,
        }
    }

    /// Returns the reason to refuse a subscription to `names`.
    fn check(&mut self, command: &str, topic: Topic, names: &[Bytes]) -> Result<(), Reply> {
        let too_many = || {
            Reply::error(format!(
                "ERR a connection may have at most {SUBSCRIPTIONS_MAX} subscriptions: use \
                 PSUBSCRIBE *"
            ))
        };
        // This bounds the matching below, which compares each name with every channel.
        if names.len() > SUBSCRIPTIONS_MAX {
            return Err(too_many());
        }
        let is_pattern = topic == Topic::Pattern;
        if !names.iter().all(|name| is_event(name, is_pattern)) {
            return Err(Reply::error(format!(
                "ERR unknown command '{command}': Catena does not support pub/sub, except for \
                 Sentinel's events; follow keys with `catena watch`, or the watches of the gRPC API"
            )));
        }
        let subscribed = self.of(topic);
        let added = names.iter().filter(|name| !subscribed.contains(*name));
        if added.count() + self.count() > SUBSCRIPTIONS_MAX {
            return Err(too_many());
        }
        Ok(())
    }

    /// Returns the messages that deliver `event`.
    fn messages(&self, (channel, text): &Event) -> Vec<Vec<Reply>> {
        let mut messages = Vec::new();
        if self.channels.contains(channel.as_bytes()) {
            messages.push(vec![Reply::text("message")]);
        }
        for pattern in &self.patterns {
            if glob::matches(pattern, channel.as_bytes()) {
                messages.push(vec![Reply::text("pmessage"), Reply::Bulk(pattern.clone())]);
            }
        }
        for message in &mut messages {
            message.extend([Reply::text(*channel), Reply::text(text.as_str())]);
        }
        messages
    }
}

/// Returns true if a channel or pattern concerns Sentinel. An application's own subscription is
/// refused, because it would wait forever.
fn is_event(name: &[u8], is_pattern: bool) -> bool {
    let is_pattern = is_pattern && name.len() <= PATTERN_BYTES_MAX;
    CHANNELS.split(' ').map(str::as_bytes).any(|channel| {
        let sign = name.strip_suffix(&channel[1..]);
        SIGNS.iter().any(|known| sign == Some(known.as_bytes()))
            || is_pattern && glob::matches(name, channel)
    })
}

impl Connection {
    /// Like [`super::Wire::receive`], and meanwhile sends events.
    pub(super) async fn receive_as_subscriber(&mut self) -> io::Result<bool> {
        while let Some(seen) = self.session.subscriptions.seen.clone() {
            let view = tokio::select! {
                // A client that never stops sending must still get its events.
                biased;
                view = self.listener.sentinel.view_after(&seen) => view,
                received = self.wire.receive() => return received,
            };
            let (subscriptions, events) = (&self.session.subscriptions, view.events_since(&seen));
            let mut messages = Vec::new();
            for event in &events {
                messages.extend(subscriptions.messages(event));
            }
            // A node that is cut off finds every other node down, and would call clients to itself.
            // A read would not reveal that until the node's lease has ended.
            if !messages.is_empty() && !self.can_commit().await {
                tokio::select! {
                    () = sleep(COMMIT_RETRY_DELAY) => continue,
                    received = self.wire.receive() => return received,
                }
            }
            for message in messages {
                self.wire.send_push(&message, self.session.protocol);
            }
            self.session.subscriptions.seen = Some(view);
            self.wire.make_room().await?;
        }
        self.wire.receive().await
    }

    /// Returns true if this node can commit in the shard of one of the [`Self::test_rows`].
    async fn can_commit(&mut self) -> bool {
        self.authorize();
        let rows = self.test_rows().unwrap_or_default();
        // An idle connection must not keep its user's client open.
        self.executor = Err(Denied(String::new()));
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

    /// Runs `SUBSCRIBE`, `UNSUBSCRIBE` or their forms for patterns, which have a reply for each
    /// name. No unit may be pending.
    pub(super) async fn change_subscriptions(
        &mut self,
        spec: &Spec,
        topic: Topic,
        names: &[Bytes],
    ) -> io::Result<()> {
        let command = spec.name;
        let is_adding = matches!(spec.handler, Handler::Local(Local::Subscribe(_)));
        if is_adding && let Err(refusal) = self.session.subscriptions.check(command, topic, names) {
            self.send(Err(refusal));
            return Ok(());
        }
        if is_adding && self.session.subscriptions.seen.is_none() {
            self.listener.sentinel.refresh().await;
            self.session.subscriptions.seen = Some(self.listener.sentinel.view());
        }
        self.tally.on_reply(&Reply::OK, Instant::now());
        let subscribed = Vec::from_iter(self.session.subscriptions.of(topic).iter().cloned());
        let names = if names.is_empty() { &subscribed } else { names };
        // The client waits for a reply even if there was nothing to unsubscribe from.
        if names.is_empty() {
            self.confirm(command, Reply::Null);
        }
        for name in names {
            let subscribed = self.session.subscriptions.of(topic);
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
        if let Handler::Local(Local::Subscribe(_) | Local::Unsubscribe(_)) = spec.handler {
            return None;
        }
        Some(match spec.name {
            "quit" | "reset" => return None,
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
