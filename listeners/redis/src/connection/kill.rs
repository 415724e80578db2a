//! `CLIENT KILL`, for the connections of this node's listener.

use bytes::Bytes;

use super::Connection;
use super::session::Filter;
use crate::commands::numbers::parse_integer;
use crate::commands::{Outcome, syntax_error, word};
use crate::info::Description;
use crate::reply::Reply;

/// A test that a connection must pass to be closed.
type Condition<'a> = Box<dyn Fn(&Description) -> bool + 'a>;

fn has_address(address: &[u8]) -> Condition<'_> {
    Box::new(move |other| other.from.to_string().as_bytes() == address)
}

fn condition(pair: &[Bytes]) -> Result<Condition<'_>, Reply> {
    let value = &pair[1];
    let positive = |what: &str| {
        let number = parse_integer(value).filter(|number| *number > 0);
        let error = || Reply::error(format!("ERR {what} should be greater than 0"));
        number.map(i64::cast_unsigned).ok_or_else(error)
    };
    Ok(match word(&pair[0]).as_str() {
        "addr" => has_address(value),
        "laddr" => Box::new(move |other| *value == other.local.to_string()),
        "user" => Box::new(move |other| other.user.as_ref().is_some_and(|user| value == user)),
        "id" => {
            let id = positive("client-id")?;
            Box::new(move |other| other.id == id)
        }
        "maxage" => {
            let seconds = positive("maxage")?;
            Box::new(move |other| other.opened.elapsed().as_secs() >= seconds)
        }
        "type" => {
            let filter = Filter::parse(pair)?;
            Box::new(move |other| filter.accepts(other))
        }
        _ => return Err(syntax_error()),
    })
}

impl Connection {
    /// Runs `CLIENT KILL` with one address, or with pairs of filters and values.
    pub(super) fn kill(&mut self, filters: &[Bytes]) -> Outcome {
        if !self.access.is_admin() {
            return Err(Reply::error("NOPERM only an admin may close connections"));
        }
        // The credentials may have been revoked while earlier commands ran.
        self.executor()?;
        if let [address] = filters {
            return match self.close_where(&[has_address(address)], false) {
                0 => Err(Reply::error("ERR No such client")),
                _ => Ok(Reply::OK),
            };
        }
        let (mut conditions, mut spares_self) = (Vec::new(), true);
        for pair in filters.chunks(2) {
            match (
                word(&pair[0]).as_str(),
                pair.get(1).map(|it| word(it)).as_deref(),
            ) {
                ("skipme", Some("yes")) => spares_self = true,
                ("skipme", Some("no")) => spares_self = false,
                (_, Some(_)) => conditions.push(condition(pair)?),
                (_, None) => return Err(syntax_error()),
            }
        }
        Ok(Reply::count(self.close_where(&conditions, spares_self)))
    }

    fn close_where(&mut self, conditions: &[Condition<'_>], spares_self: bool) -> usize {
        let own = self.session.id();
        let ids = self.listener.clients.remove(|other| {
            !(spares_self && other.id == own) && conditions.iter().all(|passes| passes(other))
        });
        for id in &ids {
            if *id == own {
                self.is_closing = true;
            } else {
                (self.listener.node.disconnect)(*id);
            }
        }
        let (by, closed) = (self.access.script_owner(), ids.len());
        tracing::info!(by, closed, "disconnected Redis clients");
        closed
    }
}
