//! The values that one key has had.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::wire::KeyValue;

/// The end of a value that is current.
pub(crate) const LIVE: i64 = i64::MAX;

/// One value of a key, without its bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Record {
    /// The revision that wrote the value.
    pub(crate) modified: i64,
    /// The revision that replaced or deleted it, or [`LIVE`].
    pub(crate) ended: i64,
    pub(crate) created: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
    pub(crate) value_bytes: u32,
    /// The number of changes that preceded the write within its revision.
    pub(crate) position: u16,
    /// The number of changes that preceded the end of the value within its revision.
    pub(crate) end_position: u16,
}

/// A point in the history, which may lie within a revision (K6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HistoryPoint {
    pub(crate) revision: i64,
    /// The number of that revision's changes that have happened.
    pub(crate) changes: u16,
}

impl HistoryPoint {
    pub(crate) const fn after(revision: i64) -> Self {
        Self {
            revision,
            changes: u16::MAX,
        }
    }

    /// Returns the newest revision that is complete at this point.
    pub(crate) const fn complete_revision(self) -> i64 {
        match self.changes {
            u16::MAX => self.revision,
            _ => self.revision - 1,
        }
    }

    fn follows(self, revision: i64, position: u16) -> bool {
        (revision, position) < (self.revision, self.changes)
    }
}

impl Record {
    pub(crate) fn key_value(&self, key: Bytes, value: Bytes) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.created,
            mod_revision: self.modified,
            version: self.version,
            value,
            lease: self.lease,
        }
    }
}

/// The records of one key, in the order of their revisions. Most keys have one.
#[derive(Debug)]
pub(super) struct History {
    latest: Record,
    #[allow(clippy::box_collection, reason = "a key with one record stays small")]
    older: Option<Box<VecDeque<Record>>>,
}

impl History {
    pub(super) const fn new(latest: Record) -> Self {
        Self {
            latest,
            older: None,
        }
    }

    pub(super) fn live(&self) -> Option<&Record> {
        Some(&self.latest).filter(|latest| latest.ended == LIVE)
    }

    pub(super) fn at(&self, at: HistoryPoint) -> Option<&Record> {
        let has_begun = |record: &Record| at.follows(record.modified, record.position);
        let record = if has_begun(&self.latest) {
            &self.latest
        } else {
            let older = self.older.as_ref()?;
            &older[older.partition_point(has_begun).checked_sub(1)?]
        };
        (!at.follows(record.ended, record.end_position)).then_some(record)
    }

    pub(super) fn written_at(&self, modified: i64) -> Option<&Record> {
        if self.latest.modified == modified {
            return Some(&self.latest);
        }
        let older = self.older.as_ref()?;
        older.get(find(older, modified).ok()?)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        let older = self.older.iter().flat_map(|older| older.iter());
        older.chain([&self.latest])
    }

    /// Adds a record, or the end of a known one. Returns true if it is new. The order of calls does
    /// not matter, so a scan and the feed may overlap (K3).
    pub(super) fn insert(&mut self, mut record: Record) -> bool {
        let known = if record.modified == self.latest.modified {
            &mut self.latest
        } else {
            if record.modified > self.latest.modified {
                std::mem::swap(&mut record, &mut self.latest);
            }
            let one = || Box::new(VecDeque::with_capacity(1));
            let older = self.older.get_or_insert_with(one);
            match find(older, record.modified) {
                Ok(at) => &mut older[at],
                Err(at) => {
                    older.insert(at, record);
                    return true;
                }
            }
        };
        // A page of a scan may be older than the feed, and must not make an ended value current
        // again.
        if record.ended != LIVE {
            *known = record;
        }
        false
    }

    /// Removes a record. Returns false if that would leave none.
    pub(super) fn remove(&mut self, modified: i64) -> bool {
        let Some(older) = &mut self.older else {
            return false;
        };
        if let Ok(at) = find(older, modified) {
            older.remove(at);
        } else if self.latest.modified == modified {
            self.latest = older.pop_back().unwrap_or(self.latest);
        }
        if older.is_empty() {
            self.older = None;
        } else if older.len() < older.capacity() / 4 {
            older.shrink_to_fit();
        }
        true
    }
}

fn find(records: &VecDeque<Record>, modified: i64) -> Result<usize, usize> {
    records.binary_search_by_key(&modified, |record| record.modified)
}
