//! `catena watch`: a line for each thing that becomes of a key, until somebody stops it.
//!
//! It outlives whatever happens to nodes; only a position that cannot be had ends it.

use catena_client::{KeyChange, Previous, Seq, WatchEvent, WatchRange};
use serde::Serialize;

use super::{Binary, PreviousLine, connect};
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, note};

/// Arguments of `catena watch`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  catena watch greeting\n  catena watch --prefix user/ --output json\n  \
                  catena watch greeting --from-seq 17            what came after seq 17\n  \
                  catena watch --prefix user/ --from TOKEN       what came after that `progress` line"
)]
pub(crate) struct Args {
    /// The key
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<String>,
    /// Keys that begin with P
    #[arg(long, value_name = "P", allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Begin with what came after seq N: that of the last line seen, or the version of a value that was read
    #[arg(long, value_name = "N")]
    from_seq: Option<u64>,
    /// Begin with what came after the `progress` line (of --output json) that has this token
    #[arg(long, value_name = "TOKEN", conflicts_with = "from_seq")]
    from: Option<String>,
    /// End after N changes, and whatever else was changed together with the last one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Tell what keys held before, in --output json: `previous`, which is missing where the node does not know it
    #[arg(long)]
    previous: bool,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Serialize)]
struct EventLine {
    shard: u64,
    seq: u64,
    r#type: &'static str,
    key: JsonBytes,
    /// `null` when the key is gone.
    value: Option<JsonBytes>,
    version: u64,
    /// Of an append: the version of the value that this one begins with.
    #[serde(skip_serializing_if = "Option::is_none")]
    base: Option<u64>,
    /// `null` if there was no such key.
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<PreviousLine>,
}

#[derive(Serialize)]
struct ProgressLine {
    r#type: &'static str,
    token: String,
}

impl Args {
    fn range(&self) -> Result<WatchRange, Failure> {
        let range = match (&self.prefix, &self.key) {
            (Some(prefix), _) => WatchRange::prefix(self.binary.bytes("prefix", prefix)?),
            (None, key) => {
                let key = self
                    .binary
                    .bytes("key", key.as_deref().unwrap_or_default())?;
                if key.is_empty() {
                    let help = "`--prefix \"\"` watches every key";
                    return Err(Failure::usage("watch", "the key is empty", help));
                }
                WatchRange::key(key)
            }
        };
        let range = match self.previous {
            true => range.with_previous(),
            false => range,
        };
        match (self.from_seq, &self.from) {
            (Some(seq), _) => Ok(range.after(Seq::new(seq))),
            (None, Some(token)) => range.resume(token).map_err(|error| {
                let help = "pass on the `token` of a `progress` line, all of it";
                Failure::usage("--from", error.to_string(), help)
            }),
            (None, None) => Ok(range),
        }
    }

    fn tell(&self, event: &WatchEvent, output: &mut Output) -> Result<(), Failure> {
        let (what, value) = match &event.now {
            KeyChange::Put(value) => ("put", Some(&value[..])),
            KeyChange::Longer { suffix, .. } => ("append", Some(&suffix[..])),
            KeyChange::Deleted => ("delete", None),
            KeyChange::Expired => ("expire", None),
        };
        if output.is_json() {
            return output.json(&EventLine {
                shard: event.shard.get(),
                seq: event.seq.get(),
                r#type: what,
                key: JsonBytes::from(&event.key[..]),
                value: value.map(JsonBytes::from),
                version: event.seq.get(),
                base: match &event.now {
                    KeyChange::Longer { base, .. } => Some(base.get()),
                    _ => None,
                },
                previous: match &event.previous {
                    Some(known @ Previous::Known(_)) => Some(PreviousLine::of(known)),
                    Some(Previous::Lost) | None => None,
                },
            });
        }
        let (key, value) = (&event.key, value.unwrap_or_default());
        let (key, value) = (self.binary.show(key), self.binary.show(value));
        output.line(format!("{what}\t{key}\t{value}\t{}", event.seq).as_bytes())
    }
}

/// Writes changes as they are committed: JSON lines, or what happened, key, value and seq apart by tabs.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let range = args.range()?;
    let failed = |error| Failure::read("watch", &error);
    let client = connect(global).await?;
    let mut watch = client.watch(range).await.map_err(failed)?;
    // Whoever waits for this line misses nothing that comes after it.
    progress(watch.token(), output)?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut waits = false;
    loop {
        match watch.next().await {
            Ok(events) => {
                waits = false;
                for (at, event) in events.iter().enumerate() {
                    args.tell(event, output)?;
                    left = left.saturating_sub(1);
                    // A position lies between two records: nobody could go on in the middle of one.
                    let goes_on = events.get(at + 1).is_some_and(|next| next.seq == event.seq);
                    if left == 0 && !goes_on {
                        return progress(watch.token_after(event), output);
                    }
                }
                progress(watch.token(), output)?;
            }
            Err(error) if error.is_unavailable() => {
                if !waits && !output.is_json() {
                    note(&format!("watch: nobody can go on yet: {error}\n"));
                }
                waits = true;
            }
            Err(error) => return Err(failed(error)),
        }
    }
}

fn progress(token: String, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        output.json(&ProgressLine {
            r#type: "progress",
            token,
        })?;
    }
    output.flush()
}
