//! A replica's limits, and its accounts of those prefixes of which it heads a part.

use std::ops::Range;

use bytes::Bytes;
use catena_proto::ids::Seq;
use catena_proto::quota::Policy;
use catena_proto::range::KeyRange;
use catena_proto::record::Effect;

use super::Limit;
use super::account::{Account, Growth, Measure, Restriction};
use super::messages::Part;
use super::sampling::Reading;

/// A change of a replica's quotas.
#[derive(Clone, Debug)]
pub enum QuotaInput {
    /// The limits of the cluster. New data under a new limit waits for its first measure.
    Limits(Vec<Limit>),
    /// All measures of the replica, which has none unless it is a head.
    Measures(Vec<Measure>),
}

/// The bytes that a head should evict now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Excess {
    pub(crate) prefix: Bytes,
    pub(crate) policy: Policy,
    pub(crate) bytes: u64,
}

/// A replica's quotas. Methods name a limit by its position in [`Self::limits`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Allowances {
    accounts: Vec<(Limit, Option<Account>)>,
    room_changes: u64,
}

impl Allowances {
    /// Handles an input when the log ends at `last`.
    pub(crate) fn on_input(&mut self, input: QuotaInput, last: Seq) {
        self.room_changes += 1;
        match input {
            QuotaInput::Limits(limits) => {
                let mut old = std::mem::take(&mut self.accounts);
                for limit in limits {
                    let kept = old.iter_mut().find(|(known, _)| *known == limit);
                    self.accounts
                        .push((limit, kept.and_then(|(_, account)| account.take())));
                }
            }
            QuotaInput::Measures(mut measures) => {
                for (limit, account) in &mut self.accounts {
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
        let mut has_made_room = false;
        for account in self.accounts_of(&effect.key) {
            has_made_room |= account.on_logged(seq, effect);
        }
        self.room_changes += u64::from(has_made_room);
    }

    /// Sets room aside for an effect of a prepare, whose commit cannot be refused. It lasts until the
    /// next [`QuotaInput::Measures`].
    pub(crate) fn on_prepared(&mut self, effect: &Effect) {
        for account in self.accounts_of(&effect.key) {
            account.on_prepared(effect);
        }
    }

    fn accounts_of(&mut self, key: &[u8]) -> impl Iterator<Item = &mut Account> {
        let accounts = self.accounts.iter_mut();
        accounts.filter_map(move |(limit, account)| {
            account.as_mut().filter(|_| key.starts_with(&limit.prefix))
        })
    }

    fn account(&self, no: usize) -> Option<&Account> {
        self.accounts[no].1.as_ref()
    }

    /// Returns the prefixes that have a limit.
    pub(crate) fn prefixes(&self) -> impl Iterator<Item = &Bytes> {
        self.accounts.iter().map(|(limit, _)| &limit.prefix)
    }

    /// Returns the limits, whether or not they are measured.
    pub(crate) fn limits(&self) -> impl Iterator<Item = &Limit> {
        self.accounts.iter().map(|(limit, _)| limit)
    }

    /// Returns a number that changes when a waiting write may have got room.
    pub(crate) const fn room_changes(&self) -> u64 {
        self.room_changes
    }

    /// Returns true if a write waits for the collector to learn of it.
    pub(crate) fn has_large_write(&self) -> bool {
        let mut accounts = self.accounts.iter().flat_map(|(_, account)| account);
        accounts.any(Account::has_large_write)
    }

    /// Returns true if a write of at most `bytes` under a limit need not pass [`Self::admit`].
    pub(crate) fn has_ample_room(&self, no: usize, bytes: u64) -> bool {
        self.account(no)
            .is_some_and(|account| account.has_ample_room(bytes))
    }

    /// Returns true if a prefix of `key` is too full for a new row of `bytes`.
    pub(crate) fn refuses_row(&self, key: &[u8], bytes: u64) -> bool {
        self.accounts.iter().any(|(limit, account)| {
            key.starts_with(&limit.prefix) && account.as_ref().is_some_and(|own| own.refuses(bytes))
        })
    }

    /// Returns true if a prefix of `key` may have no room for `bytes` before the next grant.
    pub(crate) fn delays_write(&self, key: &[u8], bytes: u64) -> bool {
        let mut limits = self.limits().enumerate();
        limits.any(|(no, limit)| key.starts_with(&limit.prefix) && !self.has_ample_room(no, bytes))
    }

    /// Returns the size of a row if a limit's sample has it exactly, and otherwise 0.
    pub(crate) fn known_bytes(&self, no: usize, key: &[u8]) -> u64 {
        self.account(no)
            .map_or(0, |account| account.known_bytes(key))
    }

    /// Admits a write by its growth under some limits, or returns the prefix that does not.
    pub(crate) fn admit(
        &mut self,
        growths: &[(usize, Growth)],
    ) -> Result<(), (Bytes, Restriction)> {
        let growths = growths.iter().filter(|(_, growth)| growth.bytes > 0);
        let mut verdict = Ok(());
        for (no, growth) in growths.clone() {
            let (limit, account) = &mut self.accounts[*no];
            let checked = account.as_mut().map(|account| account.check(*growth));
            match checked.unwrap_or(Err(Restriction::Waiting)) {
                Ok(()) => {}
                Err(Restriction::Full) => return Err((limit.prefix.clone(), Restriction::Full)),
                Err(waiting) => verdict = Err((limit.prefix.clone(), waiting)),
            }
        }
        verdict?;
        for (no, growth) in growths {
            if let (_, Some(account)) = &mut self.accounts[*no] {
                account.on_admitted(*growth);
            }
        }
        Ok(())
    }

    pub(crate) fn excess(&self) -> Vec<Excess> {
        let excess_of = |(limit, account): &(Limit, Option<Account>)| {
            let account = account.as_ref().filter(|_| limit.policy.evicts())?;
            let bytes = account.excess_bytes();
            (bytes > 0).then(|| Excess {
                prefix: limit.prefix.clone(),
                policy: limit.policy,
                bytes,
            })
        };
        self.accounts.iter().filter_map(excess_of).collect()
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
        let no = self.limits().position(|known| known == limit);
        let part = Part {
            range,
            bytes: reading.bytes,
            added_bytes: 0,
            room_bytes: 0,
            is_head: false,
            has_lease: false,
            is_rough: reading.is_rough || applied < commit,
            coldness: 1.0,
            row_bytes: reading.squares / reading.bytes.max(1),
            large_write: None,
        };
        match no.and_then(|no| self.account(no)) {
            Some(account) if account.describes(&part.range, reading) => {
                account.complete(part, applied, reading)
            }
            // After a split, the head uses its old grant until the response to this report.
            account => Part {
                room_bytes: account.map_or(0, Account::room_bytes),
                ..part
            },
        }
    }
}
