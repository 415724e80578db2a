//! `KEYS`, `SCAN` and `DBSIZE`: their arguments, their replies, and their view of a transaction's
//! own writes. The keys themselves are read by [`crate::commit`].
//!
//! No condition covers a listing. In a transaction it shows all earlier writes, also those of the
//! transaction, but can miss what another client changes before the commit.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::range::KeyRange;

use super::buffer::{Buffer, Needs, Observed, Write};
use crate::collection::Kind;
use crate::commands::numbers::integer;
use crate::commands::{Lister, Outcome, glob, syntax_error, word};
use crate::keyspace::Database;
use crate::reply::Reply;

/// The default `COUNT`. It is above Redis's 10, because cursors cost commits.
const COUNT_DEFAULT: usize = 100;
/// The largest `COUNT` that is honored: one page of a scan.
const COUNT_MAX: usize = 10_000;
/// The listed keys that take as long to reply with as one step takes.
const KEYS_PER_STEP: usize = 4;

/// The keys that one command lists or counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Query {
    pub(crate) lister: Lister,
    pub(crate) database: Database,
    /// The rows that the user may read and the pattern can match, in ascending order.
    pub(crate) ranges: Vec<KeyRange>,
    pub(crate) pattern: Bytes,
    /// The type that a key must have, as `TYPE` names it.
    pub(crate) type_name: Option<String>,
    /// The cursor from which to continue, or zero.
    pub(crate) cursor: u64,
    pub(crate) found_max: usize,
}

/// The result of a query.
#[derive(Clone, Debug)]
pub(crate) enum Listing {
    Count(usize),
    Keys(Found),
    /// The cursor is not one of this database, or has expired. Only this command fails.
    UnknownCursor,
}

#[derive(Clone, Debug)]
pub(crate) struct Found {
    /// The matching rows, in ascending order.
    pub(crate) rows: Vec<Bytes>,
    /// The rows between the query's cursor and the next one.
    pub(crate) covered: KeyRange,
    /// The next cursor, or zero at the end.
    pub(crate) cursor: u64,
}

impl Query {
    /// Parses a command of a user who may read `readable`.
    pub(crate) fn parse(
        lister: Lister,
        args: &[Bytes],
        database: Database,
        readable: &[KeyRange],
    ) -> Result<Self, Reply> {
        let mut query = Self {
            lister,
            database,
            ranges: Vec::new(),
            pattern: Bytes::from_static(b"*"),
            type_name: None,
            cursor: 0,
            found_max: usize::MAX,
        };
        match lister {
            Lister::DbSize => {}
            Lister::Keys => query.pattern = args[1].clone(),
            Lister::Scan => query.parse_scan(args)?,
        }
        let wanted = database.range(glob::literal_prefix(&query.pattern));
        let ranges = readable.iter().filter_map(|range| range.overlap(&wanted));
        query.ranges = ranges.collect();
        Ok(query)
    }

    fn parse_scan(&mut self, args: &[Bytes]) -> Result<(), Reply> {
        let cursor = str::from_utf8(&args[1]).ok();
        let cursor = cursor.and_then(|text| text.parse().ok());
        self.cursor = cursor.ok_or_else(|| Reply::error("ERR invalid cursor"))?;
        self.found_max = COUNT_DEFAULT;
        for option in args[2..].chunks(2) {
            match (word(&option[0]).as_str(), option.get(1)) {
                ("match", Some(value)) => self.pattern = value.clone(),
                ("type", Some(value)) => self.type_name = Some(word(value)),
                ("count", Some(value)) => match usize::try_from(integer(value)?) {
                    Ok(count @ 1..) => self.found_max = count.min(COUNT_MAX),
                    _ => return Err(syntax_error()),
                },
                _ => return Err(syntax_error()),
            }
        }
        Ok(())
    }

    /// Returns the memory that the query holds.
    pub(crate) fn bytes(&self) -> usize {
        let bounds = self.ranges.iter().flat_map(|range| {
            let end = range.end.as_ref();
            end.into_iter().chain([&range.start])
        });
        size_of::<Self>() + self.pattern.len() + bounds.map(Bytes::len).sum::<usize>()
    }

    /// Returns true if a row within the ranges has the pattern and the type. `kind` returns `None`
    /// for a string.
    pub(crate) fn matches(&self, row: &[u8], kind: impl FnOnce() -> Option<Kind>) -> bool {
        let has_type = |name: &str| name == kind().map_or("string", |kind| kind.name());
        glob::matches(&self.pattern, &row[self.database.prefix().len()..])
            && self.type_name.as_deref().is_none_or(has_type)
    }

    pub(crate) fn reply(&self, listing: &Listing) -> Outcome {
        match listing {
            Listing::Count(count) => Ok(Reply::count(*count)),
            Listing::Keys(found) => Ok(self.keys_reply(&found.rows, found.cursor)),
            Listing::UnknownCursor => Err(Reply::error(
                "ERR invalid cursor: SCAN did not return it for this database in the last hour, or \
                 did so on another node while a disk was full; start again from 0",
            )),
        }
    }

    fn keys_reply<'a>(&self, rows: impl IntoIterator<Item = &'a Bytes>, cursor: u64) -> Reply {
        let key = |row: &Bytes| row.slice(self.database.prefix().len()..);
        let keys = Reply::bulks(rows.into_iter().map(key));
        if self.lister == Lister::Scan {
            Reply::Array(vec![Reply::text(cursor.to_string()), keys])
        } else {
            keys
        }
    }
}

impl Listing {
    pub(super) fn rows(&self) -> &[Bytes] {
        match self {
            Self::Keys(found) => &found.rows,
            Self::Count(_) | Self::UnknownCursor => &[],
        }
    }

    /// Returns the memory that the listing holds.
    pub(super) fn bytes(&self) -> usize {
        let rows = self.rows().iter().map(|row| row.len() + size_of::<Bytes>());
        size_of::<Self>() + rows.sum::<usize>()
    }
}

impl Buffer<'_> {
    /// Runs a query. Its listing comes from the cluster, which does not have this transaction's
    /// writes yet.
    pub(super) fn list(&mut self, query: &Query) -> Outcome {
        self.count_work(query.bytes());
        if self.source.is_some() && self.rows.listing(query).is_none() {
            self.fetch(Needs {
                listings: [query.clone()].into(),
                ..Needs::default()
            });
        }
        let Some(listing) = self.rows.listing(query).map(Arc::clone) else {
            self.needs.listings.insert(query.clone());
            // The need makes the run void. The guess ends a script's loop over pages.
            return Ok(match query.lister {
                Lister::DbSize => Reply::Integer(0),
                Lister::Keys | Lister::Scan => query.keys_reply([], 0),
            });
        };
        match &*listing {
            Listing::Count(stored) => Ok(Reply::count(self.count_keys(query, *stored))),
            Listing::Keys(found) => Ok(self.list_keys(query, found)),
            Listing::UnknownCursor => query.reply(&listing),
        }
    }

    /// Returns the number of keys, if the cluster has `stored` of them.
    fn count_keys(&mut self, query: &Query, stored: usize) -> usize {
        let (mut replaced, mut written) = (0, 0);
        for (row, exists) in self.changed_rows(query, &KeyRange::all()) {
            // An overwrite has not read its row. The cluster's count includes an expired one.
            let is_alive = self.stored(&row, Observed::Existence).is_some();
            replaced += usize::from(is_alive || self.rows.has_expired(&row));
            written += usize::from(exists);
        }
        // Another client may have created some of those rows since they were counted.
        stored.saturating_sub(replaced) + written
    }

    fn list_keys(&mut self, query: &Query, found: &Found) -> Reply {
        let changed = self.changed_rows(query, &found.covered);
        if !self.take_steps(found.rows.len() / KEYS_PER_STEP) {
            return query.keys_reply([], 0);
        }
        let mut rows = BTreeSet::from_iter(&found.rows);
        for (row, exists) in &changed {
            if *exists {
                self.count_work(row.len() * query.pattern.len());
            }
            if *exists && !self.is_too_large() && query.matches(row, || self.kind(row)) {
                rows.insert(row);
            } else {
                rows.remove(row);
            }
        }
        self.hold(rows.iter().map(|row| row.len() + size_of::<Bytes>()).sum());
        query.keys_reply(rows, found.cursor)
    }

    /// Returns the query's rows within `covered` that the commit would write or delete, and for
    /// each whether it then exists.
    fn changed_rows(&mut self, query: &Query, covered: &KeyRange) -> Vec<(Bytes, bool)> {
        let (mut changed, mut steps) = (Vec::new(), 0);
        for range in query.ranges.iter().filter_map(|all| all.overlap(covered)) {
            let entries = self.entries.range(range.start.clone()..);
            for (row, entry) in entries.take_while(|(row, _)| range.contains(row)) {
                steps += 1;
                if entry.write.is_some() || self.rows.has_expired(row) {
                    let exists = matches!(entry.write, Some(Write::Set { .. }));
                    changed.push((row.clone(), exists));
                }
            }
        }
        self.take_steps(steps);
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::super::driver::{Driver, show, unit};
    use super::super::{Exec, Rows, Unit};
    use super::*;

    fn filled() -> Driver {
        let mut redis = Driver::default();
        redis.check("MSET a 1 c 1 e 1 g 1", "OK");
        redis
    }

    #[test]
    fn a_block_lists_its_own_writes_up_to_that_command() {
        let lines = [
            "KEYS *",
            "DBSIZE",
            "MSET b 1 c 2",
            "DEL a absent",
            "RENAME e f",
            "MOVE g 1",
            "KEYS *",
            "KEYS [cf]",
            "DBSIZE",
        ];
        let expected = "[[a c e g] 4 OK 1 OK 1 [b c f] [c f] 3]";
        assert_eq!(show(&filled().exec(&lines)), expected);
    }

    #[test]
    fn a_type_is_that_of_the_last_write() {
        for mut redis in Driver::layouts() {
            redis.exec(&["SADD a 1", "SADD b 1", "SADD c 1", "SADD e 1"]);
            let lines = [
                "SET a 1",
                "EXPIRE b 100",
                "SREM c 1",
                "SADD d 1",
                "SCAN 0 TYPE set",
                "SCAN 0 TYPE STRING",
                "DBSIZE",
            ];
            let expected = "[OK 1 1 1 [0 [b d e]] [0 [a]] 4]";
            assert_eq!(show(&redis.exec(&lines)), expected);
        }
    }

    #[test]
    fn a_script_finds_each_of_its_writes_on_one_page() {
        let script = "redis.call('mset', 'b', 1, 'c', 2, 'd', 1, 'z', 1) redis.call('del', 'e') \
            local cursor, pages = '0', {} \
            repeat local page = redis.call('scan', cursor, 'count', 2) \
            cursor = page[1] table.insert(pages, page[2]) until cursor == '0' return pages";
        let pages = filled().eval(script, &[], &[]);
        assert_eq!(show(&pages), "[[a b c] [d g z]]");
    }

    #[test]
    fn a_script_lists_the_database_that_it_has_selected() {
        let script = "redis.call('select', 1) redis.call('set', 'x', 1) \
            return {redis.call('dbsize'), redis.call('keys', '*'), redis.call('scan', 0)}";
        assert_eq!(show(&filled().eval(script, &[], &[])), "[1 [x] [0 [x]]]");
    }

    #[test]
    fn an_expired_key_is_counted_until_a_command_meets_it() {
        let mut redis = filled();
        redis.exec(&["PEXPIRE a 5", "PEXPIRE c 5"]);
        redis.now_ms += 10;
        let lines = ["DBSIZE", "GET a", "SET c 1", "DBSIZE"];
        assert_eq!(show(&redis.exec(&lines)), "[4 nil OK 3]");
    }

    #[test]
    fn a_bad_cursor_or_option_fails_only_its_command() {
        let lines = ["SCAN 999", "SCAN x", "SCAN 0 COUNT 0", "DEL a"];
        let replies = show(&filled().exec(&lines));
        assert!(replies.starts_with("[-ERR invalid cursor: SCAN did not"));
        assert!(replies.ends_with("-ERR invalid cursor -ERR syntax error 1]"));
    }

    #[test]
    fn written_keys_that_the_user_may_not_read_are_neither_listed_nor_read() {
        let (database, args) = (Database::default(), ["KEYS", "*"].map(Bytes::from));
        let list = |lister| {
            let query = Query::parse(lister, &args, database, &[database.range(b"c")]);
            Unit::List(Box::new(query.unwrap()))
        };
        let units = vec![
            unit("MSET b 1 cc 1"),
            list(Lister::Keys),
            list(Lister::DbSize),
        ];
        let block = Unit::Exec(Exec::new(units, Vec::new()));
        let run = filled().plan(Rows::default(), &[block]).unwrap();
        assert_eq!(show(&run.replies[0]), "[OK [c cc] 2]");
        let read = Vec::from_iter(run.commit.conditions.iter().map(|read| &read.key));
        assert_eq!(read, ["resp/0/cc"]);
    }

    #[test]
    fn a_script_can_delete_thousands_of_keys_page_by_page() {
        let mut redis = Driver::default();
        let pairs = String::from_iter((0..5000).map(|no| format!(" some:long:prefix:{no} 1")));
        redis.check(&format!("MSET{pairs}"), "OK");
        let script = "local cursor = '0' repeat \
            local page = redis.call('scan', cursor, 'match', 'some:long:prefix:*', 'count', 50) \
            cursor = page[1] redis.call('del', unpack(page[2])) until cursor == '0' \
            return redis.call('dbsize')";
        assert_eq!(redis.eval(script, &[], &[]), Reply::Integer(0));
        assert!(redis.rows.is_empty());
    }
}
