//! The one function that decides whether a caller may perform a data request: [`Rights::check`].
//!
//! It runs where a request enters a node, before anything is logged. Replicas never check rights
//! while they apply the log: their tables could differ, and so would their data. Every match and
//! pattern here is exhaustive, so that a new operation or field cannot compile without a rule.

use std::fmt;

use bytes::Bytes;

use super::{ADMIN_ROLE, AccessTable, Grant, MONITOR_ROLE, User};
use crate::batch::{Batch, Change, ChangeOp, Condition};
use crate::listener_rows::etcd_keys_described_by;
use crate::op::{Command, WriteOp};
use crate::range::{KeyRange, is_at_or_after};
use crate::turn::GrantRequest;

/// The prefix of the rows in which the listeners for Redis clients keep scripts and cursors.
pub const RESP_INTERNAL_PREFIX: &str = "resp/internal/";
/// The part of a key that a refusal quotes.
const QUOTED_BYTES_MAX: usize = 64;

/// A data request, reduced to what authorization needs.
#[derive(Clone, Copy, Debug)]
pub enum Action<'a> {
    /// Reads one key. A read of several keys is one action per key.
    Get(&'a [u8]),
    /// Writes, or opens or closes a session. Previous values are the `reads` of a batch.
    Command(&'a Command),
    /// Reads a range.
    Scan(&'a KeyRange),
    /// Follows the changes of a range, with or without previous values.
    Watch(&'a KeyRange),
    /// Deletes a range. This scans it, and the response names a key.
    DeleteRange(&'a KeyRange),
}

/// The grant that an action lacks. It is displayed as a verb phrase, such as `read the key "a"`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denied(String);

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The combined rights of all roles of a caller. The default is no right at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    read: KeySet,
    write: KeySet,
    monitor: bool,
    admin: bool,
}

impl Default for Rights {
    fn default() -> Self {
        Self::of_grants(&[])
    }
}

impl Rights {
    /// Returns the rights of an admin: everything.
    #[must_use]
    pub fn admin() -> Self {
        let all = Grant {
            prefix: Bytes::new(),
            read: true,
            write: true,
        };
        Self {
            monitor: true,
            admin: true,
            ..Self::of_grants(&[&all])
        }
    }

    /// Returns the rights of a user of `table`.
    #[must_use]
    pub fn of(user: &User, table: &AccessTable) -> Self {
        let has = |role: &str| user.roles.iter().any(|name| name.as_str() == role);
        if has(ADMIN_ROLE) {
            return Self::admin();
        }
        Self {
            monitor: has(MONITOR_ROLE),
            ..Self::of_grants(&table.grants_of(user).collect::<Vec<_>>())
        }
    }

    pub(crate) fn of_grants(grants: &[&Grant]) -> Self {
        let prefixes = |has: fn(&Grant) -> bool| {
            let granted = grants.iter().filter(|grant| has(grant));
            granted
                .map(|g| KeyRange::prefix(g.prefix.clone()))
                .collect()
        };
        Self {
            read: KeySet::new("read", prefixes(|grant| grant.read)),
            write: KeySet::new("write", prefixes(|grant| grant.write)),
            monitor: false,
            admin: false,
        }
    }

    /// Returns true if the caller may read status, events and metrics.
    #[must_use]
    pub const fn is_monitor(&self) -> bool {
        self.monitor
    }

    /// Returns true if the caller may change the cluster.
    #[must_use]
    pub const fn is_admin(&self) -> bool {
        self.admin
    }

    /// Returns true if the caller may read or write some key.
    #[must_use]
    pub const fn has_grants(&self) -> bool {
        !self.read.ranges.is_empty() || !self.write.ranges.is_empty()
    }

    /// Returns the parts of `range` that the caller may read, in ascending order.
    #[must_use]
    pub fn readable(&self, range: &KeyRange) -> Vec<KeyRange> {
        let granted = self.read.ranges.iter();
        granted
            .filter_map(|granted| granted.overlap(range))
            .collect()
    }

    /// Returns true if these rights allow writing some key of `range`.
    #[must_use]
    pub fn may_write_within(&self, range: &KeyRange) -> bool {
        let mut granted = self.write.ranges.iter();
        granted.any(|granted| granted.overlap(range).is_some())
    }

    pub(crate) fn may_write(&self, key: &[u8]) -> bool {
        self.write.containing(key).is_some()
    }

    pub(crate) fn may_write_all(&self, range: &KeyRange) -> bool {
        self.write.check_range(range).is_ok()
    }

    /// Checks that the grants cover every key that `action` may read or write.
    ///
    /// # Errors
    /// The first grant that is missing.
    pub fn check(&self, action: Action<'_>) -> Result<(), Denied> {
        match action {
            Action::Get(key) => self.read.check_key(key).or_else(|denied| {
                let keys = etcd_keys_described_by(key);
                let reads_some = keys.is_some_and(|keys| !self.readable(&keys).is_empty());
                reads_some.then_some(()).ok_or(denied)
            }),
            Action::Scan(range) | Action::Watch(range) => self.read.check_range(range),
            Action::DeleteRange(range) => {
                self.write.check_range(range)?;
                self.read.check_range(range)
            }
            Action::Command(Command::Write { key, op }) => {
                let reads = match op {
                    WriteOp::Cas { .. } | WriteOp::Incr { .. } => true,
                    WriteOp::Put { .. } | WriteOp::Delete | WriteOp::Append { .. } => false,
                };
                self.check_write(key, reads)
            }
            Action::Command(Command::Batch(batch)) => self.check_batch(batch),
            Action::Command(Command::Transaction(transaction)) => {
                self.check_batch(&transaction.batch)?;
                let mut ranges = transaction.ranges.iter();
                ranges.try_for_each(|range| self.read.check_range(range))
            }
            Action::Command(Command::Turn(GrantRequest::Stamp { key, .. })) => {
                self.read.check_key(key)
            }
            // The turn is then restricted to the keys that the caller may write.
            Action::Command(Command::Turn(GrantRequest::Turn(turn))) => {
                turn.writes()
                    .try_for_each(|key| self.write.check_key(key))?;
                turn.reads
                    .iter()
                    .try_for_each(|key| self.read.check_key(key))?;
                let mut ranges = turn.locks.ranges.iter();
                ranges.try_for_each(|range| self.read.check_range(range))
            }
            Action::Command(
                Command::RaiseVersions(_) | Command::LoadRows(_) | Command::MirrorRows(_),
            ) => {
                if self.admin {
                    Ok(())
                } else {
                    Err(Denied("restore rows".to_owned()))
                }
            }
            // A batch that only reads also runs in a session. The replica checks the owner.
            Action::Command(Command::OpenSession | Command::CloseSession(_)) => {
                if !self.has_grants() {
                    return Err(Denied("read or write any key".to_owned()));
                }
                Ok(())
            }
        }
    }

    /// Checks both branches, whichever would be taken, so that a refusal reveals no data.
    fn check_batch(&self, batch: &Batch) -> Result<(), Denied> {
        let Batch {
            conditions,
            changes,
            otherwise,
            reads,
        } = batch;
        for Condition { key, expect: _ } in conditions {
            self.read.check_key(key)?;
        }
        for Change { key, op } in changes.iter().chain(otherwise) {
            let reads = match op {
                ChangeOp::Incr { .. } => true,
                ChangeOp::Put { .. }
                | ChangeOp::PutKeepingTtl { .. }
                | ChangeOp::Delete
                | ChangeOp::Append { .. }
                | ChangeOp::SetTtl { .. } => false,
            };
            self.check_write(key, reads)?;
        }
        reads.iter().try_for_each(|key| self.read.check_key(key))
    }

    fn check_write(&self, key: &[u8], also_reads: bool) -> Result<(), Denied> {
        self.write.check_key(key)?;
        if also_reads {
            self.read.check_key(key)?;
        }
        Ok(())
    }
}

/// The keys on which one right is granted.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeySet {
    verb: &'static str,
    /// Sorted ranges that neither overlap nor touch.
    ranges: Vec<KeyRange>,
}

impl KeySet {
    fn new(verb: &'static str, mut granted: Vec<KeyRange>) -> Self {
        granted.sort();
        let mut ranges: Vec<KeyRange> = Vec::new();
        for range in granted {
            match ranges.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| range.start <= *end) => {
                    last.end = last.end.take().zip(range.end).map(|(a, b)| a.max(b));
                }
                _ => ranges.push(range),
            }
        }
        Self { verb, ranges }
    }

    fn containing(&self, key: &[u8]) -> Option<&KeyRange> {
        let after = self
            .ranges
            .partition_point(|range| is_at_or_after(key, &range.start));
        let range = self.ranges[..after].last()?;
        range.contains(key).then_some(range)
    }

    fn check_key(&self, key: &[u8]) -> Result<(), Denied> {
        match self.containing(key) {
            Some(_) => Ok(()),
            None => Err(Denied(format!("{} the key {}", self.verb, quoted(key)))),
        }
    }

    fn check_range(&self, range: &KeyRange) -> Result<(), Denied> {
        let granted = self.containing(&range.start);
        match (granted.map(|granted| &granted.end), &range.end) {
            (Some(None), _) => return Ok(()),
            (Some(Some(limit)), Some(end)) if end <= limit => return Ok(()),
            _ => {}
        }
        let (verb, start) = (self.verb, quoted(&range.start));
        Err(Denied(match &range.end {
            None if range.start.is_empty() => format!("{verb} all keys"),
            None => format!("{verb} all keys from {start} on"),
            Some(end) => format!("{verb} all keys from {start} to {}", quoted(end)),
        }))
    }
}

fn quoted(key: &[u8]) -> String {
    match key.split_at_checked(QUOTED_BYTES_MAX) {
        Some((start, [_, ..])) => format!("\"{}\"...", start.escape_ascii()),
        _ => format!("\"{}\"", key.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::op::Expect;

    fn rights(grants: &[(&[u8], bool, bool)]) -> Rights {
        let grant = |&(prefix, read, write): &(&[u8], bool, bool)| Grant {
            prefix: Bytes::copy_from_slice(prefix),
            read,
            write,
        };
        let grants: Vec<Grant> = grants.iter().map(grant).collect();
        Rights::of_grants(&grants.iter().collect::<Vec<_>>())
    }

    /// Returns the keys among `n`, `r`, `w` and `b` (both) on which `command` is allowed.
    fn allowed(command: impl Fn(Bytes) -> Command) -> String {
        let rights = rights(&[(b"r", true, false), (b"w", false, true), (b"b", true, true)]);
        let is_allowed = |key: &&'static str| {
            let command = command(Bytes::from(*key));
            rights.check(Action::Command(&command)).is_ok()
        };
        ["n", "r", "w", "b"]
            .into_iter()
            .filter(is_allowed)
            .collect()
    }

    #[test]
    fn a_write_that_reveals_a_value_also_needs_read() {
        let write = |op: WriteOp| {
            allowed(|key| Command::Write {
                key,
                op: op.clone(),
            })
        };
        let (value, expect) = (Bytes::new(), Expect::Absent);
        assert_eq!(
            write(WriteOp::Put {
                value: value.clone()
            }),
            "wb"
        );
        assert_eq!(
            write(WriteOp::Append {
                suffix: value.clone()
            }),
            "wb"
        );
        assert_eq!(write(WriteOp::Delete), "wb");
        assert_eq!(write(WriteOp::Cas { expect, value }), "b");
        assert_eq!(write(WriteOp::Incr { by: 0 }), "b");
    }

    #[test]
    fn every_part_of_a_batch_is_checked() {
        let batch = |fill: fn(&mut Batch, Bytes)| {
            allowed(|key| {
                let mut batch = Batch::default();
                fill(&mut batch, key);
                Command::Batch(batch)
            })
        };
        const DELETE: ChangeOp = ChangeOp::Delete;
        const INCR: ChangeOp = ChangeOp::Incr { by: 1 };
        const ABSENT: Expect = Expect::Absent;
        assert_eq!(
            batch(|b, key| b.conditions.push(Condition {
                key,
                expect: ABSENT
            })),
            "rb"
        );
        assert_eq!(batch(|b, key| b.reads.push(key)), "rb");
        assert_eq!(
            batch(|b, key| b.changes.push(Change { key, op: DELETE })),
            "wb"
        );
        assert_eq!(
            batch(|b, key| b.otherwise.push(Change { key, op: DELETE })),
            "wb"
        );
        assert_eq!(
            batch(|b, key| b.otherwise.push(Change { key, op: INCR })),
            "b"
        );
    }

    #[test]
    fn a_user_without_grants_cannot_open_a_session() {
        let open = Action::Command(&Command::OpenSession);
        assert!(Rights::default().check(open).is_err());
        assert_eq!(rights(&[(b"r", true, false)]).check(open), Ok(()));
    }

    #[test]
    fn the_listeners_reach_their_own_rows_alone() {
        let rights = crate::listener_rows::listener_rights();
        let own = ["etcd/", "resp/"].map(|prefix| KeyRange::prefix(prefix.into()));
        assert_eq!(rights.readable(&KeyRange::all()), own);
        assert!(rights.may_write_within(&KeyRange::prefix("etcd/default/".into())));
        assert!(!rights.may_write_within(&KeyRange::prefix("user/".into())));
        assert!(!rights.is_monitor() && !rights.is_admin());
    }

    fn key(len_max: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 0xff]), 0..=len_max)
    }

    /// All keys of up to three bytes over the alphabet of `key`, and one byte that it lacks.
    fn universe() -> Vec<Vec<u8>> {
        let mut keys = vec![Vec::new()];
        for at in 0..21 {
            keys.extend([0, 1, 2, 0xff].map(|byte| [&keys[at][..], &[byte]].concat()));
        }
        keys
    }

    proptest! {
        #[test]
        fn a_range_is_allowed_exactly_if_all_its_keys_are(
            prefixes in prop::collection::vec(key(2), 0..5),
            start in key(2),
            end in prop::option::of(key(2)),
        ) {
            let grants: Vec<_> = prefixes.iter().map(|p| (&p[..], true, false)).collect();
            let rights = rights(&grants);
            let is_granted = |key: &Vec<u8>| prefixes.iter().any(|p| key.starts_with(p));
            for key in universe() {
                prop_assert_eq!(rights.check(Action::Get(&key)).is_ok(), is_granted(&key));
            }
            let range = KeyRange { start: start.into(), end: end.map(Bytes::from) };
            if !range.is_empty() {
                let parts = rights.readable(&range);
                for key in universe() {
                    let is_listed = parts.iter().any(|part| part.contains(&key));
                    prop_assert_eq!(is_listed, range.contains(&key) && is_granted(&key));
                }
                let all = universe().iter().filter(|key| range.contains(key)).all(is_granted);
                prop_assert_eq!(rights.check(Action::Scan(&range)).is_ok(), all);
                prop_assert_eq!(rights.check(Action::Watch(&range)).is_ok(), all);
            }
            prop_assert!(rights.check(Action::DeleteRange(&range)).is_err());
        }
    }
}
