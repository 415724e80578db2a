//! The commands that read keys from Redis. None of them changes the server.

use std::fmt;
use std::io;
use std::time::{Duration, Instant};

use catena_proto::limits::{KEY_BYTES_MAX, TTL_MAX, VALUE_BYTES_MAX};

use super::connection::{Connection, Reply, malformed};

/// The `COUNT` of a `SCAN`: few enough keys that no other client of Redis notices the delay.
const PAGE_KEYS: usize = 1000;
/// Maximum keys in a reply to `SCAN`, which can exceed its `COUNT` by a hash bucket.
const PAGE_KEYS_MAX: usize = 16 * PAGE_KEYS;
/// Maximum length of a section of `INFO`.
const INFO_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) enum SourceError {
    Connection(io::Error),
    /// The name of a command, and the error that Redis replied.
    Refused(&'static str, String),
    /// The server is a replica without a link to its master.
    Disconnected,
    /// The server has not read all its keys from disk yet.
    Loading,
}

impl From<io::Error> for SourceError {
    fn from(why: io::Error) -> Self {
        Self::Connection(why)
    }
}

/// The reason why a key is not copied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Skip {
    /// The key has this type.
    NotAString(String),
    KeyTooLong,
    ValueTooLarge,
    /// The Redis user may not read the key.
    Denied,
    /// Catena has no database of this number.
    NoDatabase,
    /// The key expired, was deleted or changed its type during the copy.
    Gone,
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotAString(kind) => kind,
            Self::KeyTooLong => "key_too_long",
            Self::ValueTooLarge => "value_too_large",
            Self::Denied => "denied",
            Self::NoDatabase => "database_above_15",
            Self::Gone => "gone",
        })
    }
}

/// A string, and the time at which it expires.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) value: Vec<u8>,
    pub(super) deadline: Option<Instant>,
}

pub(super) struct Source(pub(super) Connection);

fn unexpected(command: &'static str, reply: Reply) -> SourceError {
    match reply {
        Reply::Error(text) => SourceError::Refused(command, text),
        _ => malformed().into(),
    }
}

/// Returns the reason to skip a key that `reply` gives, or else its error.
fn skip_of(command: &'static str, reply: Reply) -> Result<Skip, SourceError> {
    match reply {
        Reply::Null | Reply::Integer(-2) => Ok(Skip::Gone),
        Reply::Error(text) if text.starts_with("WRONGTYPE") => Ok(Skip::Gone),
        // The error for a forbidden command, which would skip every key, says "to run".
        Reply::Error(text) if text.starts_with("NOPERM") && text.contains("to access") => {
            Ok(Skip::Denied)
        }
        other => Err(unexpected(command, other)),
    }
}

impl Source {
    /// Runs a command whose reply is a status.
    pub(super) async fn run(
        &mut self,
        command: &'static str,
        args: &[&[u8]],
    ) -> Result<(), SourceError> {
        self.0.send(&[&[command.as_bytes()], args].concat());
        match self.0.read(0).await? {
            Reply::Status(_) => Ok(()),
            other => Err(unexpected(command, other)),
        }
    }

    pub(super) async fn info(&mut self, section: &str) -> Result<String, SourceError> {
        self.0.send(&[b"INFO", section.as_bytes()]);
        let text = self.read_string("INFO", INFO_BYTES_MAX).await?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// Checks that the server's keys are complete and current, which no reply to a read shows.
    pub(super) async fn check_current(&mut self) -> Result<(), SourceError> {
        let has = |info: String, field: &str| info.lines().any(|line| line == field);
        if has(self.info("persistence").await?, "loading:1") {
            return Err(SourceError::Loading);
        }
        if has(self.info("replication").await?, "master_link_status:down") {
            return Err(SourceError::Disconnected);
        }
        Ok(())
    }

    /// Returns the number and the size of each database that has keys.
    pub(super) async fn databases(&mut self) -> Result<Vec<(u32, u64)>, SourceError> {
        let parse = |line: &str| {
            let (number, fields) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((
                number.parse().ok()?,
                fields.split(',').next()?.parse().ok()?,
            ))
        };
        let text = self.info("keyspace").await?;
        Ok(text.lines().filter_map(parse).collect())
    }

    /// Returns the next cursor, and a page of keys.
    pub(super) async fn scan(
        &mut self,
        cursor: &[u8],
        pattern: &[u8],
    ) -> Result<(Vec<u8>, Vec<Vec<u8>>), SourceError> {
        let count = PAGE_KEYS.to_string();
        let words = [
            b"SCAN",
            cursor,
            b"MATCH",
            pattern,
            b"COUNT",
            count.as_bytes(),
        ];
        self.0.send(&words);
        match self.0.read(0).await? {
            Reply::Array(2) => {}
            other => return Err(unexpected("SCAN", other)),
        }
        let cursor = self.read_string("SCAN", KEY_BYTES_MAX).await?;
        let Reply::Array(count @ ..=PAGE_KEYS_MAX) = self.0.read(0).await? else {
            return Err(malformed().into());
        };
        let mut keys = Vec::with_capacity(count);
        for _ in 0..count {
            keys.push(self.read_string("SCAN", KEY_BYTES_MAX).await?);
        }
        Ok((cursor, keys))
    }

    async fn read_string(
        &mut self,
        command: &'static str,
        bytes_max: usize,
    ) -> Result<Vec<u8>, SourceError> {
        match self.0.read(bytes_max).await? {
            Reply::Bulk(bytes) => Ok(bytes),
            other => Err(unexpected(command, other)),
        }
    }

    /// Returns the length of each key's value, or the reason to skip the key.
    pub(super) async fn lengths(
        &mut self,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Result<usize, Skip>>, SourceError> {
        for key in keys {
            self.0.send(&[b"TYPE", key]);
            self.0.send(&[b"STRLEN", key]);
        }
        let mut lengths = Vec::with_capacity(keys.len());
        for _ in keys {
            lengths.push(match (self.0.read(0).await?, self.0.read(0).await?) {
                (Reply::Status(kind), _) if kind == "none" => Err(Skip::Gone),
                (Reply::Status(kind), _) if kind != "string" => Err(Skip::NotAString(kind)),
                (Reply::Status(_), Reply::Integer(length)) => (usize::try_from(length).ok())
                    .filter(|length| *length <= VALUE_BYTES_MAX)
                    .ok_or(Skip::ValueTooLarge),
                (Reply::Status(_), other) => Err(skip_of("STRLEN", other)?),
                (other, _) => Err(skip_of("TYPE", other)?),
            });
        }
        Ok(lengths)
    }

    /// Requests the entry of a key, which [`Self::read_entry`] returns in its turn.
    pub(super) fn request_entry(&mut self, key: &[u8]) {
        self.0.send(&[b"GET", key]);
        self.0.send(&[b"PTTL", key]);
    }

    /// Returns the next entry. Its TTL counts from the reply's arrival, so no key expires early.
    pub(super) async fn read_entry(&mut self) -> Result<Result<Entry, Skip>, SourceError> {
        let value = self.0.read(VALUE_BYTES_MAX).await?;
        Ok(match (value, self.0.read(0).await?) {
            (Reply::Bulk(value), _) if value.len() > VALUE_BYTES_MAX => Err(Skip::ValueTooLarge),
            (Reply::Bulk(value), Reply::Integer(ttl_ms @ -1..)) => {
                let ttl = u64::try_from(ttl_ms).ok().map(Duration::from_millis);
                let deadline = ttl.map(|ttl| Instant::now() + ttl.min(TTL_MAX));
                Ok(Entry { value, deadline })
            }
            (Reply::Bulk(_), other) => Err(skip_of("PTTL", other)?),
            (other, _) => Err(skip_of("GET", other)?),
        })
    }
}
