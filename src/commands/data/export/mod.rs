//! `catena export`: writes keys to a file or stdout, with a point-in-time snapshot of each shard.

mod coverage;

use std::path::PathBuf;

use catena_client::{Cause, Error, Scan};
use indicatif::ProgressBar;
use serde::Serialize;

use self::coverage::{Coverage, Incomplete};
use super::dump::{Destination, ExportWriter, Exported};
use super::range::KeyRangeArgs;
use super::{Encoding, connect};
use crate::cli::Global;
use crate::cli::arguments;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_keys, note};

/// Arguments of `catena export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each shard is exported from a point-in-time snapshot while writes continue; different shards are
read at different times. The format is JSON lines, as in `catena scan --output json`, with a header
and a checksum. `catena import` loads it into any cluster. When writing to stdout, each shard is
buffered in $TMPDIR until it is complete. Exit status 0 means that every shard is complete.

Examples:
  catena export /srv/backup/users.jsonl --prefix user/
  catena export /srv/backup/all.jsonl
  catena export - | gzip > all.jsonl.gz")]
pub(crate) struct Args {
    /// Output file, or `-` for stdout; an existing file is replaced once the export is complete
    #[arg(value_parser = arguments::path())]
    file: PathBuf,
    #[command(flatten)]
    range: KeyRangeArgs,
    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Serialize)]
struct ResultLine {
    file: String,
    rows: u64,
    bytes: u64,
}

/// Runs `catena export`.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let range = args.range.range(args.encoding)?.snapshot();
    let file = args.file.display().to_string();
    let what = format!("export {file}");
    let destination = Destination::open(&args.file, &what)?;
    let client = connect(global).await?;
    let mut writer = destination.begin(client.cluster(), false)?;
    let (coverage, bar) = (Coverage::of(&range), ProgressBar::new_spinner());
    let scan = client.scan(range);
    let copied = copy(scan, coverage, &mut writer, &what, &bar, output).await;
    bar.finish_and_clear();
    copied?;
    let Exported { rows, bytes } = writer.finish(output)?;
    if file == "-" {
        if !output.is_json() {
            note(&format!("exported {}\n", format_keys(rows)));
        }
        return Ok(());
    }
    if output.is_json() {
        return output.json(&ResultLine { file, rows, bytes });
    }
    output.line(format!("{file}: {}, {bytes} bytes", format_keys(rows)).as_bytes())
}

/// Writes the rows of `scan`. Succeeds only if they cover the requested range exactly once.
async fn copy(
    mut scan: Scan,
    mut coverage: Coverage,
    writer: &mut ExportWriter,
    what: &str,
    bar: &ProgressBar,
    output: &mut Output,
) -> Result<(), Failure> {
    let incomplete = |why| incomplete(what, &why);
    loop {
        coverage.on_request(scan.remaining()).map_err(incomplete)?;
        let rows = match scan.next_page().await {
            Ok(Some(rows)) => rows,
            Ok(None) => return coverage.finish(scan.remaining()).map_err(incomplete),
            Err(Error::Failed(Cause::Interrupted(_))) => {
                coverage.on_restart(scan.remaining()).map_err(incomplete)?;
                writer.discard()?;
                continue;
            }
            Err(error) => return Err(Failure::read(what, &error)),
        };
        for row in rows {
            if coverage.on_row(row.shard, &row.key).map_err(incomplete)? {
                writer.keep(output)?;
            }
            writer.row(&row.key, &row.value, row.version.get(), row.ttl)?;
        }
        bar.set_message(format_keys(writer.rows()));
        bar.tick();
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
