//! The keys of the accounts, and the choice of two.

use std::num::NonZeroUsize;

use bytes::Bytes;

use crate::Result;
use crate::random::Random;

/// Account `n` is in shard `n % shards`, so that even a few accounts are spread over all shards.
#[derive(Debug, clap::Args)]
pub(crate) struct Accounts {
    /// Accounts
    #[arg(long = "accounts", default_value = "100000")]
    pub(crate) count: NonZeroUsize,
    /// Shards, which must start at bench/0001/, bench/0002/ and so on
    #[arg(long, default_value = "8")]
    pub(crate) shards: NonZeroUsize,
    /// Choose both accounts in one shard, instead of in two
    #[arg(long)]
    one_shard: bool,
}

impl Accounts {
    /// Returns an error unless every account has a partner.
    pub(crate) fn check(&self) -> Result<()> {
        let (count, shards) = (self.count.get(), self.shards.get());
        match self.one_shard {
            true if count / 2 < shards => Err("each shard needs two accounts: raise --accounts")?,
            false if count.min(shards) < 2 => Err("--accounts and --shards must be at least 2")?,
            _ => Ok(()),
        }
    }

    pub(crate) fn prefix(shard: usize) -> String {
        format!("bench/{shard:04}/account/")
    }

    fn key(&self, number: usize) -> Bytes {
        format!("{}{number:010}", Self::prefix(number % self.shards)).into()
    }

    pub(crate) fn of_shard(&self, shard: usize) -> Vec<Bytes> {
        let numbers = (shard..self.count.get()).step_by(self.shards.get());
        numbers.map(|number| self.key(number)).collect()
    }

    /// Returns two different accounts.
    pub(crate) fn pair(&self, random: &mut Random) -> [Bytes; 2] {
        loop {
            let [from, to] = [(); 2].map(|()| random.next() as usize % self.count);
            if from != to && (from % self.shards == to % self.shards) == self.one_shard {
                return [self.key(from), self.key(to)];
            }
        }
    }
}

pub(crate) fn balance(value: Option<&Bytes>) -> Result<i64> {
    let balance = value.and_then(|value| str::from_utf8(value).ok()?.parse().ok());
    Ok(balance.ok_or("an account has no balance: run `fill` with the same flags first")?)
}
