//! The state that a client sets on its connection, and the replies that describe it.

use std::collections::BTreeSet;

use bytes::Bytes;
use parking_lot::MutexGuard;
use tokio::time::Instant;

use super::subscriptions::Subscriptions;
use super::tracking::Tracker;
use crate::Version;
use crate::commands::numbers::parse_integer;
use crate::commands::{Outcome, Topic, bad_subcommand, quoted, syntax_error, word};
use crate::info::{Clients, Description, Registration};
use crate::keyspace::Database;
use crate::reply::{Protocol, Reply};

/// Maximum length of a connection's name, and of its library's name and version.
const LABEL_BYTES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Session {
    pub(super) registration: Registration,
    pub(super) protocol: Protocol,
    pub(super) database: Database,
    pub(super) subscriptions: Subscriptions,
    pub(super) tracker: Option<Box<Tracker>>,
}

fn label(text: &[u8], what: &str) -> Result<String, Reply> {
    if text.len() > LABEL_BYTES_MAX {
        return Err(Reply::error(format!(
            "ERR {what} cannot be longer than {LABEL_BYTES_MAX} bytes."
        )));
    }
    if text.iter().all(u8::is_ascii_graphic) {
        Ok(String::from_utf8_lossy(text).into_owned())
    } else {
        Err(Reply::error(format!(
            "ERR {what} cannot contain spaces, newlines or special characters."
        )))
    }
}

/// The connections that `CLIENT LIST` is asked for.
pub(super) enum Filter {
    All,
    /// The connections with subscriptions if true, and the others if false.
    Subscribed(bool),
    Ids(BTreeSet<i64>),
}

impl Filter {
    pub(super) fn parse(options: &[Bytes]) -> Result<Self, Reply> {
        let Some((option, values)) = options.split_first() else {
            return Ok(Self::All);
        };
        match (word(option).as_str(), values) {
            ("type", [kind]) => match word(kind).as_str() {
                "normal" => Ok(Self::Subscribed(false)),
                "pubsub" => Ok(Self::Subscribed(true)),
                "master" | "replica" | "slave" => Ok(Self::Ids(BTreeSet::new())),
                _ => {
                    let why = format!("ERR Unknown client type '{}'", quoted(kind));
                    Err(Reply::error(why))
                }
            },
            ("id", [_, ..]) => {
                let ids: Option<_> = values.iter().map(|id| parse_integer(id)).collect();
                ids.map(Self::Ids)
                    .ok_or_else(|| Reply::error("ERR Invalid client ID"))
            }
            _ => Err(syntax_error()),
        }
    }

    pub(super) fn accepts(&self, connection: &Description) -> bool {
        match self {
            Self::All => true,
            Self::Subscribed(wanted) => connection.is_subscribed() == *wanted,
            Self::Ids(ids) => ids.contains(&connection.id.cast_signed()),
        }
    }
}

impl Session {
    pub(super) const fn id(&self) -> u64 {
        self.registration.id
    }

    pub(super) fn new(registration: Registration) -> Self {
        Self {
            registration,
            protocol: Protocol::default(),
            database: Database::default(),
            subscriptions: Subscriptions::default(),
            tracker: None,
        }
    }

    pub(super) fn description(&self) -> MutexGuard<'_, Description> {
        self.registration.description()
    }

    /// Returns the reply to `CLIENT GETREDIR`, which is -1 without tracking.
    pub(super) fn redirect_id(&self) -> i64 {
        self.tracker.as_deref().map_or(-1, Tracker::redirect_id)
    }

    pub(super) fn reset(&mut self) {
        self.tracker = None;
        (self.protocol, self.database, self.subscriptions) = Default::default();
        let mut description = self.registration.description();
        (description.name, description.user) = Default::default();
    }

    pub(super) fn set_name(&mut self, name: &[u8]) -> Outcome {
        self.registration.description().name = label(name, "Client names")?;
        Ok(Reply::OK)
    }

    pub(super) fn set_user(&mut self, user: Option<String>) {
        self.registration.description().user = user;
    }

    /// Records the last command. Returns true if the connection's user has been set.
    pub(super) fn record_command(&mut self, name: &'static str, arrived: Instant) -> bool {
        let mut description = self.registration.description();
        description.command = (name, arrived);
        description.commands += 1;
        description.user.is_some()
    }

    /// Shows the connection's current state in `CLIENT LIST`.
    pub(super) fn publish(&mut self, is_in_multi: bool) {
        let mut description = self.registration.description();
        description.database = self.database.index();
        description.protocol = self.protocol_version();
        description.is_in_multi = is_in_multi;
        description.subscriptions = Topic::ALL.map(|topic| self.subscriptions.count(topic));
        description.redirect_id = self.redirect_id();
    }

    const fn protocol_version(&self) -> i64 {
        match self.protocol {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }

    /// Returns the reply to `HELLO`.
    pub(super) fn greeting(&self, version: Version) -> Reply {
        let fields = [
            ("server", Reply::text("redis")),
            ("version", Reply::text(version.to_string())),
            ("proto", Reply::Integer(self.protocol_version())),
            ("id", Reply::Integer(self.registration.id.cast_signed())),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        Reply::Map(
            fields
                .map(|(name, value)| (Reply::text(name), value))
                .into(),
        )
    }

    /// Runs `CLIENT`. Only a monitor sees the connections of other users.
    pub(super) fn client(
        &mut self,
        args: &[Bytes],
        clients: &Clients,
        is_monitor: bool,
    ) -> Outcome {
        let mut own = self.registration.description();
        match (word(&args[1]).as_str(), &args[2..]) {
            ("id", []) => Ok(Reply::Integer(own.id.cast_signed())),
            ("getname", []) if own.name.is_empty() => Ok(Reply::Null),
            ("getname", []) => Ok(Reply::text(own.name.clone())),
            ("setname", [name]) => {
                drop(own);
                self.set_name(name)
            }
            ("setinfo", [attribute, value]) => {
                match word(attribute).as_str() {
                    "lib-name" => own.library_name = label(value, "lib-name")?,
                    "lib-ver" => own.library_version = label(value, "lib-ver")?,
                    _ => {
                        let why = format!("ERR Unrecognized option '{}'", quoted(attribute));
                        return Err(Reply::error(why));
                    }
                }
                Ok(Reply::OK)
            }
            ("info", []) => {
                own.command.0 = "client|info";
                Ok(Reply::plain_text(own.to_string()))
            }
            ("list", options) => {
                own.command.0 = "client|list";
                let user = own.user.clone();
                // The list locks every description, this one too.
                drop(own);
                let filter = Filter::parse(options)?;
                Ok(Reply::plain_text(clients.list(|other| {
                    let is_own = user.is_some() && other.user == user;
                    (is_monitor || is_own) && filter.accepts(other)
                })))
            }
            _ => Err(bad_subcommand(
                args,
                &[
                    "caching",
                    "getname",
                    "getredir",
                    "id",
                    "info",
                    "kill",
                    "list",
                    "setinfo",
                    "setname",
                    "tracking",
                    "trackinginfo",
                    "unblock",
                ],
            )),
        }
    }
}
