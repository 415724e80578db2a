//! The progress of a copy, the keys that it skips, and its result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish};
use serde::Serialize;

use super::source::Skip;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, format_keys, note, printable};

/// Interval between lines of progress where stderr is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of reasons with a count of their own. A server chooses the names of its types.
const REASONS_MAX: usize = 64;

#[derive(Serialize)]
struct SkippedLine<'a> {
    database: u32,
    key: JsonBytes,
    reason: &'a str,
}

#[derive(Serialize)]
struct ResultLine<'a> {
    copied: u64,
    skipped: u64,
    skipped_by_reason: &'a BTreeMap<String, u64>,
    dry_run: bool,
    /// True if every key of the source is known to be copied, or gone.
    complete: bool,
    warnings: &'a [String],
}

pub(super) struct Report<'a> {
    output: &'a mut Output,
    bar: ProgressBar,
    noted_at: Instant,
    pub(super) copied: u64,
    /// The skipped keys that the Redis user may not read.
    pub(super) denied: u64,
    /// The skipped keys that still exist in Redis.
    pub(super) left_behind: u64,
    /// The ways to get some of those copied.
    pub(super) remedies: BTreeSet<&'static str>,
    /// Selects the skipped keys that are not reported, because a later pass will.
    is_quiet: fn(&Skip) -> bool,
    skipped: u64,
    skipped_by_reason: BTreeMap<String, u64>,
    /// The skipped keys of the current page, which are not printed yet.
    unprinted: Vec<(Vec<u8>, Skip)>,
}

impl<'a> Report<'a> {
    /// Starts the report of a copy of about `keys` keys.
    pub(super) fn new(
        output: &'a mut Output,
        keys: Option<u64>,
        is_quiet: fn(&Skip) -> bool,
    ) -> Self {
        Self {
            output,
            bar: keys
                .map_or_else(ProgressBar::new_spinner, ProgressBar::new)
                .with_finish(ProgressFinish::AndClear),
            noted_at: Instant::now(),
            copied: 0,
            denied: 0,
            left_behind: 0,
            remedies: BTreeSet::new(),
            is_quiet,
            skipped: 0,
            skipped_by_reason: BTreeMap::new(),
            unprinted: Vec::new(),
        }
    }

    pub(super) fn skip(&mut self, key: Vec<u8>, why: Skip) {
        if (self.is_quiet)(&why) {
            return;
        }
        self.denied += u64::from(why == Skip::Denied);
        self.left_behind += u64::from(why != Skip::Gone);
        self.remedies.extend(why.remedy());
        self.unprinted.push((key, why));
    }

    /// Prints the skipped keys of a page of `database`, and the progress.
    pub(super) fn end_page(&mut self, database: u32) -> Result<(), Failure> {
        if !self.unprinted.is_empty() {
            self.bar.clone().suspend(|| self.print_skipped(database))?;
        }
        let done = self.copied + self.skipped;
        self.bar.set_position(done);
        let message = match self.bar.length() {
            Some(all) => format!("{done} of about {} done", format_keys(all)),
            None => format!("{} done", format_keys(done)),
        };
        if self.bar.is_hidden() && self.noted_at.elapsed() >= PROGRESS_INTERVAL {
            self.noted_at = Instant::now();
            note(&format!("{message}\n"));
        }
        self.bar.set_message(message);
        Ok(())
    }

    fn print_skipped(&mut self, database: u32) -> Result<(), Failure> {
        for (key, why) in self.unprinted.drain(..) {
            let reason = printable(why.to_string().as_bytes());
            if self.output.is_json() {
                self.output.json(&SkippedLine {
                    database,
                    key: JsonBytes::from(&key[..]),
                    reason: &reason,
                })?;
            } else {
                let line = format!("skipped ({reason}): db{database} {}", printable(&key));
                self.output.line(line.as_bytes())?;
            }
            self.skipped += 1;
            let counts = &mut self.skipped_by_reason;
            if counts.len() < REASONS_MAX || counts.contains_key(&reason) {
                *counts.entry(reason).or_default() += 1;
            }
        }
        self.output.flush()
    }

    pub(super) fn is_json(&self) -> bool {
        self.output.is_json()
    }

    pub(super) fn clear_progress(&self) {
        self.bar.finish_and_clear();
    }

    pub(super) fn print_result(
        &mut self,
        dry_run: bool,
        complete: bool,
        warnings: &[String],
    ) -> Result<(), Failure> {
        if self.output.is_json() {
            return self.output.json(&ResultLine {
                copied: self.copied,
                skipped: self.skipped,
                skipped_by_reason: &self.skipped_by_reason,
                dry_run,
                complete,
                warnings,
            });
        }
        let verb = if dry_run { "would copy" } else { "copied" };
        let mut line = format!("{verb} {}", format_keys(self.copied));
        if self.skipped > 0 {
            let counts = self.skipped_by_reason.iter();
            let counts = Vec::from_iter(counts.map(|(why, count)| format!("{count} {why}")));
            line += &format!("; skipped {}: {}", self.skipped, counts.join(", "));
        }
        self.output.line(line.as_bytes())
    }
}
