//! A subscriber to every channel of one server, which collects messages and notifications.

use std::io::{ErrorKind, Read, Write};

use crate::harness::wire::{Connection, Value};

/// The channel of the message that ends a collection of messages.
const MARKER: &str = "marker";

/// Its methods return `None` if the server has refused a command or closed the subscription.
pub(super) struct Observer<S> {
    subscriber: Connection<S>,
    publisher: Connection<S>,
}

impl<S: Read + Write> Observer<S> {
    pub(super) fn new([mut subscriber, publisher]: [Connection<S>; 2]) -> Option<Self> {
        subscriber.send(&["PSUBSCRIBE", "*"]);
        let is_subscribed = matches!(subscriber.try_read(), Ok(Value::Array(_)));
        is_subscribed.then_some(Self {
            subscriber,
            publisher,
        })
    }

    /// Turns notifications on or off, and discards earlier messages. Expiries are left out, because
    /// each server chooses when to remove a key.
    pub(super) fn restart(&mut self, notifies: bool) -> Option<()> {
        let classes = if notifies { "Kg$lshzt" } else { "" };
        self.call(&["CONFIG", "SET", "notify-keyspace-events", classes])?;
        self.messages(0).map(drop)
    }

    /// Returns the channel and the text of each new message. Those of one channel are in order. The
    /// marker can overtake those of other publishers, so this also waits for `expected` messages.
    pub(super) fn messages(&mut self, expected: usize) -> Option<Value> {
        self.call(&["PUBLISH", MARKER, ""])?;
        let (mut messages, mut has_marker) = (Vec::new(), false);
        while !has_marker || messages.len() < expected {
            let message = match self.subscriber.try_read() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                message => message.ok()?.items()[2..].to_vec(),
            };
            match message[0].text().as_str() {
                MARKER => has_marker = true,
                // These are Sentinel's channels, and the key of commands with random effects.
                channel if channel.starts_with(['+', '-']) || channel.ends_with(":scratch") => {}
                _ => messages.push(message),
            }
        }
        messages.sort_by(|left, right| left[0].cmp(&right[0]));
        Some(Value::Array(
            messages.into_iter().map(Value::Array).collect(),
        ))
    }

    fn call(&mut self, words: &[&str]) -> Option<Value> {
        Some(self.publisher.call(words)).filter(|reply| !reply.is_error(""))
    }
}
