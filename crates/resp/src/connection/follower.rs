//! The connection of another node's listener, which takes tickets from this one.

use std::io;
use std::pin::pin;

use bytes::Bytes;
use futures::future::{Either, select};

use super::Connection;
use crate::reply::{Protocol, Reply};
use crate::request::Limits;
use crate::store::{Follower, GREETING};

impl Connection {
    /// Returns the follower if `args` is a node's greeting. For any other client, it is an unknown
    /// command, since forecasts hold the values of all users.
    pub(super) fn follower(&self, args: &[Bytes]) -> Option<Follower> {
        match args {
            [name, record] if name == GREETING && self.access.is_node() => {
                self.resources.sequencer.accept(record)
            }
            _ => None,
        }
    }

    /// Exchanges messages until the connection must close.
    pub(super) async fn serve_follower(&mut self, mut follower: Follower) -> io::Result<()> {
        self.is_closing = true;
        self.pending.clear();
        let mut message = Some(Reply::Array(vec![Reply::text(GREETING)]));
        loop {
            if let Some(message) = &message {
                self.wire.send(message, Protocol::Resp2);
            }
            if self.wire.has_backlog() {
                self.wire.make_room().await?;
            }
            loop {
                match (self.parser).next(&mut self.wire.input, &Limits::AUTHENTICATED) {
                    Ok(Some(words)) if follower.receive(&words) => {}
                    Ok(None) if self.wire.input_charge.try_set(self.parser.held_bytes()) => break,
                    _ => return Ok(()),
                }
            }
            message = match select(pin!(follower.next_message()), pin!(self.wire.receive())).await {
                Either::Left((message, _)) => message,
                Either::Right((Ok(true), _)) => None,
                Either::Right((ended, _)) => return ended.map(drop),
            };
        }
    }
}
