//! The data commands: one operation each, without a session.
//!
//! A single command sends its write at most once, and so can say for certain
//! when nothing happened; a lost answer is *unknown*, exit status 6.

mod batch;
mod del;
mod dump;
mod export;
mod get;
mod import;
mod object;
mod range;
mod scan;
mod watch;

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Client, Consistency, Expect, Freshness, Options, Previous, Seq, Swap};
use catena_proto::limits;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::cli::Global;
use crate::cli::arguments;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{JsonBytes, Output, printable};

/// Reading and writing data.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Read a key, or several
    Get(get::Args),
    /// Set a key's value
    #[command(
        after_help = "Examples:\n  catena put greeting hello\n  catena put photo - < photo.jpg\n  catena put session/7 alice --ttl 30s"
    )]
    Put {
        /// The key
        key: String,
        /// The value; `-` reads it from stdin
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        life: Life,
        /// Tell what the key held before
        #[arg(long)]
        previous: bool,
        #[command(flatten)]
        binary: Binary,
    },
    /// Remove a key, or all keys of a range; a missing key is no error
    Del(del::Args),
    /// Set a key's value if a condition holds; exit status 4 if it does not
    #[command(
        after_help = "Examples:\n  catena cas leader --expect-absent alice\n  catena cas leader --expect-value alice bob\n  catena cas leader --expect-version 17 carol\n  catena cas lock --expect-absent me --ttl 10s"
    )]
    Cas {
        /// The key
        key: String,
        #[command(flatten)]
        expect: ExpectArgs,
        /// The new value; `-` reads it from stdin
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        life: Life,
        #[command(flatten)]
        binary: Binary,
    },
    /// Add to a decimal 64-bit integer; a missing key counts as 0
    #[command(after_help = "Examples:\n  catena incr visits\n  catena incr stock -5")]
    Incr {
        /// The key
        key: String,
        /// What is added; may be negative
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        #[command(flatten)]
        binary: Binary,
    },
    /// Append to a key's value; a missing key counts as empty
    #[command(after_help = "Example:\n  catena append log 'one more line'")]
    Append {
        /// The key
        key: String,
        /// What is appended; `-` reads it from stdin
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        binary: Binary,
    },
    /// Leave a key's value and change how long it lives
    #[command(after_help = "Examples:\n  catena ttl session/7 30s\n  catena ttl session/7 never")]
    Ttl {
        /// The key
        key: String,
        /// From now on, such as 30s; or `never`, and the key stays until somebody removes it
        #[arg(value_parser = arguments::life, value_name = "TIME")]
        ttl: arguments::Life,
        #[command(flatten)]
        binary: Binary,
    },
    /// Change several keys of one shard, all or none; exit status 4 if a condition does not hold
    Batch(batch::Args),
    /// List keys in order, with their values
    #[command(
        after_help = "Examples:\n  catena scan --prefix user/ --limit 10\n  catena scan --from a --to b --reverse --output json\n  catena scan --prefix user/ --limit 10 --after user/17       the next page"
    )]
    Scan(scan::Args),
    /// Tell what becomes of a key, or of all keys with a prefix, as it happens
    Watch(watch::Args),
    /// Write user data to a file or stdout, each shard as it is at one moment
    Export(export::Args),
    /// Load keys from an export, JSON lines or CSV
    Import(import::Args),
}

/// How a read is done.
#[derive(Debug, Args)]
pub(crate) struct Reading {
    /// linearizable; or stale[=MAX_LAG_MS], which needs no lease; or seen=VERSION: the same, with everything up to that
    /// version of a write in the key's shard
    #[arg(long, default_value = "linearizable", value_parser = arguments::consistency, value_name = "KIND")]
    consistency: Consistency,
}

/// How long a key lives.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Life {
    /// The key is removed after this time, such as 30s
    #[arg(long, value_name = "TIME", value_parser = arguments::duration, allow_hyphen_values = true)]
    ttl: Option<Duration>,
}

/// How keys and values are written.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Binary {
    /// Keys and values of the command line and of tables are hex; stdin is always raw bytes
    #[arg(long)]
    hex: bool,
}

/// Exactly one condition.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ExpectArgs {
    /// The key's version is N
    #[arg(long, value_name = "N")]
    expect_version: Option<u64>,
    /// The key's value is V
    #[arg(long, value_name = "V", allow_hyphen_values = true)]
    expect_value: Option<String>,
    /// The key does not exist
    #[arg(long)]
    expect_absent: bool,
}

impl Binary {
    /// A word of the command line as bytes.
    fn bytes(self, what: &str, word: &str) -> Result<Bytes, Failure> {
        if self.hex {
            arguments::hex(word).map_err(|why| {
                Failure::usage(
                    format!("{what} {word:?}"),
                    why,
                    "leave --hex away for plain text",
                )
            })
        } else {
            Ok(Bytes::copy_from_slice(word.as_bytes()))
        }
    }

    /// The value that a word names: itself, or stdin.
    fn value(self, word: &str) -> Result<Bytes, Failure> {
        if word == "-" {
            stdin()
        } else {
            self.bytes("value", word)
        }
    }

    /// A key or value as a table shows it.
    fn show(self, bytes: &[u8]) -> String {
        if self.hex {
            arguments::to_hex(bytes)
        } else {
            printable(bytes)
        }
    }
}

impl ExpectArgs {
    fn expect(&self, binary: Binary) -> Result<Expect, Failure> {
        Ok(match (self.expect_version, &self.expect_value) {
            (Some(version), _) => Expect::Version(Seq::new(version)),
            (None, Some(value)) => Expect::Value(binary.bytes("expected value", value)?),
            (None, None) => Expect::Absent,
        })
    }
}

/// A value from stdin, byte for byte; one beyond the limit is refused before it is read whole.
fn stdin() -> Result<Bytes, Failure> {
    let most = limits::VALUE_BYTES_MAX;
    let mut value = Vec::new();
    let bound = u64::try_from(most).unwrap_or(u64::MAX).saturating_add(1);
    std::io::stdin()
        .lock()
        .take(bound)
        .read_to_end(&mut value)
        .map_err(|why| {
            Failure::local(
                "reading the value from stdin",
                why,
                "check where stdin comes from",
            )
        })?;
    if value.len() > most {
        return Err(Failure::usage(
            "the value from stdin",
            format!("it is longer than {most} bytes"),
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
    /// `null` if there was no such key.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<PreviousLine>,
}

/// How old the answer to a stale read is.
#[derive(Serialize)]
struct AgeLine {
    seq: u64,
    /// `null` if the node cannot know it.
    lag_ms: Option<u64>,
}

impl From<Freshness> for AgeLine {
    fn from(freshness: Freshness) -> Self {
        Self {
            seq: freshness.applied.get(),
            lag_ms: Some(freshness.lag_ms).filter(|ms| *ms != Freshness::LAG_UNKNOWN),
        }
    }
}

/// What a key held before a write.
#[derive(Serialize)]
#[serde(untagged)]
enum PreviousLine {
    /// There was none.
    Absent,
    /// This.
    Row {
        value: JsonBytes,
        version: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
}

impl PreviousLine {
    /// A command without a session sends its write once: the answer to that one try is never lost.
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
    // Everything that can be wrong with the words is found before anything is sent.
    match command {
        Command::Get(args) => get::run(args, global, output).await,
        Command::Del(args) => del::run(args, global, output).await,
        Command::Export(args) => export::run(args, global, output).await,
        Command::Import(args) => import::run(args, global, output).await,
        Command::Scan(args) => scan::run(args, global, output).await,
        Command::Watch(args) => watch::run(args, global, output).await,
        Command::Batch(args) => batch::run(&args, global, output).await,
        Command::Ttl { key, ttl, binary } => {
            let key = binary.bytes("key", &key)?;
            let what = format!("ttl {}", binary.show(&key));
            let client = connect(global).await?;
            let done = client.set_ttl(key.clone(), ttl.0).await;
            match done.map_err(|error| Failure::write(what.as_str(), &error))? {
                Some(done) => written(&key, done.version, done.shard.get(), "changed", output),
                None => Err(no_such_key(what)),
            }
        }
        Command::Put {
            key,
            value,
            life,
            previous,
            binary,
        } => {
            let (key, value) = (binary.bytes("key", &key)?, binary.value(&value)?);
            let what = format!("put {}", binary.show(&key));
            let client = connect(global).await?;
            if previous {
                let done = client.replace(key.clone(), value, life.ttl).await;
                let (done, before) = done.map_err(|error| Failure::write(what, &error))?;
                let line = WriteLine {
                    previous: Some(PreviousLine::of(&before)),
                    ..write_line(&key, done.version, done.shard.get())
                };
                return tell(&line, "written", binary, output);
            }
            let done = match life.ttl {
                Some(ttl) => client.put_with_ttl(key.clone(), value, ttl).await,
                None => client.put(key.clone(), value).await,
            };
            let done = done.map_err(|error| Failure::write(what, &error))?;
            written(&key, done.version, done.shard.get(), "written", output)
        }
        Command::Append { key, value, binary } => {
            let (key, value) = (binary.bytes("key", &key)?, binary.value(&value)?);
            let what = format!("append {}", binary.show(&key));
            let client = connect(global).await?;
            let done = client.append(key.clone(), value).await;
            let done = done.map_err(|error| Failure::write(what, &error))?;
            written(&key, done.version, done.shard.get(), "appended", output)
        }
        Command::Cas {
            key,
            expect,
            value,
            life,
            binary,
        } => {
            let (key, expect) = (binary.bytes("key", &key)?, expect.expect(binary)?);
            let value = binary.value(&value)?;
            let swap = Wish {
                expect,
                value,
                life,
            };
            cas(connect(global).await?, key, swap, binary, output).await
        }
        Command::Incr { key, by, binary } => {
            let key = binary.bytes("key", &key)?;
            let what = format!("incr {}", binary.show(&key));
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

/// A client for one command: no session, so its write is sent at most once.
async fn connect(global: &Global) -> Result<Client, Failure> {
    let options = Options {
        timeout: global.timeout,
        connect_timeout: global.timeout,
        ..Options::single_command()
    };
    Client::connect(global.endpoints()?, options)
        .await
        .map_err(|error| Failure::read("finding the cluster", &error))
}

/// What is left of a time to live, for JSON.
fn millis(ttl: Option<Duration>) -> Option<u64> {
    ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

fn no_such_key(what: String) -> Failure {
    Failure::new(
        Exit::NotFound,
        "not_found",
        what,
        "no such key",
        "`catena scan --prefix …` lists the keys there are",
    )
}

/// What a `cas` is to do.
struct Wish {
    expect: Expect,
    value: Bytes,
    life: Life,
}

/// A condition in words.
fn wanted(expect: &Expect, binary: Binary) -> String {
    match expect {
        Expect::Version(version) => format!("version {version}"),
        Expect::Value(value) => format!("the value {:?}", binary.show(value)),
        Expect::Absent => "no such key".into(),
        Expect::Present => "the key to exist".into(),
    }
}

/// The end of a command whose condition did not hold.
fn condition_failed(what: String, wanted: &str, actual: Option<Seq>) -> Failure {
    let found = actual.map_or_else(|| "no such key".into(), |v| format!("version {v}"));
    Failure::new(
        Exit::ConditionFailed,
        "condition_failed",
        what,
        format!("expected {wanted}, found {found}; nothing was changed"),
        "read the key and decide again",
    )
}

async fn cas(
    client: Client,
    key: Bytes,
    Wish {
        expect,
        value,
        life,
    }: Wish,
    binary: Binary,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = format!("cas {}", binary.show(&key));
    let wanted = wanted(&expect, binary);
    let done = match life.ttl {
        Some(ttl) => {
            let swap = client.compare_and_swap_with_ttl(key.clone(), expect, value, ttl);
            swap.await
        }
        None => client.compare_and_swap(key.clone(), expect, value).await,
    };
    match done {
        Err(error) => Err(Failure::write(what, &error)),
        Ok(Swap::Swapped(done)) => written(&key, done.version, done.shard.get(), "written", output),
        Ok(Swap::Mismatch { actual, .. }) => Err(condition_failed(what, &wanted, actual)),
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

fn written(
    key: &[u8],
    version: Seq,
    shard: u64,
    said: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let binary = Binary { hex: false };
    tell(&write_line(key, version, shard), said, binary, output)
}

fn tell(line: &WriteLine, said: &str, binary: Binary, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.json(line);
    }
    let mut text = format!("{said}: version {}, shard {}", line.version, line.shard);
    match &line.previous {
        None => {}
        Some(PreviousLine::Absent) => text += "\nthere was no such key before",
        Some(PreviousLine::Row { value, version, .. }) => {
            let value = value.clone().bytes().unwrap_or_default();
            text += &format!("\nbefore: {}, version {version}", binary.show(&value));
        }
    }
    output.line(text.as_bytes())
}
