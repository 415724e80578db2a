//! `catena export`: user data as a file, each shard as it was at one moment.

use std::fs::File;
use std::io::{BufWriter, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use catena_client::{Cause, ScanRow, ShardId};
use indicatif::ProgressBar;
use serde::Serialize;

use super::dump::{FORMAT, FirstLine, RowLine, Tally};
use super::range::KeyRangeArgs;
use super::{Binary, connect, millis};
use crate::cli::Global;
use crate::cli::arguments;
use crate::cli::atomic_file::Replacement;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, note};

/// Arguments of `catena export`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each shard's keys are as they were at one moment; writes go on meanwhile. An older file is replaced once the new one is whole.
The file has JSON lines, as `catena scan --output json` has them. `catena import` brings it into any cluster.
On its way to stdout, each shard is kept in $TMPDIR until it is complete.

Examples:
  catena export /srv/backup/users.jsonl --prefix user/
  catena export /srv/backup/all.jsonl
  catena export - | gzip > all.jsonl.gz")]
pub(crate) struct Args {
    /// The file; `-` is stdout
    #[arg(value_parser = arguments::path())]
    file: PathBuf,
    #[command(flatten)]
    range: KeyRangeArgs,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Serialize)]
struct DoneLine {
    file: String,
    rows: u64,
    bytes: u64,
}

/// The file under way, and where the present shard begins in it.
struct Dump {
    file: BufWriter<File>,
    tally: Tally,
    bytes: u64,
    shard: Option<(ShardId, u64, Tally)>,
}

impl Dump {
    fn line(&mut self, line: &[u8]) -> std::io::Result<()> {
        self.file.write_all(line)?;
        self.file.write_all(b"\n")?;
        self.bytes += line.len() as u64 + 1;
        Ok(())
    }

    fn row(&mut self, row: &ScanRow) -> std::io::Result<()> {
        if self.starts_shard(row) {
            self.shard = Some((row.shard, self.bytes, self.tally.clone()));
        }
        let line = serde_json::to_vec(&RowLine {
            key: JsonBytes::from(&row.key[..]),
            value: JsonBytes::from(&row.value[..]),
            version: row.version.get(),
            ttl_ms: millis(row.ttl),
        })?;
        self.tally.add(&line);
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

    /// The present shard's rows come anew.
    fn back(&mut self) -> std::io::Result<()> {
        if let Some((_, bytes, tally)) = self.shard.take() {
            self.file.flush()?;
            let file = self.file.get_mut();
            file.set_len(bytes)?;
            file.seek(SeekFrom::Start(bytes))?;
            (self.bytes, self.tally) = (bytes, tally);
        }
        Ok(())
    }
}

/// Runs the command.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let range = args.range.range(args.binary)?.snapshot();
    let what = format!("export {}", args.file.display());
    let to_stdout = args.file.as_os_str() == "-";
    let local = |why: std::io::Error| {
        let help = match to_stdout {
            true => "check that $TMPDIR exists and has room for one shard",
            false => "check that the directory exists and has room",
        };
        Failure::local(what.as_str(), why, help)
    };
    // An interrupted shard is read again, and stdout cannot take its rows back.
    let (new, file) = if to_stdout {
        (None, tempfile::tempfile().map_err(local)?)
    } else {
        let (new, file) = Replacement::begin(&args.file).map_err(local)?;
        (Some(new), file)
    };
    let client = connect(global).await?;
    let mut dump = Dump {
        file: BufWriter::new(file),
        tally: Tally::default(),
        bytes: 0,
        shard: None,
    };
    let first = FirstLine {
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
                // A page is of one shard.
                if to_stdout && rows.first().is_some_and(|row| dump.starts_shard(row)) {
                    dump.drain(output, local)?;
                }
                let written: std::io::Result<()> = rows.iter().try_for_each(|row| dump.row(row));
                written.map_err(local)?;
                bar.set_message(format!("{} keys", dump.tally.rows()));
                bar.tick();
            }
            Err(error) if matches!(error.cause(), Cause::Interrupted(_)) => {
                dump.back().map_err(local)?;
            }
            Err(error) => return Err(Failure::read(what, &error)),
        }
    }
    bar.finish_and_clear();
    let last = serde_json::to_vec(&dump.tally.last_line()).map_err(|why| local(why.into()))?;
    dump.line(&last).map_err(local)?;
    let (rows, bytes) = (dump.tally.rows(), dump.bytes);
    let Some(new) = new else {
        dump.drain(output, local)?;
        if !output.is_json() {
            note(&format!("exported {rows} keys\n"));
        }
        return Ok(());
    };
    let file = dump
        .file
        .into_inner()
        .map_err(|why| local(why.into_error()))?;
    new.finish(&file).map_err(local)?;
    let file = args.file.display().to_string();
    if output.is_json() {
        return output.json(&DoneLine { file, rows, bytes });
    }
    output.line(format!("{file}: {rows} keys, {bytes} bytes").as_bytes())
}
