//! `catena export`: writes keys to a file or stdout, with a point-in-time snapshot of each shard.

use std::fs::File;
use std::io::{BufWriter, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use catena_client::{Cause, ScanRow, ShardId};
use indicatif::ProgressBar;
use serde::Serialize;

use super::dump::{FORMAT, Header, RowChecksum, RowLine};
use super::range::KeyRangeArgs;
use super::{Encoding, connect, millis};
use crate::cli::Global;
use crate::cli::arguments;
use crate::cli::atomic_file::AtomicFile;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, format_keys, note};

/// Arguments of `catena export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each shard is exported from a point-in-time snapshot while writes continue; different shards are
read at different times. The format is JSON lines, as in `catena scan --output json`, with a header
and a checksum. `catena import` loads it into any cluster. When writing to stdout, each shard is
buffered in $TMPDIR until it is complete.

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

/// The writer of an export file. `shard` holds the shard being exported, with the file offset and
/// checksum at its start, so that its rows can be discarded.
struct ExportWriter {
    file: BufWriter<File>,
    checksum: RowChecksum,
    bytes: u64,
    shard: Option<(ShardId, u64, RowChecksum)>,
}

impl ExportWriter {
    fn line(&mut self, line: &[u8]) -> std::io::Result<()> {
        self.file.write_all(line)?;
        self.file.write_all(b"\n")?;
        self.bytes += line.len() as u64 + 1;
        Ok(())
    }

    fn row(&mut self, row: &ScanRow) -> std::io::Result<()> {
        if self.starts_shard(row) {
            self.shard = Some((row.shard, self.bytes, self.checksum.clone()));
        }
        let line = serde_json::to_vec(&RowLine {
            key: JsonBytes::from(&row.key[..]),
            value: JsonBytes::from(&row.value[..]),
            version: row.version.get(),
            ttl_ms: millis(row.ttl),
        })?;
        self.checksum.add(&line);
        self.line(&line)
    }

    /// Returns true if `row` is the first of another shard, so all earlier rows are final.
    fn starts_shard(&self, row: &ScanRow) -> bool {
        self.shard
            .as_ref()
            .is_none_or(|(shard, ..)| *shard != row.shard)
    }

    /// Moves the content of the temporary file to stdout.
    fn drain(
        &mut self,
        output: &mut Output,
        local: impl Fn(std::io::Error) -> Failure,
    ) -> Result<(), Failure> {
        self.file.rewind().map_err(&local)?;
        let file = self.file.get_mut();
        let mut chunk = vec![0; 64 << 10];
        while let count @ 1.. = file.read(&mut chunk).map_err(&local)? {
            output.bytes(&chunk[..count])?;
        }
        file.set_len(0)
            .and_then(|()| file.rewind())
            .map_err(&local)?;
        self.bytes = 0;
        output.flush()
    }

    /// Discards the rows of the current shard, which the scan is about to return again.
    fn rewind_shard(&mut self) -> std::io::Result<()> {
        if let Some((_, bytes, checksum)) = self.shard.take() {
            self.file.flush()?;
            let file = self.file.get_mut();
            file.set_len(bytes)?;
            file.seek(SeekFrom::Start(bytes))?;
            (self.bytes, self.checksum) = (bytes, checksum);
        }
        Ok(())
    }
}

/// Runs `catena export`.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let range = args.range.range(args.encoding)?.snapshot();
    let what = format!("export {}", args.file.display());
    let to_stdout = args.file.as_os_str() == "-";
    let local = |why: std::io::Error| {
        let help = match to_stdout {
            true => "check that $TMPDIR exists and has space for one shard",
            false => "check that the directory exists and has free space",
        };
        Failure::local(what.as_str(), why, help)
    };
    // Buffer stdout in a temporary file: an interrupted shard is read again, and rows that were
    // already printed could not be discarded.
    let (new, file) = if to_stdout {
        (None, tempfile::tempfile().map_err(local)?)
    } else {
        let (new, file) = AtomicFile::begin(&args.file).map_err(local)?;
        (Some(new), file)
    };
    let client = connect(global).await?;
    let mut dump = ExportWriter {
        file: BufWriter::new(file),
        checksum: RowChecksum::default(),
        bytes: 0,
        shard: None,
    };
    let first = Header {
        catena_export: FORMAT,
        cluster_id: client.cluster().to_string(),
    };
    let first = serde_json::to_vec(&first).map_err(|why| local(why.into()))?;
    dump.line(&first).map_err(local)?;
    let bar = ProgressBar::new_spinner();
    let mut scan = client.scan(range);
    loop {
        match scan.next_page().await {
            Ok(None) => break,
            Ok(Some(rows)) => {
                // A page never spans shards.
                if to_stdout && rows.first().is_some_and(|row| dump.starts_shard(row)) {
                    dump.drain(output, local)?;
                }
                let written: std::io::Result<()> = rows.iter().try_for_each(|row| dump.row(row));
                written.map_err(local)?;
                bar.set_message(format_keys(dump.checksum.rows()));
                bar.tick();
            }
            Err(error) if matches!(error.cause(), Cause::Interrupted(_)) => {
                dump.rewind_shard().map_err(local)?;
            }
            Err(error) => return Err(Failure::read(what, &error)),
        }
    }
    bar.finish_and_clear();
    let last = serde_json::to_vec(&dump.checksum.trailer()).map_err(|why| local(why.into()))?;
    dump.line(&last).map_err(local)?;
    let (rows, bytes) = (dump.checksum.rows(), dump.bytes);
    let Some(new) = new else {
        dump.drain(output, local)?;
        if !output.is_json() {
            note(&format!("exported {}\n", format_keys(rows)));
        }
        return Ok(());
    };
    let file = dump
        .file
        .into_inner()
        .map_err(|why| local(why.into_error()))?;
    new.commit(&file).map_err(local)?;
    let file = args.file.display().to_string();
    if output.is_json() {
        return output.json(&ResultLine { file, rows, bytes });
    }
    output.line(format!("{file}: {}, {bytes} bytes", format_keys(rows)).as_bytes())
}
