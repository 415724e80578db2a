//! `catena watch`: prints a line for each change of a key or prefix, until it is interrupted.
//!
//! A watch survives node failures. It fails only if its position is no longer available.

use catena_client::{KeyChange, Previous, Seq, WatchEvent, WatchRange};
use serde::Serialize;

use super::{Encoding, PreviousLine, connect};
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, warn_retrying};
use crate::cli::{Global, arguments};

/// Arguments of `catena watch`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Prints the event type, key, value and sequence number of each committed change, separated by tabs.

Examples:
  catena watch greeting
  catena watch --prefix user/ --output json
  catena watch greeting --from-seq 17         # changes after sequence number 17
  catena watch --prefix user/ --from TOKEN    # resume after a `progress` line")]
pub(crate) struct Args {
    /// Key to watch
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<String>,
    /// Watch all keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Start after sequence number N: that of the last event seen, or the version of a value that
    /// was read
    #[arg(long, value_name = "N")]
    from_seq: Option<u64>,
    /// Resume from the token of a `progress` line in the JSON output
    #[arg(long, value_name = "TOKEN", conflicts_with = "from_seq")]
    from: Option<String>,
    /// Exit after N changes, plus any others of the same atomic write [default: no limit]
    #[arg(long, value_name = "N", value_parser = arguments::limit)]
    limit: Option<u64>,
    /// Add each key's `previous` value to the JSON output; it is omitted if the node does not have
    /// it
    #[arg(long)]
    previous: bool,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Serialize)]
struct EventLine {
    shard: u64,
    seq: u64,
    r#type: &'static str,
    key: JsonBytes,
    /// The key's new value; `null` for a delete or an expiry.
    value: Option<JsonBytes>,
    version: u64,
    /// For an append, the version of the value that was appended to.
    #[serde(skip_serializing_if = "Option::is_none")]
    base: Option<u64>,
    /// The key's state before the change, under `--previous`; `null` if the key did not exist.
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
            (Some(prefix), _) => WatchRange::prefix(self.encoding.bytes("prefix", prefix)?),
            (None, key) => {
                let key = self
                    .encoding
                    .bytes("key", key.as_deref().unwrap_or_default())?;
                if key.is_empty() {
                    let help = "use `--prefix \"\"` to watch every key";
                    return Err(Failure::usage("watch", "the key is empty", help));
                }
                WatchRange::key(key)
            }
        };
        let range = if self.previous {
            range.with_previous()
        } else {
            range
        };
        match (self.from_seq, &self.from) {
            (Some(seq), _) => Ok(range.after(Seq::new(seq))),
            (None, Some(token)) => range.resume(token).map_err(|error| {
                let help = "pass the complete `token` of a `progress` line";
                Failure::usage("--from", error.to_string(), help)
            }),
            (None, None) => Ok(range),
        }
    }

    fn print_event(&self, event: &WatchEvent, output: &mut Output) -> Result<(), Failure> {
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
        let (key, value) = (self.encoding.show(key), self.encoding.show(value));
        output.line(format!("{what}\t{key}\t{value}\t{}", event.seq).as_bytes())
    }
}

/// Prints changes as they commit: as JSON lines, or as tab-separated type, key, value and seq.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let range = args.range()?;
    let failed = |error| Failure::read("watch", &error);
    let client = connect(global).await?;
    let mut watch = client.watch(range).await.map_err(failed)?;
    // A consumer that has seen this line is guaranteed to get every later change.
    progress(watch.token(), output)?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut is_retrying = false;
    loop {
        match watch.next().await {
            Ok(events) => {
                is_retrying = false;
                for (at, event) in events.iter().enumerate() {
                    args.print_event(event, output)?;
                    left = left.saturating_sub(1);
                    // A token points between two records, so the output must not stop inside one.
                    let record_continues =
                        events.get(at + 1).is_some_and(|next| next.seq == event.seq);
                    if left == 0 && !record_continues {
                        return progress(watch.token_after(event), output);
                    }
                }
                progress(watch.token(), output)?;
            }
            Err(error) if error.is_unavailable() => {
                if !is_retrying {
                    warn_retrying("watch", &error, output.is_json());
                }
                is_retrying = true;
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
