//! The rows that hold Redis keys and the listener's own state.

use bytes::Bytes;
use catena_proto::limits::KEY_BYTES_MAX;
use catena_proto::range::KeyRange;

use crate::limits::DATABASES;
use crate::reply::Reply;

/// The prefix of the rows for scripts and cursors, which all users share.
pub const INTERNAL_PREFIX: &str = catena_proto::access::RESP_INTERNAL_PREFIX;

const PREFIXES: [&str; DATABASES as usize] = [
    "resp/0/", "resp/1/", "resp/2/", "resp/3/", "resp/4/", "resp/5/", "resp/6/", "resp/7/",
    "resp/8/", "resp/9/", "resp/10/", "resp/11/", "resp/12/", "resp/13/", "resp/14/", "resp/15/",
];

/// Returns the prefix of a database's rows, or `None` if there is no such database.
#[must_use]
pub fn database_prefix(index: u32) -> Option<&'static [u8]> {
    Database::new(index.into()).ok().map(Database::prefix)
}

/// Returns the database that a row belongs to.
pub(crate) fn database_of(row: &[u8]) -> Option<Database> {
    Database::all().find(|database| row.starts_with(database.prefix()))
}

/// Returns the key of a row, without the prefix of its database.
pub(crate) fn key_of(row: &Bytes) -> Bytes {
    row.slice(database_of(row).map_or(0, |database| database.prefix().len())..)
}

/// A Redis database, which is a prefix of rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Database(u8);

impl Database {
    pub(crate) fn new(index: i64) -> Result<Self, Reply> {
        if i32::try_from(index).is_err() {
            // The text is Redis's.
            let why = "ERR value is out of range, value must between -2147483648 and 2147483647";
            return Err(Reply::error(why));
        }
        let index = u8::try_from(index).ok().filter(|index| *index < DATABASES);
        index
            .map(Self)
            .ok_or_else(|| Reply::error("ERR DB index is out of range"))
    }

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..DATABASES).map(Self)
    }

    pub(crate) const fn index(self) -> u8 {
        self.0
    }

    pub(crate) const fn prefix(self) -> &'static [u8] {
        PREFIXES[self.0 as usize].as_bytes()
    }

    /// Returns the row of a key.
    pub(crate) fn row(self, key: &[u8]) -> Result<Bytes, Reply> {
        let max = KEY_BYTES_MAX - self.prefix().len();
        if key.len() > max {
            let length = key.len();
            return Err(Reply::error(format!(
                "ERR the key has {length} bytes, and at most {max} are allowed: use a shorter one"
            )));
        }
        Ok([self.prefix(), key].concat().into())
    }

    /// Returns the rows of the keys that start with `start`.
    pub(crate) fn range(self, start: &[u8]) -> KeyRange {
        let start = &start[..start.len().min(KEY_BYTES_MAX - self.prefix().len())];
        KeyRange::prefix([self.prefix(), start].concat().into())
    }
}
