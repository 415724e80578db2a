//! The commands that read and write keys.
//!
//! Except for `import`, they use no session and send each write at most once. A failure therefore
//! means that nothing was written, and a lost response is an unknown outcome (exit status 6).

mod batch;
pub(crate) mod claims;
pub(crate) mod collections;
mod del;
mod deletions;
pub(super) mod dump;
mod export;
mod get;
mod import;
mod object;
pub(crate) mod rdb;
pub(crate) mod room;
mod scan;
mod watch;

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{
    Client, Consistency, Expect, Freshness, Options, Previous, ScanRange, Seq, Swap,
};
use catena_proto::limits;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{JsonBytes, Output, note, printable};
use crate::cli::{Global, arguments};

/// The data commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Read one or more keys
    Get(get::Args),
    /// Set a key's value
    #[command(
        after_help = "Examples:\n  catena put greeting hello\n  catena put photo - < photo.jpg\n  catena put session/7 alice --ttl 30s"
    )]
    Put {
        /// Key to write
        key: String,
        /// Value, or `-` to read it from stdin
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        expiry: TtlArgs,
        /// Also print the previous value
        #[arg(long)]
        previous: bool,
        #[command(flatten)]
        encoding: Encoding,
    },
    /// Delete a key or a range of keys; a missing key is not an error
    Del(del::Args),
    /// Compare-and-swap: set a key only if a condition holds, else exit with status 4
    #[command(
        after_help = "Examples:\n  catena cas leader --expect-absent alice\n  catena cas leader --expect-value alice bob\n  catena cas leader --expect-version 17 carol\n  catena cas cooldown/7 --expect-absent 1 --ttl 10s"
    )]
    Cas {
        /// Key to write
        key: String,
        #[command(flatten)]
        expect: ExpectArgs,
        /// New value, or `-` to read it from stdin
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        expiry: TtlArgs,
        #[command(flatten)]
        encoding: Encoding,
    },
    /// Increment a decimal 64-bit integer; a missing key counts as 0
    #[command(after_help = "Examples:\n  catena incr visits\n  catena incr stock -5")]
    Incr {
        /// Key to write
        key: String,
        /// Amount to add; may be negative
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        #[command(flatten)]
        encoding: Encoding,
    },
    /// Append to a key's value; a missing key counts as empty
    #[command(after_help = "Examples:\n  catena append log 'one more line'")]
    Append {
        /// Key to write
        key: String,
        /// Bytes to append, or `-` to read them from stdin
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        encoding: Encoding,
    },
    /// Change a key's time to live, keeping its value
    #[command(after_help = "Examples:\n  catena ttl session/7 30s\n  catena ttl session/7 never")]
    Ttl {
        /// Key to write
        key: String,
        /// Time to live from now, such as 30s, or `never` to remove the expiry
        #[arg(value_parser = arguments::ttl, value_name = "DURATION")]
        ttl: arguments::Ttl,
        #[command(flatten)]
        encoding: Encoding,
    },
    /// Apply several operations atomically; exits with status 4 if a condition fails
    Batch(batch::Args),
    /// List keys and values in key order
    #[command(
        after_help = "Examples:\n  catena scan --prefix user/ --limit 10\n  catena scan --prefix user/ --limit 10 --after user/17    # the next page\n  catena scan --from a --to b --reverse --output json"
    )]
    Scan(scan::Args),
    /// Stream changes to a key or prefix
    Watch(watch::Args),
    /// Export keys to a file or stdout
    Export(export::Args),
    /// Import keys from an export, JSON lines or CSV
    Import(import::Args),
}

/// The `--consistency` flag of reads.
#[derive(Debug, Args)]
pub(crate) struct ReadArgs {
    /// Read consistency: `linearizable`; `stale` or `stale=MAX_LAG_MS`, which need no lease; or
    /// `seen=VERSION`, a stale read that includes all writes up to that version in the key's shard
    #[arg(long, default_value = "linearizable", value_parser = arguments::consistency, value_name = "LEVEL")]
    consistency: Consistency,
}

/// The `--ttl` flag of writes.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct TtlArgs {
    /// Expire the key after this time, such as 30s [default: never]
    #[arg(long, value_name = "DURATION", value_parser = arguments::duration, allow_hyphen_values = true)]
    ttl: Option<Duration>,
}

/// The `--hex` flag, and the conversions that depend on it.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Encoding {
    /// Use hex for keys and values in arguments and text output; stdin is always raw bytes
    #[arg(long)]
    pub(crate) hex: bool,
}

/// The condition of `cas`. Exactly one flag is required.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ExpectArgs {
    /// Write only if the key's version is N
    #[arg(long, value_name = "N")]
    expect_version: Option<u64>,
    /// Write only if the key's value is VALUE
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    expect_value: Option<String>,
    /// Write only if the key does not exist
    #[arg(long)]
    expect_absent: bool,
}

impl Encoding {
    /// Converts a command-line argument to bytes, decoding it under `--hex`. `what` names the
    /// argument in the error.
    pub(crate) fn bytes(self, what: &str, word: &str) -> Result<Bytes, Failure> {
        if self.hex {
            arguments::hex(word).map_err(|why| {
                Failure::usage(format!("{what} {word:?}"), why, "omit --hex for plain text")
            })
        } else {
            Ok(Bytes::copy_from_slice(word.as_bytes()))
        }
    }

    /// Decodes a value argument, or reads stdin if it is `-`.
    fn value(self, word: &str) -> Result<Bytes, Failure> {
        if word == "-" {
            stdin()
        } else {
            self.bytes("value", word)
        }
    }

    /// Formats a key or value for text output.
    pub(crate) fn show(self, bytes: &[u8]) -> String {
        if self.hex {
            arguments::to_hex(bytes)
        } else {
            printable(bytes)
        }
    }
}

impl ExpectArgs {
    fn expect(&self, encoding: Encoding) -> Result<Expect, Failure> {
        Ok(match (self.expect_version, &self.expect_value) {
            (Some(version), _) => Expect::Version(Seq::new(version)),
            (None, Some(value)) => Expect::Value(encoding.bytes("expected value", value)?),
            (None, None) => Expect::Absent,
        })
    }
}

/// Reads a value from stdin, and stops as soon as it exceeds the size limit.
fn stdin() -> Result<Bytes, Failure> {
    let limit = limits::VALUE_BYTES_MAX;
    let mut value = Vec::new();
    let bound = u64::try_from(limit).unwrap_or(u64::MAX).saturating_add(1);
    std::io::stdin()
        .lock()
        .take(bound)
        .read_to_end(&mut value)
        .map_err(|why| {
            Failure::local(
                "reading the value from stdin",
                why,
                "check where stdin is redirected from",
            )
        })?;
    if value.len() > limit {
        return Err(Failure::usage(
            "reading the value from stdin",
            format!("the value is longer than {limit} bytes"),
            "split it over several keys",
        ));
    }
    Ok(value.into())
}

#[derive(Serialize)]
struct WriteLine {
    key: JsonBytes,
    version: u64,
    shard: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<bool>,
    /// The key's state before the write, under `--previous`; `null` if the key did not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<PreviousLine>,
}

/// The JSON fields that report how far behind a stale read may be.
#[derive(Serialize)]
struct StalenessLine {
    seq: u64,
    /// The replica's lag in milliseconds; `null` if the node cannot determine it.
    lag_ms: Option<u64>,
}

impl From<Freshness> for StalenessLine {
    fn from(freshness: Freshness) -> Self {
        Self {
            seq: freshness.applied.get(),
            lag_ms: Some(freshness.lag_ms).filter(|ms| *ms != Freshness::LAG_UNKNOWN),
        }
    }
}

/// The state of a key before a write.
#[derive(Serialize)]
#[serde(untagged)]
enum PreviousLine {
    /// The key did not exist. Serialized as `null`.
    Absent,
    /// The key existed.
    Row {
        value: JsonBytes,
        version: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
}

impl PreviousLine {
    /// Converts the SDK's previous state of a key. `Previous::Lost` cannot occur here: it results
    /// from a retried write, which a client without a session never sends.
    fn of(previous: &Previous) -> Self {
        match previous {
            Previous::Known(Some(row)) => Self::Row {
                value: JsonBytes::from(&row.value[..]),
                version: row.version.get(),
                ttl_ms: millis(row.ttl),
            },
            Previous::Known(None) | Previous::Lost => Self::Absent,
        }
    }

    const fn existed(&self) -> bool {
        matches!(self, Self::Row { .. })
    }
}

/// Runs one data command.
pub(crate) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    // Each arm validates all arguments before it connects.
    match command {
        Command::Get(args) => get::run(args, global, output).await,
        Command::Del(args) => del::run(args, global, output).await,
        Command::Export(args) => export::run(args, global, output).await,
        Command::Import(args) => import::run(args, global, output).await,
        Command::Scan(args) => scan::run(args, global, output).await,
        Command::Watch(args) => watch::run(args, global, output).await,
        Command::Batch(args) => batch::run(&args, global, output).await,
        Command::Ttl { key, ttl, encoding } => {
            let key = encoding.bytes("key", &key)?;
            let what = format!("ttl {}", encoding.show(&key));
            let client = connect(global).await?;
            let done = client.set_ttl(key.clone(), ttl.0).await;
            match done.map_err(|error| Failure::write(what.as_str(), &error))? {
                Some(done) => {
                    print_version(&key, done.version, done.shard.get(), "changed", output)
                }
                None => Err(no_such_key(what)),
            }
        }
        Command::Put {
            key,
            value,
            expiry,
            previous,
            encoding,
        } => {
            let (key, value) = (encoding.bytes("key", &key)?, encoding.value(&value)?);
            let what = format!("put {}", encoding.show(&key));
            let client = connect(global).await?;
            if previous {
                let done = client.replace(key.clone(), value, expiry.ttl).await;
                let (done, before) = done.map_err(|error| Failure::write(what, &error))?;
                let line = WriteLine {
                    previous: Some(PreviousLine::of(&before)),
                    ..write_line(&key, done.version, done.shard.get())
                };
                return print_write(&line, "written", encoding, output);
            }
            let done = match expiry.ttl {
                Some(ttl) => client.put_with_ttl(key.clone(), value, ttl).await,
                None => client.put(key.clone(), value).await,
            };
            let done = done.map_err(|error| Failure::write(what, &error))?;
            print_version(&key, done.version, done.shard.get(), "written", output)
        }
        Command::Append {
            key,
            value,
            encoding,
        } => {
            let (key, value) = (encoding.bytes("key", &key)?, encoding.value(&value)?);
            let what = format!("append {}", encoding.show(&key));
            let client = connect(global).await?;
            let done = client.append(key.clone(), value).await;
            let done = done.map_err(|error| Failure::write(what, &error))?;
            print_version(&key, done.version, done.shard.get(), "appended", output)
        }
        Command::Cas {
            key,
            expect,
            value,
            expiry,
            encoding,
        } => {
            let (key, expect) = (encoding.bytes("key", &key)?, expect.expect(encoding)?);
            let value = encoding.value(&value)?;
            let swap = CasRequest {
                expect,
                value,
                expiry,
            };
            cas(connect(global).await?, key, swap, encoding, output).await
        }
        Command::Incr { key, by, encoding } => {
            let key = encoding.bytes("key", &key)?;
            let what = format!("incr {}", encoding.show(&key));
            let client = connect(global).await?;
            let done = client.increment(key.clone(), by).await;
            let done = done.map_err(|error| Failure::write(what, &error))?;
            let value = done.value.to_string();
            if !output.is_json() {
                return output.line(value.as_bytes());
            }
            let line = write_line(&key, done.version, done.shard.get());
            output.json(&WriteLine {
                value: Some(value),
                ..line
            })
        }
    }
}

/// Connects a client without a session, which sends each write at most once.
async fn connect(global: &Global) -> Result<Client, Failure> {
    let options = Options {
        timeout: global.timeout,
        connect_timeout: global.timeout,
        ..Options::single_command()
    };
    global.connect(options).await
}

/// Converts a remaining TTL to milliseconds.
fn millis(ttl: Option<Duration>) -> Option<u64> {
    ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

fn no_such_key(what: String) -> Failure {
    Failure::new(
        Exit::NotFound,
        "not_found",
        what,
        "no such key",
        "`catena scan --prefix …` lists the existing keys",
    )
}

/// The arguments of a compare-and-swap.
struct CasRequest {
    expect: Expect,
    value: Bytes,
    expiry: TtlArgs,
}

/// Describes a condition for an error message.
fn describe_condition(expect: &Expect, encoding: Encoding) -> String {
    match expect {
        Expect::Version(version) => format!("version {version}"),
        Expect::Value(value) => format!("the value {:?}", encoding.show(value)),
        Expect::Absent => "no such key".into(),
        Expect::Present => "the key to exist".into(),
    }
}

/// Returns the failure for a condition that was not met (status 4). `expected` describes `expect`.
fn condition_failed(what: String, expect: &Expect, expected: &str, actual: Option<Seq>) -> Failure {
    let found = match (actual, expect) {
        (None, _) => "no such key".into(),
        (Some(_), Expect::Value(_)) => "another value".into(),
        (Some(version), _) => format!("version {version}"),
    };
    Failure::new(
        Exit::ConditionFailed,
        "condition_failed",
        what,
        format!("expected {expected}, found {found}; nothing was changed"),
        "read the key again, then retry with the current value or version",
    )
}

async fn cas(
    client: Client,
    key: Bytes,
    CasRequest {
        expect,
        value,
        expiry,
    }: CasRequest,
    encoding: Encoding,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = format!("cas {}", encoding.show(&key));
    let expected = describe_condition(&expect, encoding);
    let done = match expiry.ttl {
        Some(ttl) => {
            let swap = client.compare_and_swap_with_ttl(key.clone(), expect.clone(), value, ttl);
            swap.await
        }
        None => {
            client
                .compare_and_swap(key.clone(), expect.clone(), value)
                .await
        }
    };
    match done {
        Err(error) => Err(Failure::write(what, &error)),
        Ok(Swap::Swapped(done)) => {
            print_version(&key, done.version, done.shard.get(), "written", output)
        }
        Ok(Swap::Mismatch { actual, .. }) => {
            Err(condition_failed(what, &expect, &expected, actual))
        }
    }
}

fn write_line(key: &[u8], version: Seq, shard: u64) -> WriteLine {
    WriteLine {
        key: JsonBytes::from(key),
        version: version.get(),
        shard,
        value: None,
        deleted: None,
        previous: None,
    }
}

fn print_version(
    key: &[u8],
    version: Seq,
    shard: u64,
    verb: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let encoding = Encoding { hex: false };
    print_write(&write_line(key, version, shard), verb, encoding, output)
}

fn print_write(
    line: &WriteLine,
    verb: &str,
    encoding: Encoding,
    output: &mut Output,
) -> Result<(), Failure> {
    if output.is_json() {
        return output.json(line);
    }
    let mut text = format!("{verb}: version {}, shard {}", line.version, line.shard);
    match &line.previous {
        None => {}
        Some(PreviousLine::Absent) => text += "\nprevious: none",
        Some(PreviousLine::Row { value, version, .. }) => {
            let value = value.clone().bytes().unwrap_or_default();
            text += &format!("\nprevious: {}, version {version}", encoding.show(&value));
        }
    }
    output.line(text.as_bytes())
}

/// A key range: a prefix, or two bounds.
#[derive(Debug, clap::Args)]
struct KeyRangeArgs {
    /// Select the keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["from", "to"], allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Start of the range, inclusive [default: the first key]
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    from: Option<String>,
    /// End of the range, exclusive [default: after the last key]
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    to: Option<String>,
}

impl KeyRangeArgs {
    /// Returns the range, which covers all keys if no flag was given.
    fn range(&self, encoding: Encoding) -> Result<ScanRange, Failure> {
        let bytes = |what, word: &Option<String>| -> Result<Option<Bytes>, Failure> {
            let word = word.as_deref().map(|word| encoding.bytes(what, word));
            word.transpose()
        };
        Ok(match bytes("prefix", &self.prefix)? {
            Some(prefix) => ScanRange::prefix(prefix),
            None => {
                let from = bytes("--from", &self.from)?.unwrap_or_default();
                let to = bytes("--to", &self.to)?;
                if to.as_ref().is_some_and(|to| *to < from) {
                    note(
                        "warning: the range is empty, because --from sorts after --to\n\
                         help: swap them; --from is the lower bound in either direction\n",
                    );
                }
                ScanRange::between(from, to)
            }
        })
    }
}
