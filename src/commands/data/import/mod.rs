//! `catena import`: writes the rows of an export, of JSON lines or of CSV into a cluster.
//!
//! The input is read twice: first it is checked as a whole, then it is written.

mod csv_records;
mod csv_rows;
mod json_rows;
mod rows;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;

use catena_client::admin::restore::RestoredRow;
use catena_client::{Client, Error, ScanRange, Seq};
use catena_input::{limits, text};
use futures::future::join_all;
use indicatif::ProgressBar;
use serde::Serialize;

use self::csv_records::Escaping;
use self::rows::{Row, Rows, Summary};
use super::claims::{Claim, Skipped};
use super::collections::{Copied, Copier, Incomplete, Target};
use super::rdb::RdbFile;
use super::room::{EvictionArgs, Room};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_keys, note};
use crate::cli::{Global, arguments};

/// The maximum number of rows in a chunk. The rows of a chunk are written concurrently.
const CHUNK_ROWS_MAX: usize = 512;
/// The maximum size of a chunk's keys and values in bytes, not counting its last row.
const CHUNK_BYTES_MAX: usize = 8 << 20;
const FORMATS_HELP: &str = "nothing was written; use a complete `catena export`, JSON lines with \
                            `key` and `value`, or CSV with `key` and `value` columns";

/// Arguments of `catena import`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The format is detected from the content:
  export       a file from `catena export`; its checksum is verified
  JSON lines   {\"key\":\"a\",\"value\":\"1\"}, as printed by `catena scan --output json`
  CSV          a header with `key` and `value`, separated by commas, semicolons or tabs

A row may have a `ttl` (such as 30s) or `ttl_ms`, counted from the time of the import.
If a key occurs twice, the last row wins. Existing keys are overwritten, and other keys are kept.
Catena's locks and etcd's leases are skipped, unless the cluster is empty and is not the one that
exported them.

The whole input is validated, and compared with the quotas, before anything is written; piped input
is buffered in $TMPDIR. Exit status 6 means that some rows may have been written: run the import
again.

Examples:
  catena import /srv/backup/users.jsonl --dry-run
  catena import users.csv
  psql -c 'COPY pairs TO STDOUT (HEADER)' | catena import - --escaping backslash
  catena export - --endpoints old:7401 | catena import - --endpoints new:7401")]
pub(crate) struct Args {
    /// Input file, or `-` for stdin
    #[arg(value_parser = arguments::path(), default_value = "-")]
    file: PathBuf,
    /// The way that CSV writes separators and line ends in a field [default: quotes, with a warning or
    /// an error where the input suggests another way]
    #[arg(long, value_enum)]
    escaping: Option<Escaping>,
    /// Skip the Redis keys with a TTL of at most 15 minutes, which may be locks
    #[arg(long)]
    skip_short_ttls: bool,
    /// Accept an export from `backup restore --partial`, which may lack keys
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    eviction: EvictionArgs,
    /// Validate the input and count its rows, without writing; needs no cluster
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct ResultLine {
    rows: u64,
    /// The ID of the cluster that the input was exported from. Present only if the input is an
    /// export.
    #[serde(skip_serializing_if = "Option::is_none")]
    from_cluster_id: Option<String>,
    dry_run: bool,
    /// False if a flag has accepted that keys may be missing.
    complete: bool,
    /// The locks and leases that were left out, by kind. `rows` does not count them.
    #[serde(skip_serializing_if = "Skipped::is_empty")]
    skipped: Skipped,
}

impl ResultLine {
    fn text(&self) -> String {
        let keys = format_keys(self.rows);
        let origin = self.from_cluster_id.as_ref();
        let origin = origin.map_or_else(String::new, |id| format!(" from cluster {id}"));
        match (self.dry_run, self.skipped.count()) {
            (false, _) => format!("imported {keys}{origin}"),
            (true, 0) => format!("input is valid; would import {keys}{origin}"),
            (true, count) => {
                format!("input is valid; would import {keys}{origin} and skip {count}")
            }
        }
    }
}

/// A reader that copies everything it reads to a temporary file, so that piped input can be read
/// twice.
struct Tee<'a> {
    input: &'a File,
    copy: &'a File,
}

impl Read for Tee<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.copy
            .write_all(&buffer[..count])
            .map_err(temporary_file_failed)?;
        Ok(count)
    }
}

fn temporary_file_failed(why: io::Error) -> io::Error {
    io::Error::other(format!("cannot copy the input to a file in $TMPDIR: {why}"))
}

/// Validates the entire input. Returns its summary and a file from which the input can be read
/// again, except for a pipe in a dry run.
fn check(args: &Args, room: &mut Room) -> io::Result<(File, Summary)> {
    let (path, escaping) = (&args.file, args.escaping);
    let mut file = if path.as_os_str() == "-" {
        File::from(io::stdin().as_fd().try_clone_to_owned()?)
    } else {
        text::open(path, limits::IMPORT)?
    };
    if file.metadata()?.is_file() {
        let start = file.stream_position()?;
        let summary = Rows::new(&file, limits::IMPORT, escaping)?.check(room)?;
        file.seek(io::SeekFrom::Start(start))?;
        return Ok((file, summary));
    }
    if args.dry_run {
        let summary = Rows::new(&file, limits::IMPORT_PIPE, escaping)?.check(room)?;
        return Ok((file, summary));
    }
    let mut copy = tempfile::tempfile().map_err(temporary_file_failed)?;
    let tee = Tee {
        input: &file,
        copy: &copy,
    };
    let summary = Rows::new(tee, limits::IMPORT_PIPE, escaping)?.check(room)?;
    copy.rewind()?;
    Ok((copy, summary))
}

fn unreadable(what: &str, why: &io::Error) -> Failure {
    if why.get_ref().is_some_and(|cause| cause.is::<RdbFile>()) {
        return RdbFile::failure(what);
    }
    match why.kind() {
        io::ErrorKind::InvalidData => {
            Failure::new(Exit::Failed, "damaged", what, why.to_string(), FORMATS_HELP)
        }
        _ => Failure::local(what, why, "pass a readable file, or - for stdin"),
    }
}

/// Runs `catena import`.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = format!("import {}", args.file.display());
    // An error in the input is reported first, since it needs no cluster.
    let (mut room, unreached) = match Room::read(&what, global, args.eviction, args.dry_run).await {
        Ok(room) => (room, Ok(())),
        Err(failure) => (Room::default(), Err(failure)),
    };
    let spinner = ProgressBar::new_spinner().with_message("checking the input");
    spinner.enable_steady_tick(std::time::Duration::from_millis(200));
    let checked = check(&args, &mut room);
    spinner.finish_and_clear();
    let (file, summary) = checked.map_err(|why| unreadable(&what, &why))?;
    for warning in summary.warnings.values() {
        note(&format!("warning: {what}: {warning}\n"));
    }
    if summary.is_partial && !args.partial {
        let why = "the export comes from a restore with --partial, and may lack keys";
        let help = "nothing was written; pass --partial to import the keys that it has";
        return Err(Failure::new(Exit::Failed, "damaged", what, why, help));
    }
    unreached?;
    room.check(&what, global, false).await?;
    let mut skipped = Skipped::default();
    if args.skip_short_ttls {
        skipped.add_all(&summary.short_lived);
    }
    if !args.dry_run {
        let rows = Rows::new(file, limits::IMPORT, args.escaping);
        let rows = rows.map_err(|why| unreadable(&what, &why))?;
        write_all(
            rows,
            &summary,
            args.skip_short_ttls,
            &mut skipped,
            &what,
            global,
        )
        .await?;
        room.check_kept(&what, global).await?;
    } else if let Some(warning) = skipped.warning() {
        note(&format!("warning: {what}: {warning}\n"));
    }
    require_complete(&what, &summary.incomplete)?;
    let result = ResultLine {
        rows: summary.keys - skipped.count(),
        from_cluster_id: summary.cluster_id,
        dry_run: args.dry_run,
        complete: !summary.is_partial && room.keeps_all(),
        skipped,
    };
    if output.is_json() {
        return output.json(&result);
    }
    output.line(result.text().as_bytes())
}

/// Connects to the cluster and writes the rows that `summary` describes. Adds the locks and leases
/// that it leaves out to `skipped`.
async fn write_all(
    rows: Rows<File>,
    summary: &Summary,
    skips_short_ttls: bool,
    skipped: &mut Skipped,
    what: &str,
    global: &Global,
) -> Result<(), Failure> {
    let client = global.connect(global.options()).await?;
    // No client can have lost a lock in an empty cluster that the rows do not come from.
    let is_origin = summary.cluster_id == Some(client.cluster().to_string());
    let skips_claims = !summary.claims.is_empty() && (is_origin || !is_empty(&client).await);
    if skips_claims {
        skipped.add_all(&summary.claims);
    }
    if is_origin && !skips_short_ttls && !summary.short_lived.is_empty() {
        note(&format!(
            "warning: {what}: Redis keys with short TTLs are written back, so a lock among them \
             returns to its former owner; --skip-short-ttls leaves them out\n"
        ));
    }
    if let Some(warning) = skipped.warning() {
        note(&format!("warning: {what}: {warning}\n"));
    }
    let written = ProgressBar::new(summary.keys - skipped.count());
    let is_wanted = |row: &RestoredRow| match Claim::of(&row.key, &row.value, row.ttl) {
        Some(claim) if claim.may_be_data(&row.key) => !skips_short_ttls,
        Some(_) => !skips_claims,
        None => true,
    };
    let result = write_chunks(&client, rows, is_wanted, summary, what, &written).await;
    let count = written.position();
    written.finish_and_clear();
    client.close().await;
    let incomplete = result.map_err(|failure| failure.after_changes(count, "written"))?;
    require_complete(what, &incomplete).map_err(|failure| Failure {
        status: Exit::Unknown as u8,
        ..failure
    })
}

fn require_complete(what: &str, incomplete: &Incomplete) -> Result<(), Failure> {
    let help = "an import leaves them out, and writes all other keys; export them again";
    let failure = |why| Err(Failure::new(Exit::Failed, "damaged", what, why, help));
    incomplete.describe().map_or(Ok(()), failure)
}

/// Returns true if the cluster is known to have no keys.
async fn is_empty(client: &Client) -> bool {
    let mut any = client.scan(ScanRange::all().keys_only().limited(1));
    matches!(any.next().await, Ok(None))
}

/// Writes the wanted `rows` one chunk at a time, and counts each acknowledged write in `written`.
/// Returns the collections that were left out. Fails if the file no longer has the rows that its
/// validation counted.
async fn write_chunks(
    client: &Client,
    mut rows: Rows<File>,
    mut is_wanted: impl FnMut(&RestoredRow) -> bool,
    summary: &Summary,
    what: &str,
    written: &ProgressBar,
) -> Result<Incomplete, Failure> {
    let target = Target {
        client,
        overwrites: true,
    };
    let mut copier = Copier::new(summary.seal(), Some(target));
    let (mut copied, checked) = (Copied::default(), summary.rows);
    let unreadable = |why| unreadable(what, &why);
    loop {
        let chunk = next_chunk(&mut rows).map_err(unreadable)?;
        if chunk.is_empty() && rows.count() != checked {
            let why = format!(
                "it had {checked} rows at first, and now has {}",
                rows.count()
            );
            let help = "the file changed during the import; import it again when it is complete";
            return Err(Failure::local(what, why, help));
        }
        let is_last = chunk.is_empty();
        let others = copier.copy(chunk, &mut is_wanted, &mut copied).await;
        written.inc(std::mem::take(&mut copied.written));
        let others = others.map_err(|error| Failure::write(what, &error))?;
        if is_last {
            return Ok(copied.incomplete);
        }
        // Concurrent writes have no order, so only a key's last row is kept.
        let mut last_rows = BTreeMap::new();
        last_rows.extend(others.into_iter().map(|row| (row.key.clone(), row)));
        // Every write is awaited: one that was dropped in flight would have an unknown outcome.
        let results = join_all(last_rows.into_values().map(|row| write(client, row))).await;
        written.inc(results.iter().flatten().count() as u64);
        let errors = results.into_iter().filter_map(Result::err);
        if let Some(error) = errors.max_by_key(Error::is_unknown) {
            return Err(Failure::write(what, &error));
        }
    }
}

fn next_chunk(rows: &mut Rows<impl Read>) -> io::Result<Vec<RestoredRow>> {
    let (mut chunk, mut bytes) = (Vec::new(), 0);
    while chunk.len() < CHUNK_ROWS_MAX
        && bytes < CHUNK_BYTES_MAX
        && let Some(Row { key, value, ttl }) = rows.next_row()?
    {
        bytes += key.len() + value.len();
        chunk.push(RestoredRow {
            key,
            value,
            version: Seq::ZERO,
            ttl,
        });
    }
    Ok(chunk)
}

async fn write(client: &Client, row: RestoredRow) -> Result<(), Error> {
    match row.ttl {
        Some(ttl) => client.put_with_ttl(row.key, row.value, ttl).await,
        None => client.put(row.key, row.value).await,
    }
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_reports_what_it_would_skip() {
        let mut result = ResultLine {
            rows: 2,
            from_cluster_id: None,
            dry_run: true,
            complete: true,
            skipped: Skipped::default(),
        };
        assert_eq!(result.text(), "input is valid; would import 2 keys");
        result.skipped.add(Claim::RedisLock, b"resp/0/job");
        assert_eq!(
            result.text(),
            "input is valid; would import 2 keys and skip 1"
        );
    }
}
