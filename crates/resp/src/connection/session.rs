//! The state that a client sets on its connection, and the replies that describe it.

use std::fmt::Write;
use std::net::SocketAddr;

use bytes::Bytes;
use tokio::time::Instant;

use crate::Stats;
use crate::commands::introspection::REDIS_VERSION;
use crate::commands::{Outcome, bad_subcommand, quoted, word};
use crate::keyspace::Database;
use crate::reply::{Protocol, Reply};

/// Maximum length of a connection's name, and of its library's name and version.
const LABEL_BYTES_MAX: usize = 1024;

/// The facts about a connection that never change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer {
    pub(crate) id: u64,
    pub(crate) from: SocketAddr,
    pub(crate) local: SocketAddr,
    pub(crate) server_started: Instant,
}

#[derive(Debug)]
pub(super) struct Session {
    peer: Peer,
    opened: Instant,
    pub(super) protocol: Protocol,
    pub(super) database: Database,
    name: String,
    library_name: String,
    library_version: String,
}

fn label(text: &[u8], what: &str) -> Result<String, Reply> {
    if text.len() > LABEL_BYTES_MAX {
        return Err(Reply::error(format!(
            "ERR {what} cannot be longer than {LABEL_BYTES_MAX} bytes."
        )));
    }
    match text.iter().all(u8::is_ascii_graphic) {
        true => Ok(String::from_utf8_lossy(text).into_owned()),
        false => Err(Reply::error(format!(
            "ERR {what} cannot contain spaces, newlines or special characters."
        ))),
    }
}

fn plain_text(text: String) -> Reply {
    Reply::Verbatim {
        format: *b"txt",
        text: text.into(),
    }
}

impl Session {
    pub(super) fn new(peer: Peer) -> Self {
        Self {
            peer,
            opened: Instant::now(),
            protocol: Protocol::default(),
            database: Database::default(),
            name: String::new(),
            library_name: String::new(),
            library_version: String::new(),
        }
    }

    pub(super) fn reset(&mut self) {
        (self.protocol, self.database, self.name) = Default::default();
    }

    pub(super) fn set_name(&mut self, name: &[u8]) -> Outcome {
        self.name = label(name, "Client names")?;
        Ok(Reply::OK)
    }

    const fn protocol_version(&self) -> i64 {
        match self.protocol {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }

    /// Returns the reply to `HELLO`.
    pub(super) fn greeting(&self) -> Reply {
        let fields = [
            ("server", Reply::text("redis")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Integer(self.protocol_version())),
            ("id", Reply::Integer(self.peer.id.cast_signed())),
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

    pub(super) fn client(&mut self, args: &[Bytes], user: &str) -> Outcome {
        match (word(&args[1]).as_str(), &args[2..]) {
            ("id", []) => Ok(Reply::Integer(self.peer.id.cast_signed())),
            ("getname", []) if self.name.is_empty() => Ok(Reply::Null),
            ("getname", []) => Ok(Reply::text(self.name.clone())),
            ("setname", [name]) => self.set_name(name),
            ("setinfo", [attribute, value]) => {
                match word(attribute).as_str() {
                    "lib-name" => self.library_name = label(value, "lib-name")?,
                    "lib-ver" => self.library_version = label(value, "lib-ver")?,
                    _ => {
                        let why = format!("ERR Unrecognized option '{}'", quoted(attribute));
                        return Err(Reply::error(why));
                    }
                }
                Ok(Reply::OK)
            }
            ("info", []) => Ok(plain_text(format!(
                "id={} addr={} laddr={} name={} age={} idle=0 flags=N db={} sub=0 psub=0 multi=-1 \
                 cmd=client|info user={user} resp={} lib-name={} lib-ver={}\n",
                self.peer.id,
                self.peer.from,
                self.peer.local,
                self.name,
                self.opened.elapsed().as_secs(),
                self.database.index(),
                self.protocol_version(),
                self.library_name,
                self.library_version,
            ))),
            _ => Err(bad_subcommand(
                args,
                &["getname", "id", "info", "setinfo", "setname"],
            )),
        }
    }

    /// Returns the reply to `INFO`. It has no key counts, which would take a scan.
    pub(super) fn info(&self, wanted: &[Bytes], stats: Stats) -> Reply {
        let server = format!(
            "redis_version:{REDIS_VERSION} catena_version:{} redis_mode:standalone arch_bits:{} \
             tcp_port:{} uptime_in_seconds:{}",
            env!("CARGO_PKG_VERSION"),
            usize::BITS,
            self.peer.local.port(),
            self.peer.server_started.elapsed().as_secs(),
        );
        let sections = [
            ("Server", server),
            (
                "Clients",
                format!("connected_clients:{} blocked_clients:0", stats.connections),
            ),
            ("Memory", "maxmemory:0 maxmemory_policy:noeviction".into()),
            (
                "Persistence",
                "loading:0 async_loading:0 aof_enabled:1".into(),
            ),
            (
                "Stats",
                format!("total_commands_processed:{}", stats.commands),
            ),
            ("Replication", "role:master connected_slaves:0".into()),
            ("Cluster", "cluster_enabled:0".into()),
            ("Keyspace", String::new()),
        ];
        let is_wanted = |section: &str| {
            let names = [section, "all", "default", "everything"];
            let is_named = |arg: &Bytes| {
                names
                    .iter()
                    .any(|name| arg.eq_ignore_ascii_case(name.as_bytes()))
            };
            wanted.is_empty() || wanted.iter().any(is_named)
        };
        let mut text = String::new();
        for (section, fields) in sections.iter().filter(|(section, _)| is_wanted(section)) {
            let gap = if text.is_empty() { "" } else { "\r\n" };
            // Writing to a string cannot fail.
            let _ = write!(text, "{gap}# {section}\r\n");
            text.extend(fields.split_whitespace().flat_map(|field| [field, "\r\n"]));
        }
        plain_text(text)
    }
}
