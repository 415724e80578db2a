//! The progress and the results of an import.

use std::time::{Duration, Instant};

use catena_etcd::import::{Imported, LaterWrite, LaterWrites, Progress, Size};
use indicatif::{ProgressBar, ProgressFinish};
use serde_json::json;

use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, format_bytes, format_keys, note, printable, warn};

/// Interval between lines of progress where stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// The most leases that a warning names. The JSON result has all.
const NAMED_LEASES_MAX: usize = 20;

/// The display of the progress on stderr: a spinner on a terminal, and otherwise lines.
pub(super) struct ProgressDisplay {
    bar: ProgressBar,
    is_json: bool,
    shown_at: Instant,
    was_following: bool,
}

impl ProgressDisplay {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            bar: ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear),
            is_json,
            shown_at: Instant::now(),
            was_following: false,
        }
    }

    pub(super) fn show(&mut self, progress: Progress) {
        let (step, keys) = match progress {
            Progress::Measuring(keys) => ("measuring", Some(keys)),
            Progress::Copying(keys) => ("copying", Some(keys)),
            Progress::Finishing(keys) => ("comparing", Some(keys)),
            Progress::Loading(keys) => ("loading", Some(keys)),
            Progress::Following { .. } => ("following", None),
            Progress::Watching(time) => return self.show_watching(time.as_secs()),
        };
        let (detail, line) = if let Progress::Following { revision, lag } = progress {
            let behind = lag.map(|lag| format!(", {lag} behind"));
            let behind = behind.unwrap_or_default();
            (
                format!("at revision {revision}{behind}; cut the clients off, and run --finish"),
                json!({"type": "progress", "step": step, "revision": revision, "lag": lag}),
            )
        } else {
            let line = json!({"type": "progress", "step": step, "keys": keys});
            (format_keys(keys.unwrap_or(0)), line)
        };
        // A script waits for the first line of this step.
        let was_following = std::mem::replace(&mut self.was_following, keys.is_none());
        let is_due =
            self.shown_at.elapsed() >= LINE_INTERVAL || self.was_following != was_following;
        if !self.is_json && !self.bar.is_hidden() {
            self.bar.set_message(format!("{step}: {detail}"));
        } else if is_due {
            self.shown_at = Instant::now();
            note(&if self.is_json {
                format!("{line}\n")
            } else {
                format!("{step}: {detail}\n")
            });
        }
    }

    fn show_watching(&self, seconds: u64) {
        self.bar.suspend(|| {
            note(&if self.is_json {
                format!(
                    "{}\n",
                    json!({"type": "progress", "step": "watching", "seconds": seconds})
                )
            } else {
                format!("watching: etcd must have no write and no renewal for {seconds} s\n")
            });
        });
    }
}

fn print(output: &mut Output, line: &serde_json::Value, text: &str) -> Result<(), Failure> {
    if output.is_json() {
        output.json(line)
    } else {
        output.line(text.as_bytes())
    }
}

pub(super) fn size(output: &mut Output, size: Size, urls: &[String]) -> Result<(), Failure> {
    let (leases, shortest_ttl_s) = size.leases;
    let line = json!({
        "dry_run": true,
        "keys": size.keys,
        "bytes": size.bytes,
        "leases": leases,
        "shortest_ttl_s": shortest_ttl_s,
        "client_urls": urls,
    });
    let (keys, bytes) = (format_keys(size.keys), format_bytes(size.bytes));
    let urls = printable(urls.join(",").as_bytes());
    let mut text = format!("would import {keys} with {bytes}\netcd's clients may be using {urls}");
    if let Some(ttl) = shortest_ttl_s {
        text += &format!(
            "\nthe shortest lease of {leases} has a TTL of {ttl} s: keep the pause well below that"
        );
    }
    print(output, &line, &text)
}

pub(super) fn finished(
    output: &mut Output,
    imported: &Imported,
    unjudged: &[i64],
) -> Result<(), Failure> {
    let unjudged = Vec::from_iter(unjudged.iter().map(|id| format!("{id:016x}")));
    if !unjudged.is_empty() {
        let named = unjudged[..unjudged.len().min(NAMED_LEASES_MAX)].join(", ");
        let why = format!(
            "{} of the leases last too long to show whether a client still renews them in etcd, such \
             as {named}: run --check after a third of their TTL",
            unjudged.len()
        );
        warn(&why, output.is_json());
    }
    let Imported {
        keys,
        leases,
        revision,
        ..
    } = imported;
    let line = json!({
        "complete": true,
        "keys": keys,
        "leases": leases,
        "revision": revision,
        "unjudged_leases": unjudged,
    });
    let (keys, noun) = (
        format_keys(*keys),
        if *leases == 1 { "lease" } else { "leases" },
    );
    let text = format!(
        "imported {keys} and {leases} {noun} at revision {revision}; the namespace serves clients"
    );
    print(output, &line, &text)
}

pub(super) fn canceled(output: &mut Output) -> Result<(), Failure> {
    let text =
        "canceled the import; the namespace is empty, and any users that it has added remain";
    print(output, &json!({"canceled": true}), text)
}

pub(super) fn later_write(output: &mut Output, write: &LaterWrite) -> Result<(), Failure> {
    let (revision, change) = (
        write.revision,
        if write.is_deletion { "delete" } else { "put" },
    );
    let line =
        json!({"change": change, "key": JsonBytes::from(&write.key[..]), "revision": revision});
    let text = format!("{change} {} at revision {revision}", printable(&write.key));
    print(output, &line, &text)
}

pub(super) fn checked(
    output: &mut Output,
    later: &LaterWrites,
    writes: u64,
) -> Result<(), Failure> {
    for lease in &later.renewed_leases {
        let line = json!({"change": "renew", "lease": format!("{lease:016x}")});
        print(output, &line, &format!("renew the lease {lease:016x}"))?;
    }
    let (renewed, expired) = (later.renewed_leases.len(), later.expired_keys);
    let line = json!({
        "writes": writes,
        "renewed_leases": renewed,
        "expired_keys": expired,
        "revision": later.revision,
    });
    let text = format!(
        "since the import: writes {writes}, renewed leases {renewed}, keys that ended with their \
         leases {expired}"
    );
    print(output, &line, &text)
}
