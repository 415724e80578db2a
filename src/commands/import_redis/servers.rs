//! Finds the servers that hold the keys, and checks afterward that the copy has all of them.
//!
//! `SCAN` returns every key that a server holds from its first page to its last. So a copy can lack
//! only keys that were evicted, added or moved to another server meanwhile, and each leaves a trace.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use catena_resp::internal::database_prefix;
use redis::Value;
use rustls::ClientConfig;

use super::address::Address;
use super::connection::{Connection, malformed};
use super::info::Info;
use super::source::{Source, SourceError};
use crate::cli::output::format_keys;

/// Maximum number of masters, which is the size that Redis Cluster is designed for.
const MASTERS_MAX: usize = 1_000;

/// The first and the last slot of a range, and the host and port of its master.
type SlotRange = (i64, i64, (String, u16));

/// A server that is logged in to.
pub(super) struct Server {
    pub(super) address: Address,
    pub(super) source: Source,
    /// The server's state before the copy; `None` if it refuses `INFO`.
    before: Option<Info>,
    /// The keys that its scans have returned.
    pub(super) scanned: u64,
}

/// A single server, or the masters of a cluster.
pub(super) struct Servers {
    pub(super) all: Vec<Server>,
    /// The slots before the copy; empty without a cluster.
    slots: Vec<SlotRange>,
}

impl Server {
    async fn open(
        address: Address,
        tls: Option<Arc<ClientConfig>>,
        timeout: Duration,
    ) -> Result<Self, SourceError> {
        let mut source = Source::new(Connection::open(&address, tls, timeout).await?);
        if let Some(password) = &address.password {
            let user = address.user.as_deref();
            let words = Vec::from_iter(user.into_iter().chain([&password[..]]));
            source.query("AUTH", &words).await?;
        }
        let before = match source.info().await {
            // A user who may only read keys has no right to INFO.
            Err(SourceError::Refused(_, reply))
                if address.database.is_some() && !reply.starts_with("NOAUTH") =>
            {
                None
            }
            info => Some(info?),
        };
        Ok(Self {
            address,
            source,
            before,
            scanned: 0,
        })
    }

    /// Returns the databases to copy, in ascending order.
    pub(super) fn databases(&self) -> Vec<u32> {
        match (self.address.database, self.before.as_ref()) {
            (Some(database), _) => vec![database],
            (None, Some(info)) if info.is_catena() => {
                Vec::from_iter((0..).take_while(|database| database_prefix(*database).is_some()))
            }
            (None, info) => match info.and_then(Info::databases) {
                Some(sizes) => Vec::from_iter(sizes.into_iter().map(|(database, _)| database)),
                None => vec![0],
            },
        }
    }

    /// Returns the number of keys in the databases to copy, if `info` has it.
    fn keys(&self, info: &Info) -> Option<u64> {
        let is_wanted = |database| {
            self.address
                .database
                .is_none_or(|wanted| wanted == database)
        };
        let sizes = info
            .databases()?
            .into_iter()
            .filter(|size| is_wanted(size.0));
        Some(sizes.fold(0, |sum: u64, (_, keys)| sum.saturating_add(keys)))
    }

    /// Returns the cluster's slots in ascending order, or none if this server is in no cluster.
    async fn slots(&mut self) -> Result<Vec<SlotRange>, SourceError> {
        let mode = self.before.as_ref().and_then(Info::mode);
        let is_in_cluster = match mode {
            Some("sentinel") => return Err(SourceError::Sentinel),
            Some("cluster") => true,
            Some(_) => return Ok(Vec::new()),
            None => false,
        };
        let ranges = match self.source.query("CLUSTER", &[b"SLOTS"]).await {
            Ok(Value::Array(ranges)) => ranges,
            Ok(_) => return Err(malformed().into()),
            Err(SourceError::Refused(..)) if !is_in_cluster => return Ok(Vec::new()),
            Err(why) => return Err(why),
        };
        let parse = |range| parse_slots(range, &self.address.host).ok_or_else(malformed);
        let mut slots = ranges.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        slots.sort_unstable();
        Ok(slots)
    }

    /// Returns the reason why the copy of this server may lack keys. Fails if some were evicted.
    async fn warning(&mut self, is_filtered: bool) -> Result<Option<String>, SourceError> {
        let address = &self.address;
        let Some(before) = &self.before else {
            return Ok(Some(format!(
                "{address} refuses INFO, so it may be an outdated replica or part of a cluster, or \
                 have evicted keys"
            )));
        };
        let after = self.source.info().await?;
        let evicted = after.evicted_keys().saturating_sub(before.evicted_keys());
        if evicted > 0 {
            return Err(SourceError::Evicted(evicted));
        }
        Ok(match self.keys(&after) {
            None if !after.is_catena() => Some(format!("{address} does not count its keys")),
            // A scan leaves out the keys that have expired, which are counted until they are removed.
            Some(keys) if !is_filtered && keys > self.scanned && Some(keys) > self.keys(before) => {
                let added = format_keys(keys - self.scanned);
                Some(format!("{address} got {added} during the copy"))
            }
            _ => None,
        })
    }
}

/// Parses an item of `CLUSTER SLOTS`. A master without a host is on that of the server that replied.
fn parse_slots(range: &Value, own_host: &str) -> Option<SlotRange> {
    let [Value::Int(first), Value::Int(last), master, ..] = range.as_sequence()? else {
        return None;
    };
    let (host, port) = match master.as_sequence()? {
        [Value::BulkString(host), Value::Int(port), ..] if !host.is_empty() => {
            (str::from_utf8(host).ok()?, port)
        }
        [_, Value::Int(port), ..] => (own_host, port),
        _ => return None,
    };
    let master = (host.to_owned(), u16::try_from(*port).ok()?);
    Some((*first, *last, master))
}

/// An error, and the server that caused it.
pub(super) type Located = (Box<Address>, SourceError);

impl Servers {
    /// Logs in to the server at `address`, or to every master if that server is in a cluster.
    pub(super) async fn open(
        address: &Address,
        tls: Option<Arc<ClientConfig>>,
        timeout: Duration,
    ) -> Result<Self, Located> {
        let open = async |address: Address| {
            let opened = Server::open(address.clone(), tls.clone(), timeout).await;
            opened.map_err(|why| (Box::new(address), why))
        };
        let located = |why| (Box::new(address.clone()), why);
        let mut first = open(address.clone()).await?;
        let slots = first.slots().await.map_err(located)?;
        let masters = BTreeSet::from_iter(slots.iter().map(|(.., master)| master.clone()));
        if masters.len() > MASTERS_MAX {
            return Err(located(malformed().into()));
        }
        let mut all = Vec::from_iter(masters.is_empty().then_some(first));
        for (host, port) in masters {
            let master = Address {
                host,
                port,
                ..address.clone()
            };
            all.push(open(master).await?);
        }
        Ok(Self { all, slots })
    }

    /// Returns the number of keys to copy, if every server has reported it.
    pub(super) fn keys(&self) -> Option<u64> {
        let keys = |server: &Server| server.keys(server.before.as_ref()?);
        (self.all.iter()).try_fold(0, |sum: u64, database| {
            Some(sum.saturating_add(keys(database)?))
        })
    }

    /// Returns the reasons why the finished copy may lack keys, and fails if it probably does.
    /// `is_filtered` is true if the scans had a pattern.
    pub(super) async fn warnings(&mut self, is_filtered: bool) -> Result<Vec<String>, Located> {
        let mut warnings = Vec::new();
        for server in &mut self.all {
            let warning = server.warning(is_filtered).await;
            warnings.extend(warning.map_err(|why| (Box::new(server.address.clone()), why))?);
        }
        if let Some(server) = self.all.first_mut().filter(|_| !self.slots.is_empty()) {
            let why = match server.slots().await {
                Ok(slots) if slots == self.slots => return Ok(warnings),
                Ok(_) => SourceError::Resharded,
                Err(why) => why,
            };
            return Err((Box::new(server.address.clone()), why));
        }
        Ok(warnings)
    }
}
