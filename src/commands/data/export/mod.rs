//! `catena export`: writes keys to a file or stdout, from one snapshot or from one for each shard.

mod coverage;
mod spool;
mod writer;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Cause, Client, Error, KeyRange, ScanRange, ScanRow};
use catena_composite::{DATABASE_ROWS, Seal, rows_of};
use catena_etcd::DeletedValues;
use catena_resp::seal_of;
use indicatif::ProgressBar;
use serde::Serialize;

use self::coverage::{Coverage, Incomplete, RESTARTS_MAX};
use self::writer::{Totals, Writer};
use super::collections::{self, Matcher, Role};
use super::deletions::{NoDeletedRows, is_denied};
use super::dump::{Destination, Format};
use super::{Encoding, KeyRangeArgs, connect};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, note};
use crate::cli::{Global, arguments};

const PER_SHARD_HELP: &str =
    "pass --per-shard for a snapshot of each shard, which may divide a transaction";

/// Arguments of `catena export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The range is exported from one consistent snapshot while writes continue. Where that is impossible,
such as with more than 64 shards, the command fails unless you pass --per-shard. The format is JSON
lines, as in `catena scan --output json`, with a header and a checksum. `catena import` loads it
into any cluster. When writing to stdout, each snapshot is buffered in $TMPDIR until it is complete.

With --format redis, the Redis keys of the range become commands for Redis 7 or Valkey, which
replace each key in the database of the same number. The snapshot is saved in $TMPDIR first.

Examples:
  catena export /srv/backup/users.jsonl --prefix user/
  catena export /srv/backup/all.jsonl
  catena export - | gzip > all.jsonl.gz
  catena export db0.resp --format redis --prefix resp/0/")]
pub(crate) struct Args {
    /// Output file, or `-` for stdout; an existing file is replaced once the export is complete
    #[arg(value_parser = arguments::path())]
    file: PathBuf,
    #[command(flatten)]
    range: KeyRangeArgs,
    /// Contents of the output
    #[arg(long, value_enum, default_value_t = Format::Json)]
    format: Format,
    /// Take a snapshot of each shard in turn, which may divide a transaction; a node failure then
    /// repeats only one shard
    #[arg(long)]
    per_shard: bool,
    /// Take one snapshot of all shards, which is the default
    #[arg(long, conflicts_with = "per_shard")]
    snapshot: bool,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Serialize)]
struct ResultLine {
    file: String,
    #[serde(flatten)]
    totals: Totals,
    /// True if all rows are from one snapshot, and false if each shard had its own.
    consistent: bool,
    /// The same, under the name that imports and restores use.
    complete: bool,
}

/// Runs `catena export`.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let mut range = args.range.range(args.encoding)?;
    let file = args.file.display().to_string();
    let what = format!("export {file}");
    if args.format == Format::Redis {
        range = redis_rows(range, &what)?;
    }
    let destination = Destination::open(&args.file, &what)?;
    let client = connect(global).await?;
    let mut selection = Selection::of(&client, range, global.timeout, &what).await?;
    let bar = ProgressBar::new_spinner();
    let mut writer = Writer::begin(destination, args.format, &client, &what, bar.clone())?;
    let copied = async {
        if args.snapshot || !args.per_shard {
            let copy = copy_consistent(&client, &mut selection, &mut writer, &what, output);
            return copy.await.map(|()| true);
        }
        copy_shards(&client, &mut selection, &mut writer, &what, output).await?;
        while selection.select_deferred() {
            copy_consistent(&client, &mut selection, &mut writer, &what, output).await?;
        }
        Ok(false)
    };
    let consistent = copied.await.inspect_err(|_| bar.finish_and_clear())?;
    let totals = writer.finish(output)?;
    if let Some(why) = selection.collections.keep().describe() {
        let help = "the export has all other keys; run it again, with a range that does not end \
                    among the rows of these collections. If that does not help, they are corrupt: \
                    delete their keys";
        return Err(Failure::new(Exit::Failed, "damaged", what, why, help));
    }
    if file == "-" {
        if !output.is_json() {
            note(&format!("exported {}\n", totals.text()));
        }
        return Ok(());
    }
    if output.is_json() {
        return output.json(&ResultLine {
            file,
            totals,
            consistent,
            complete: consistent,
        });
    }
    output.line(format!("{file}: {}, {} bytes", totals.text(), totals.bytes).as_bytes())
}

/// Returns the part of `range` that can have Redis keys.
fn redis_rows(range: ScanRange, what: &str) -> Result<ScanRange, Failure> {
    let (start, end) = (range.start, range.end);
    let Some(rows) = DATABASE_ROWS.overlap(&KeyRange { start, end }) else {
        let help = "key K of database 0 is the row resp/0/K: pass --prefix resp/0/, or no range";
        return Err(Failure::usage(what, "the range has no Redis keys", help));
    };
    Ok(ScanRange::between(rows.start, rows.end))
}

/// Writes one snapshot of `selection`, and starts again if that is lost.
async fn copy_consistent(
    client: &Client,
    selection: &mut Selection,
    writer: &mut Writer<'_>,
    what: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    writer.keep(output)?;
    let range = selection.scanned.clone();
    let (mut scan, mut restarts) = (client.scan_consistent(range.clone()), 0);
    loop {
        match scan.next_page().await {
            Ok(None) => return Ok(()),
            Ok(Some(rows)) => {
                selection.confirm(client, &rows, what).await?;
                for row in rows.iter().filter(|row| selection.admits(row)) {
                    match writer.row(row) {
                        Err(full) if writer.is_buffered() => {
                            let help = format!("{}, or {PER_SHARD_HELP}", full.help);
                            return Err(Failure { help, ..full });
                        }
                        written => written?,
                    }
                }
                writer.show_progress();
            }
            Err(Error::Failed(Cause::Interrupted(_))) if restarts < RESTARTS_MAX => {
                writer.discard()?;
                selection.restart();
                (scan, restarts) = (client.scan_consistent(range.clone()), restarts + 1);
            }
            Err(error @ Error::Failed(Cause::CrossShard(_) | Cause::Interrupted(_))) => {
                return Err(Failure {
                    help: format!(
                        "export a smaller range, use `catena backup restore --to-file`, or \
                         {PER_SHARD_HELP}"
                    ),
                    ..Failure::read(what, &error)
                });
            }
            Err(error) => return Err(Failure::read(what, &error)),
        }
    }
}

/// Writes one snapshot of each shard. Succeeds only if they cover the range exactly once.
async fn copy_shards(
    client: &Client,
    selection: &mut Selection,
    writer: &mut Writer<'_>,
    what: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut coverage = Coverage::of(&selection.scanned);
    let mut scan = client.scan(selection.scanned.clone().snapshot());
    let incomplete = |why| incomplete(what, &why);
    loop {
        coverage.on_request(scan.remaining()).map_err(incomplete)?;
        let rows = match scan.next_page().await {
            Ok(Some(rows)) => rows,
            Ok(None) => return coverage.finish(scan.remaining()).map_err(incomplete),
            Err(Error::Failed(Cause::Interrupted(_))) => {
                coverage.on_restart(scan.remaining()).map_err(incomplete)?;
                writer.discard()?;
                selection.restart();
                continue;
            }
            Err(error) => return Err(Failure::read(what, &error)),
        };
        selection.confirm(client, &rows, what).await?;
        for row in rows {
            if coverage.on_row(row.shard, &row.key).map_err(incomplete)? {
                writer.keep(output)?;
                selection.collections.keep();
            }
            if !selection.collections.defer(client, &row) && selection.admits(&row) {
                writer.row(&row)?;
            }
        }
        writer.show_progress();
    }
}

fn incomplete(what: &str, why: &Incomplete) -> Failure {
    match why {
        Incomplete::Restarts(_) => Failure {
            help: "check the shard's nodes with `catena status`; if they are slow, raise --timeout"
                .to_owned(),
            ..Failure::read(what, &Error::Failed(Cause::Interrupted(why.to_string())))
        },
        Incomplete::Position(_) => Failure::new(
            Exit::Failed,
            Cause::Internal(String::new()).code(),
            what,
            why.to_string(),
            "run the export again, and report this as a bug",
        ),
    }
}

/// The scan for a requested range, and the filter of its rows.
///
/// The row of a deleted etcd key can outlast the deletion, and only a tombstone in the namespace's
/// history shows that (K20). An export of such rows therefore starts its snapshot at the history. A
/// user who may not read that needs a snapshot in which no deletion is pending (K22).
#[derive(Debug)]
struct Selection {
    scanned: ScanRange,
    /// The start of the requested range.
    start: Bytes,
    deleted: DeletedValues,
    /// The state that must last until the snapshot is taken, if the scan lacks the tombstones.
    required: Option<NoDeletedRows>,
    is_confirmed: bool,
    collections: Collections,
    /// The deferred key to which the scan has been narrowed.
    only: Option<Bytes>,
}

impl Selection {
    /// Plans the scan. It waits up to `timeout` for a deletion that the user cannot filter out.
    async fn of(
        client: &Client,
        range: ScanRange,
        timeout: Duration,
        what: &str,
    ) -> Result<Self, Failure> {
        let (start, end) = (range.start.clone(), range.end.clone());
        let history = DeletedValues::tombstones_before(&KeyRange { start, end });
        let mut selection = Self {
            start: range.start.clone(),
            scanned: range,
            deleted: DeletedValues::default(),
            required: None,
            is_confirmed: false,
            collections: Collections::new(client),
            only: None,
        };
        let Some(KeyRange { start, .. }) = history else {
            return Ok(selection);
        };
        let wider = ScanRange {
            start,
            ..selection.scanned.clone()
        };
        let mut probe = client.scan(wider.clone().keys_only().limited(1));
        match probe.next_page().await {
            Ok(_) => selection.scanned = wider,
            Err(error) if is_denied(&error) => {
                let start = selection.start.clone();
                selection.required = NoDeletedRows::wait(client, start, timeout, what).await?;
            }
            Err(error) => return Err(Failure::read(what, &error)),
        }
        Ok(selection)
    }

    /// Checks that no deletion was pending in the snapshot that has returned `page`.
    async fn confirm(
        &mut self,
        client: &Client,
        page: &[ScanRow],
        what: &str,
    ) -> Result<(), Failure> {
        if let Some(required) = &self.required
            && !self.is_confirmed
            && !page.is_empty()
        {
            required.confirm(client, what).await?;
            self.is_confirmed = true;
        }
        Ok(())
    }

    /// Returns true if the next row of the scan is to be written.
    fn admits(&mut self, row: &ScanRow) -> bool {
        self.deleted.admits(&row.key, &row.value)
            && row.key >= self.start
            && self.collections.admits(row, self.only.as_ref())
    }

    /// Narrows the scan to the next collection that spans shards. Returns false if none is left.
    fn select_deferred(&mut self) -> bool {
        let Some(KeyRange { start, end }) = self.collections.next_deferred() else {
            return false;
        };
        self.collections.keep();
        (self.only, self.required) = (Some(start.clone()), None);
        self.scanned = ScanRange::between(start, end);
        true
    }

    /// Forgets the tombstones of a lost snapshot. A namespace lies in one shard.
    fn restart(&mut self) {
        self.deleted = DeletedValues::default();
        self.is_confirmed = false;
        self.collections.restart();
    }
}

/// The filter of an export's rows.
#[derive(Debug)]
struct Collections {
    seal: Seal,
    /// The state of the current snapshot.
    matcher: Matcher,
    incomplete: collections::Incomplete,
    /// The incomplete collections of the snapshots that can no longer be discarded.
    kept_incomplete: collections::Incomplete,
    /// The keys that span shards, and so need a snapshot of their own.
    deferred: BTreeSet<Bytes>,
}

impl Collections {
    fn new(client: &Client) -> Self {
        let seal = seal_of(client);
        Self {
            seal,
            matcher: Matcher::new([seal]),
            incomplete: collections::Incomplete::default(),
            kept_incomplete: collections::Incomplete::default(),
            deferred: BTreeSet::new(),
        }
    }

    /// Returns true if the next row is to be written. With `only`, it must be a row of that key.
    fn admits(&mut self, row: &ScanRow, only: Option<&Bytes>) -> bool {
        let owner = || {
            self.seal
                .element(&row.key)
                .map_or(&row.key[..], |element| element.key)
        };
        only.is_none_or(|key| key == owner())
            && self
                .matcher
                .check(&row.key, &row.value, &mut self.incomplete)
                != Role::Garbage
    }

    /// Returns true if `row` is the header of a collection that may span shards, and remembers it.
    fn defer(&mut self, client: &Client, row: &ScanRow) -> bool {
        let header = self.seal.open(&row.key, &row.value);
        let Some(generation) = header.and_then(|header| header.generation) else {
            return false;
        };
        let end = KeyRange::prefix(self.seal.element_prefix(&row.key, generation)).end;
        let last = end.and_then(|end| client.locate(&end));
        let may_span = last.is_none_or(|last| last.shard != row.shard);
        if may_span {
            self.deferred.insert(Bytes::copy_from_slice(&row.key));
        }
        may_span
    }

    /// Returns the rows of the next deferred key, which is the start of the range.
    fn next_deferred(&mut self) -> Option<KeyRange> {
        self.deferred.pop_first().map(|key| rows_of(&key))
    }

    /// Ends a snapshot. Later rows cannot complete its collections.
    fn keep(&mut self) -> &collections::Incomplete {
        self.matcher.close(None, &mut self.incomplete);
        self.kept_incomplete = self.incomplete.clone();
        &self.incomplete
    }

    /// Forgets the rows of a lost snapshot.
    fn restart(&mut self) {
        self.matcher = Matcher::new([self.seal]);
        self.incomplete = self.kept_incomplete.clone();
    }
}
