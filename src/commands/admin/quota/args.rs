//! The arguments of `catena quota`.

use std::error::Error;

use catena_input::quantity;
use catena_proto::access::Name;
use catena_proto::quota::{Policy, QuotaChange};
use clap::{ArgGroup, Subcommand, ValueEnum};

use crate::cli::exit::Failure;
use crate::commands::data::Encoding;

/// Subcommands of `catena quota`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show each limit and its use
    #[command(after_help = "\
Examples:
  catena quota list
  catena quota list --output json | jq 'select(.state != \"ok\")'")]
    List(Encoding),
    /// Set the quota of a prefix or the limits of a user; what is not given stays as it is
    #[command(after_help = "\
A prefix at its quota refuses new data. With --evict, it deletes keys instead, at once if it is
already larger.

Examples:
  catena quota set logs/ --bytes 10GiB
  catena quota set resp/1/ --bytes 2GiB --evict lru    # Redis database 1 as a cache
  catena quota set --user batch --requests-per-second 5000 --bytes-per-second 20MiB
  catena quota set --user batch --requests-per-second none")]
    Set(SetArgs),
    /// Remove the quota of a prefix or the limits of a user
    #[command(after_help = "\
Examples:
  catena quota remove logs/
  catena quota remove --user batch")]
    Remove(Subject),
}

/// The prefix or the user whose quota changes.
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("whose").args(["prefix", "user"]).required(true))]
pub(crate) struct Subject {
    /// Key prefix; it is literal, without wildcards
    prefix: Option<String>,
    /// Name of a user, instead of a prefix
    #[arg(long, value_name = "NAME")]
    user: Option<Name>,
    #[command(flatten)]
    encoding: Encoding,
}

/// Arguments of `catena quota set`.
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("limits").required(true).multiple(true))]
pub(crate) struct SetArgs {
    #[command(flatten)]
    subject: Subject,
    /// Largest size of the prefix's keys and values, or `none`
    #[arg(long, value_name = "SIZE", value_parser = size)]
    #[arg(group = "limits", conflicts_with = "user")]
    bytes: Option<u64>,
    /// The keys that the prefix deletes to stay within its size [initially: none]
    #[arg(long, value_enum, value_name = "POLICY")]
    #[arg(group = "limits", conflicts_with = "user")]
    evict: Option<Evict>,
    /// Most requests of the user per second in the whole cluster, or `none`
    #[arg(long, alias = "requests", value_name = "RATE", value_parser = rate)]
    #[arg(group = "limits", conflicts_with = "prefix")]
    requests_per_second: Option<u64>,
    /// Most bytes that the user writes and reads per second in the whole cluster, or `none`
    #[arg(long, value_name = "SIZE", value_parser = size)]
    #[arg(group = "limits", conflicts_with = "prefix")]
    bytes_per_second: Option<u64>,
}

/// The value of `--evict`. Each also has the name that Redis gives it.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Evict {
    /// No keys: refuse new data
    #[value(alias = "noeviction")]
    None,
    /// Roughly the least recently used keys
    #[value(alias = "allkeys-lru")]
    Lru,
    /// Roughly the least recently used of the keys with a TTL
    #[value(alias = "volatile-lru")]
    LruWithTtl,
    /// The keys with a TTL that expire soonest
    #[value(alias = "volatile-ttl")]
    SoonestExpiry,
}

type InvalidLimit = Box<dyn Error + Send + Sync>;

fn size(text: &str) -> Result<u64, InvalidLimit> {
    limit(text, quantity::size(text))
}

fn rate(text: &str) -> Result<u64, InvalidLimit> {
    limit(text, quantity::number(text))
}

/// Returns a limit as a change encodes it, where zero stands for none.
fn limit(text: &str, parsed: Result<u64, impl Into<InvalidLimit>>) -> Result<u64, InvalidLimit> {
    match parsed {
        _ if text == "none" => Ok(0),
        Ok(0) => Err("a limit must be above 0; `none` removes it".into()),
        parsed => parsed.map_err(Into::into),
    }
}

impl Subject {
    pub(super) fn removal(&self) -> Result<QuotaChange, Failure> {
        Ok(match &self.user {
            Some(user) => QuotaChange::remove_user(user.clone()),
            None => QuotaChange::remove_prefix(self.prefix()?),
        })
    }

    fn prefix(&self) -> Result<bytes::Bytes, Failure> {
        self.encoding
            .bytes("prefix", self.prefix.as_deref().unwrap_or_default())
    }
}

impl SetArgs {
    pub(super) fn change(&self) -> Result<QuotaChange, Failure> {
        Ok(match &self.subject.user {
            Some(user) => QuotaChange::User {
                user: user.clone(),
                requests_per_s: self.requests_per_second,
                bytes_per_s: self.bytes_per_second,
            },
            None => QuotaChange::Prefix {
                prefix: self.subject.prefix()?,
                bytes: self.bytes,
                policy: self.evict.map(|evict| match evict {
                    Evict::None => Policy::Refuse,
                    Evict::Lru => Policy::Lru,
                    Evict::LruWithTtl => Policy::LruWithTtl,
                    Evict::SoonestExpiry => Policy::SoonestExpiry,
                }),
            },
        })
    }
}
