//! A connection's subscriptions, and `PUBSUB`.
//!
//! A subscription takes effect at once, because some libraries do not wait for its confirmation.
//! That follows through the mailbox, once the other nodes can count the subscription.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::Connection;
use super::grants::{Grants, covers_notifications, row_named_by, start_of};
use super::sentinel::SentinelEvents;
use crate::commands::messaging::{
    channel_row, concerns_sentinel, is_local, is_notification, too_long,
};
use crate::commands::{
    Handler, Local, Outcome, Spec, Topic, bad_subcommand, glob, quoted, word, wrong_arity,
};
use crate::eval::events::CHANNEL_BYTES_MAX;
use crate::feed::{
    CONNECTION_BYTES_MAX, Chore, Enrollment, Feed, MATCH_COST_MAX, Mail, Mailbox, Scope, Subject,
    WatchHandle,
};
use crate::info::DATABASE_ROWS;
use crate::limits::REPLY_BYTES_MAX;
use crate::reply::{ErrorKind, Protocol, Reply};
use crate::sentinel::View;

/// Maximum length of a pattern. Matching takes up to its product with the length of the channel.
const PATTERN_BYTES_MAX: usize = 512;
/// Time for which a subscription that Sentinel's clients use, such as `*`, waits for shards. They
/// need their events most while shards are down. A watch that starts later costs a reconnection.
const SENTINEL_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    by_topic: [BTreeMap<Bytes, Enrollment>; Topic::ALL.len()],
    weight: usize,
    messages: Option<WatchHandle>,
    pub(super) keys: Option<WatchHandle>,
    /// True if a pattern such as `*` needs the watch of all keys once notifications are enabled.
    may_need_keys: bool,
    pub(super) sentinel: SentinelEvents,
}

impl Subscriptions {
    pub(super) const fn is_empty(&self) -> bool {
        self.weight == 0
    }

    pub(super) fn count(&self, topic: Topic) -> usize {
        self.by_topic[topic as usize].len()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = (Topic, &Bytes)> {
        let topics = Topic::ALL.into_iter().zip(&self.by_topic);
        topics.flat_map(|(topic, names)| names.keys().map(move |name| (topic, name)))
    }

    /// Records the view behind a reply, so that a change before the subscription is not lost.
    pub(super) fn on_query(&mut self, view: &Arc<View>) {
        // A subscriber is still owed the events since its older view.
        if self.is_empty() {
            self.sentinel.seen = Some(Arc::clone(view));
        }
    }

    /// Waits until a watch has started that the subscriptions were confirmed without.
    pub(super) async fn late_start(&self) -> Option<()> {
        tokio::select! {
            Some(()) = WatchHandle::late_start(self.messages.as_ref()) => Some(()),
            Some(()) = WatchHandle::late_start(self.keys.as_ref()) => Some(()),
            else => None,
        }
    }

    /// Waits until a pattern such as `*` needs the watch of all keys, and starts that.
    pub(super) async fn watch_keys_once_needed(
        &self,
        feed: &Arc<Feed>,
        mailbox: &Arc<Mailbox>,
    ) -> Option<WatchHandle> {
        if !self.may_need_keys || self.keys.is_some() {
            return None;
        }
        feed.notifications_enabled().await;
        let mut watch = feed.watch(Scope::Keys, Some(mailbox));
        watch.start_by(Instant::now() + SENTINEL_WAIT_MAX).await;
        Some(watch)
    }

    /// Returns the push that confirms a change, after which `pending` more subscriptions will exist.
    fn confirmation(&self, spec: &Spec, topic: Topic, name: Reply, pending: usize) -> Vec<Reply> {
        let count = match topic {
            Topic::ShardChannel => self.count(topic),
            _ => self.count(Topic::Channel) + self.count(Topic::Pattern),
        };
        vec![Reply::text(spec.name), name, Reply::count(count + pending)]
    }
}

/// Returns the error for a subscription, or for tracking, whose watch cannot start.
pub(super) fn watch_unavailable() -> Reply {
    let why = "UNAVAILABLE the command was not executed, and may be sent again: this node cannot \
               watch all shards that it needs; see `catena status`";
    Reply::Error(why.into(), ErrorKind::Unavailable)
}

/// Returns the error at the limits on subscriptions and tracked prefixes.
pub(super) fn too_many_interests() -> Reply {
    Reply::error(
        "ERR this connection or node has reached its limit of subscriptions and tracked prefixes: \
         remove some, or use another node",
    )
}

fn check_length(topic: Topic, name: &[u8]) -> Result<(), Reply> {
    match topic {
        Topic::Pattern if name.len() > PATTERN_BYTES_MAX => {
            Err(too_long("pattern", name, PATTERN_BYTES_MAX))
        }
        _ if name.len() > CHANNEL_BYTES_MAX => Err(too_long("channel", name, CHANNEL_BYTES_MAX)),
        _ => Ok(()),
    }
}

impl Connection {
    /// Runs `SUBSCRIBE`, `UNSUBSCRIBE` or one of their forms, which have a reply for each name. No
    /// unit may be pending.
    pub(super) async fn change_subscriptions(
        &mut self,
        spec: &Spec,
        topic: Topic,
        names: &[Bytes],
    ) -> io::Result<()> {
        self.check_grants()?;
        let mut outcome = Ok(());
        match spec.handler {
            Handler::Local(Local::Subscribe(_)) => {
                outcome = self.subscribe(spec, topic, names).await
            }
            _ => self.unsubscribe(spec, topic, names),
        }
        let subscriptions = &mut self.session.subscriptions;
        if subscriptions.is_empty() {
            (subscriptions.messages, subscriptions.keys) = (None, None);
            subscriptions.may_need_keys = false;
        }
        match outcome {
            Ok(()) => self.count_reply(&Reply::OK, 0, Instant::now()),
            Err(refusal) => {
                self.send_confirmations().await?;
                self.send(Err(refusal));
            }
        }
        Ok(())
    }

    async fn subscribe(&mut self, spec: &Spec, topic: Topic, names: &[Bytes]) -> Result<(), Reply> {
        let (feed, subject) = (Arc::clone(&self.resources.feed), Subject::Messages(topic));
        let weight: usize = names.iter().map(|name| subject.weight(name)).sum();
        if self.session.subscriptions.weight + weight > CONNECTION_BYTES_MAX {
            return Err(too_many_interests());
        }
        let subscribing = feed.subscribing.read().await;
        let deadline = self.prepare_sources(topic, names).await?;
        if !feed.has_room(subject, weight) {
            return Err(too_many_interests());
        }
        let (subscriptions, mut started) = (&mut self.session.subscriptions, Vec::new());
        for name in names {
            let is_new = !subscriptions.by_topic[topic as usize].contains_key(name);
            let items =
                subscriptions.confirmation(spec, topic, Reply::Bulk(name.clone()), is_new.into());
            self.unconfirmed += 1;
            let mut items = Some(items);
            // These confirmations do not wait in the mailbox for the directory.
            if let Some(items) = items.take_if(|_| !is_new || deadline.is_some()) {
                self.mailbox.post(Mail::Confirmation(items, None));
            }
            if !is_new {
                continue;
            }
            let enrollment = feed.enroll(subject, name, &self.mailbox, items);
            let (interest, start) = (Arc::clone(&enrollment.interest), start_of(topic, name));
            subscriptions.weight += subject.weight(name);
            subscriptions.by_topic[topic as usize].insert(interest.name.clone(), enrollment);
            if is_notification(start) {
                started.push((
                    interest,
                    row_named_by(start).unwrap_or(DATABASE_ROWS.start.clone()),
                ));
            } else if !is_local(name) {
                started.push((interest, channel_row(start)));
            }
        }
        let (listed_since, deadline) = (Instant::now(), deadline.filter(|_| !started.is_empty()));
        feed.mark_starts(started).await;
        drop(subscribing);
        if let Some(deadline) = deadline {
            let listed = feed.finish(Chore::WriteDirectory, listed_since);
            let _ = timeout_at(deadline, listed).await;
        }
        Ok(())
    }

    /// Checks the names of a subscription, and starts what their messages come from. Returns the
    /// deadline of the confirmation, if all names are for Sentinel.
    async fn prepare_sources(
        &mut self,
        topic: Topic,
        names: &[Bytes],
    ) -> Result<Option<Instant>, Reply> {
        let mut for_sentinel = 0;
        for name in names {
            check_length(topic, name)?;
            if concerns_sentinel(topic, name) {
                for_sentinel += 1;
            } else if !is_local(name) && !self.grants.admits(topic, name) {
                let what = if is_notification(name) {
                    "the keys of the channel"
                } else {
                    "the channel"
                };
                return Err(Reply::error(format!(
                    "NOPERM this user has no grant to read {what} '{}': see `catena role grant`",
                    quoted(name)
                )));
            }
            tokio::task::coop::consume_budget().await;
        }
        let deadline = (for_sentinel == names.len()).then(|| Instant::now() + SENTINEL_WAIT_MAX);
        let subscriptions = &mut self.session.subscriptions;
        if for_sentinel > 0 && subscriptions.sentinel.seen.is_none() {
            self.listener.sentinel.refresh().await;
            subscriptions.sentinel.seen = Some(self.listener.sentinel.view());
        }
        let feed = &self.resources.feed;
        let is_for_keys = |name: &Bytes| is_notification(start_of(topic, name));
        let may_need_keys = names.iter().any(|name| covers_notifications(topic, name));
        if may_need_keys {
            feed.refresh_setting(Instant::now()).await;
        }
        // Sentinel's clients subscribe to `*`, which must not make the node watch all keys in vain.
        let needs_keys = may_need_keys
            && (feed.flags().has_channels() || names.iter().any(|name| name.starts_with(b"_")));
        let needs_messages = names
            .iter()
            .any(|name| !is_for_keys(name) && !is_local(name));
        for (is_needed, scope, kept) in [
            (needs_messages, Scope::Messages, &mut subscriptions.messages),
            (needs_keys, Scope::Keys, &mut subscriptions.keys),
        ] {
            if is_needed {
                let mut watch = feed.watch(scope, Some(&self.mailbox));
                match deadline {
                    Some(deadline) => watch.start_by(deadline).await,
                    None if watch.is_running().await => {}
                    None => return Err(watch_unavailable()),
                }
                kept.get_or_insert(watch);
            }
        }
        subscriptions.may_need_keys |= may_need_keys;
        Ok(deadline)
    }

    fn unsubscribe(&mut self, spec: &Spec, topic: Topic, names: &[Bytes]) {
        let subscriptions = &mut self.session.subscriptions;
        let names = match names {
            [] => subscriptions.by_topic[topic as usize]
                .keys()
                .cloned()
                .collect(),
            _ => names.to_vec(),
        };
        // The client waits for a reply even if there was nothing to unsubscribe from.
        let nothing = names.is_empty().then_some(None);
        for name in names.into_iter().map(Some).chain(nothing) {
            let mut since = None;
            if let Some(name) = &name
                && subscriptions.by_topic[topic as usize]
                    .remove(name)
                    .is_some()
            {
                subscriptions.weight -= Subject::Messages(topic).weight(name);
                since = (!is_local(name)).then(Instant::now);
            }
            let items = subscriptions.confirmation(spec, topic, name.into(), 0);
            self.unconfirmed += 1;
            self.mailbox.post(Mail::Confirmation(items, since));
        }
    }

    /// Runs `PUBSUB`, for the subscriptions of all nodes that this user could make too.
    pub(super) async fn pubsub(&mut self, args: &[Bytes]) -> Outcome {
        let (feed, subcommand) = (Arc::clone(&self.resources.feed), word(&args[1]));
        feed.refresh_directory(Instant::now()).await;
        let grants = Grants::of(&*self.access);
        let (topic, pattern) = match (subcommand.as_str(), &args[2..]) {
            ("channels", [] | [_]) => (Topic::Channel, args.get(2)),
            ("shardchannels", [] | [_]) => (Topic::ShardChannel, args.get(2)),
            ("numpat", []) => (Topic::Pattern, None),
            (name @ ("numsub" | "shardnumsub"), channels) => {
                let topic = if name == "numsub" {
                    Topic::Channel
                } else {
                    Topic::ShardChannel
                };
                let pair = |channel: &Bytes| {
                    let count = grants
                        .admits(topic, channel)
                        .then(|| feed.directory.lock().count(topic, channel));
                    [
                        Reply::Bulk(channel.clone()),
                        Reply::count(count.unwrap_or(0)),
                    ]
                };
                return Ok(Reply::Array(channels.iter().flat_map(pair).collect()));
            }
            _ => {
                let known = [
                    "channels",
                    "numpat",
                    "numsub",
                    "shardchannels",
                    "shardnumsub",
                ];
                return Err(bad_subcommand(args, &known));
            }
        };
        pattern.map_or(Ok(()), |pattern| check_length(Topic::Pattern, pattern))?;
        let (names, mut listed) = (
            Vec::from_iter(feed.directory.lock().names(topic).cloned()),
            Vec::new(),
        );
        for name in names {
            let mut cost = 0;
            if grants.admits(topic, &name)
                && pattern.is_none_or(|pattern| glob::matches_counting(pattern, &name, &mut cost))
            {
                listed.push(name);
            }
            if cost >= MATCH_COST_MAX {
                tokio::task::yield_now().await;
            }
            tokio::task::coop::consume_budget().await;
        }
        let reply = match topic {
            Topic::Pattern => Reply::count(listed.len()),
            _ => Reply::bulks(listed),
        };
        if reply.weight() > REPLY_BYTES_MAX {
            return Err(Reply::error(
                "ERR too many channels match: use a narrower pattern",
            ));
        }
        Ok(reply)
    }

    /// Returns the reply to a command that a subscription changes. RESP2 cannot tell a reply from a
    /// message, so its subscribers may send little else.
    pub(super) fn reply_to_subscriber(&self, spec: &Spec, args: &[Bytes]) -> Option<Reply> {
        if self.session.subscriptions.is_empty() || self.session.protocol == Protocol::Resp3 {
            return None;
        }
        if spec.changes_subscriptions() {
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
