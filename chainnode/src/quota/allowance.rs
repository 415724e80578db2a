//! A head's account of the quotas, from which it admits writes.
//!
//! The engine lags behind the log by more than a small quota holds. So the head starts from the
//! engine's sample, and applies each record that it logs by the same rule.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use catena_proto::ids::Seq;
use catena_proto::internal::quota::Policy;
use catena_proto::range::KeyRange;
use catena_proto::record::{Effect, NewValue};

use super::Limit;
use super::messages::{Grant, Part};
use super::sampling::{Reading, hash_of};

/// The least room that a full prefix has for the rows with which a listener deletes.
const MARGIN_BYTES_MIN: u64 = 4 << 20;

/// A change of a replica's quotas.
#[derive(Clone, Debug)]
pub enum QuotaInput {
    /// The limits of the cluster. New data under a new limit waits for its first measure.
    Limits(Vec<Limit>),
    /// All measures of the replica, which has none unless it is a head.
    Measures(Vec<Measure>),
}

/// The result of one report for a head's part.
#[derive(Clone, Debug)]
pub struct Measure {
    pub(super) limit: Limit,
    /// A position up to which `reading` includes the log.
    pub(super) applied: Seq,
    pub(super) reading: Reading,
    pub(super) reported: Part,
    /// `None` if the collector has not responded, or does not know the use yet.
    pub(super) terms: Option<Terms>,
}

/// A head's knowledge of the rest of the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) other_shards_bytes: u64,
    /// The use from which the margin counts.
    pub(super) margin_from_bytes: u64,
    pub(super) can_evict: bool,
    pub(super) grant: Grant,
}

/// The state of a prefix that does not admit new data now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Restriction {
    /// False if the shard only waits for a grant or for evictions.
    pub(crate) is_full: bool,
    /// True in the first half of the margin.
    pub(crate) admits_upkeep: bool,
    /// True in all of the margin.
    pub(crate) admits_markers: bool,
}

/// The bytes that a head should evict now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Excess {
    pub(crate) prefix: Bytes,
    pub(crate) policy: Policy,
    pub(crate) bytes: u64,
}

/// A replica's limits, each with its account if the replica heads some of the prefix.
#[derive(Clone, Debug, Default)]
pub(crate) struct Allowances(Vec<(Limit, Option<Account>)>);

#[derive(Clone, Debug)]
struct Account {
    measure: Measure,
    /// The end of the log when the account began to follow it.
    opened_at: Seq,
    /// The size of the part at the end of the log.
    bytes: u64,
    /// The growth that no report has included.
    added_bytes: u64,
    /// The position and the weight of sampled rows that the reading may lack, by hash.
    logged: BTreeMap<u64, (Seq, u64)>,
    /// The position and the growth of rows in recent prepares, by hash. Those may abort, so they
    /// delay other writes and never refuse one.
    prepared: BTreeMap<u64, (Seq, u64)>,
    prepared_bytes: u64,
}

impl Allowances {
    /// Handles an input when the log ends at `last`.
    pub(crate) fn on_input(&mut self, input: QuotaInput, last: Seq) {
        match input {
            QuotaInput::Limits(limits) => {
                let mut old = std::mem::take(&mut self.0);
                for limit in limits {
                    let kept = old.iter_mut().find(|(known, _)| *known == limit);
                    self.0
                        .push((limit, kept.and_then(|(_, account)| account.take())));
                }
            }
            QuotaInput::Measures(mut measures) => {
                for (limit, account) in &mut self.0 {
                    let measure = measures
                        .extract_if(.., |measure| measure.limit == *limit)
                        .next();
                    *account = measure.map(|measure| Account::new(measure, account.take(), last));
                }
            }
        }
    }

    /// Counts an effect of the record at `seq`.
    #[inline]
    pub(crate) fn on_logged(&mut self, seq: Seq, effect: &Effect) {
        for account in self.accounts_of(&effect.key) {
            account.on_logged(seq, effect);
        }
    }

    /// Sets room aside for an effect of the prepare at `seq`, whose commit cannot be refused.
    pub(crate) fn on_prepared(&mut self, seq: Seq, effect: &Effect) {
        for account in self.accounts_of(&effect.key) {
            let (hash, old, new) = account.change_of(effect);
            if new > old {
                let replaced = account.prepared.insert(hash, (seq, new - old));
                account.prepared_bytes += new - old;
                account.prepared_bytes -= replaced.map_or(0, |(_, bytes)| bytes);
            }
        }
    }

    fn accounts_of(&mut self, key: &[u8]) -> impl Iterator<Item = &mut Account> {
        let accounts = self
            .0
            .iter_mut()
            .filter_map(|(_, account)| account.as_mut());
        accounts.filter(move |account| key.starts_with(&account.measure.limit.prefix))
    }

    /// Returns the prefixes that have a limit.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = &Bytes> {
        self.0.iter().map(|(limit, _)| &limit.prefix)
    }

    /// Returns the limits, whether or not they are measured.
    pub(crate) fn limits(&self) -> impl Iterator<Item = &Limit> {
        self.0.iter().map(|(limit, _)| limit)
    }

    /// Returns the prefixes that do not admit new data now.
    pub(crate) fn restrictions(&self) -> impl Iterator<Item = (&Bytes, Restriction)> {
        self.0.iter().filter_map(|(limit, account)| {
            let restriction = account
                .as_ref()
                .map_or(Some(UNMEASURED), Account::restriction);
            Some((&limit.prefix, restriction?))
        })
    }

    pub(crate) fn excess(&self) -> Vec<Excess> {
        let excess_of = |(limit, account): &(Limit, Option<Account>)| {
            let account = account.as_ref().filter(|_| limit.policy.evicts())?;
            let bytes = account
                .bytes
                .saturating_sub(account.measure.terms?.grant.keep_bytes);
            (bytes > 0).then(|| Excess {
                prefix: limit.prefix.clone(),
                policy: limit.policy,
                bytes,
            })
        };
        self.0.iter().filter_map(excess_of).collect()
    }

    /// Describes the keys of `range`, from a reading that may lack the committed records between
    /// the two positions. The caller adds the replica's role.
    pub(crate) fn part(
        &self,
        limit: &Limit,
        range: KeyRange,
        Range {
            start: applied,
            end: commit,
        }: Range<Seq>,
        reading: &Reading,
    ) -> Part {
        let mut accounts = self.0.iter().filter_map(|(_, account)| account.as_ref());
        let account = accounts.find(|account| {
            account.measure.limit == *limit && account.measure.reported.range == range
        });
        let bytes = account.map_or(reading.bytes, |account| {
            account.bytes_from(applied, reading)
        });
        let terms = account.and_then(|account| account.measure.terms);
        let unseen_to = account.map_or(commit, |account| account.opened_at.min(commit));
        Part {
            range,
            bytes,
            added_bytes: account.map_or(0, |account| account.added_bytes),
            room_bytes: terms.map_or(0, |terms| terms.grant.ceiling_bytes.saturating_sub(bytes)),
            is_head: false,
            has_lease: false,
            is_rough: reading.is_rough || applied < unseen_to,
            coldness: 1.0,
        }
    }
}

const UNMEASURED: Restriction = Restriction {
    is_full: false,
    admits_upkeep: true,
    admits_markers: true,
};

impl Account {
    fn new(mut measure: Measure, previous: Option<Self>, last: Seq) -> Self {
        // After a split or a merge, the old numbers describe other keys.
        let has_same_keys = |old: &Self| old.measure.reported.range == measure.reported.range;
        let Some(mut account) = previous.filter(has_same_keys) else {
            return Self {
                bytes: measure.reading.bytes,
                measure,
                opened_at: last,
                added_bytes: 0,
                logged: BTreeMap::new(),
                prepared: BTreeMap::new(),
                prepared_bytes: 0,
            };
        };
        // A rough size may be far from the one for which the old terms were made.
        if !measure.reading.is_rough {
            measure.terms = measure.terms.or(account.measure.terms);
        }
        account.logged.retain(|_, (seq, _)| *seq > measure.applied);
        account
            .prepared
            .retain(|_, (seq, _)| *seq > measure.applied);
        Self {
            bytes: account.bytes_from(measure.applied, &measure.reading),
            added_bytes: account
                .added_bytes
                .saturating_sub(measure.reported.added_bytes),
            prepared_bytes: account.prepared.values().map(|(_, bytes)| bytes).sum(),
            measure,
            ..account
        }
    }

    /// Returns the size at the end of the log. A row that the reading already has counts once.
    fn bytes_from(&self, applied: Seq, reading: &Reading) -> u64 {
        let unapplied = self.logged.iter().filter(|(_, (seq, _))| *seq > applied);
        unapplied.fold(reading.bytes, |bytes, (hash, (_, weight))| {
            (bytes + weight).saturating_sub(reading.weight(*hash))
        })
    }

    /// Returns the hash of an effect's key, and its weights before and after.
    fn change_of(&self, Effect { key, value, .. }: &Effect) -> (u64, u64, u64) {
        let row_bytes = match value {
            NewValue::Gone => 0,
            NewValue::Whole(value) | NewValue::Restored { value, .. } => key.len() + value.len(),
            NewValue::Longer(delta) => key.len() + delta.bytes(),
        };
        let (hash, reading) = (hash_of(key), &self.measure.reading);
        let logged = self.logged.get(&hash);
        let old = logged.map_or_else(|| reading.weight(hash), |(_, weight)| *weight);
        (hash, old, reading.unit.weight(hash, row_bytes as u64))
    }

    fn on_logged(&mut self, seq: Seq, effect: &Effect) {
        let (hash, old, new) = self.change_of(effect);
        if old != new {
            self.logged.insert(hash, (seq, new));
            self.bytes = (self.bytes + new).saturating_sub(old);
            self.added_bytes += new.saturating_sub(old);
            self.prepared_bytes -= self.prepared.remove(&hash).map_or(0, |(_, bytes)| bytes);
        }
    }

    /// The result must not depend on the key that is written. Otherwise the keys outside the sample
    /// would pass, and the estimate would fall behind.
    fn restriction(&self) -> Option<Restriction> {
        let Some(terms) = self.measure.terms else {
            return Some(UNMEASURED);
        };
        let used_bytes = terms.other_shards_bytes.saturating_add(self.bytes);
        let is_full = used_bytes >= self.measure.limit.bytes && !terms.can_evict;
        if !is_full && self.bytes + self.prepared_bytes < terms.grant.ceiling_bytes {
            return None;
        }
        let margin_bytes = MARGIN_BYTES_MIN.max(terms.margin_from_bytes / 10);
        let spent_bytes = used_bytes.saturating_sub(terms.margin_from_bytes);
        Some(Restriction {
            is_full,
            admits_upkeep: spent_bytes < margin_bytes / 2,
            admits_markers: spent_bytes < margin_bytes,
        })
    }
}
