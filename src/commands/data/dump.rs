//! The export file format: a header line, one JSON line per key as in `catena scan`, and a trailer.
//!
//! The trailer has a row count and a checksum, so that a truncated or modified file is detected.
//! [`ExportWriter`] writes it last, and needs no cluster. It also takes the bytes of Redis's commands,
//! which have neither header nor trailer.

use std::fmt::Debug;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::Duration;

use catena_client::ClusterId;
use serde::{Deserialize, Serialize};
use tempfile::SpooledTempFile;

use super::millis;
use crate::cli::atomic_file::AtomicFile;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, warn};

/// The size of the reads that copy buffered rows to stdout.
const COPY_BYTES: usize = 64 << 10;

/// The rows for stdout that need no temporary file. A restore keeps its rows before they exceed this.
const SPOOL_BYTES_MAX: usize = 32 << 20;

/// File name extensions that suggest a format that no export has.
const OTHER_EXTENSIONS: [&str; 15] = [
    "csv", "tsv", "xls", "xlsx", "parquet", "sql", "xml", "yaml", "yml", "rdb", "gz", "bz2", "xz",
    "zst", "zip",
];

/// The contents of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    /// JSON lines, for `catena import`
    Json,
    /// Redis's commands, for `redis-cli --pipe`
    Redis,
}

/// The version of the format.
pub(super) const FORMAT: u32 = 1;

/// The first line of an export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    /// The format version, [`FORMAT`].
    pub(super) catena_export: u32,
    /// The cluster that the rows were exported from.
    pub(super) cluster_id: String,
    /// True if the rows come from a restore that `--partial` has allowed to fall short.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) partial: bool,
}

/// The line of one exported key, with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowLine {
    pub(super) key: JsonBytes,
    pub(super) value: JsonBytes,
    pub(super) version: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ttl_ms: Option<u64>,
}

/// The last line of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Trailer {
    /// The number of lines between header and trailer.
    pub(super) rows: u64,
    /// The CRC-32 of the rows' lines, including their newlines.
    pub(super) crc32: u32,
}

/// A running count and checksum of rows.
#[derive(Clone, Debug, Default)]
pub(super) struct RowChecksum {
    rows: u64,
    crc: crc32fast::Hasher,
}

impl RowChecksum {
    /// Adds a row's line, given without its newline.
    pub(super) fn add(&mut self, line: &[u8]) {
        self.rows += 1;
        self.crc.update(line);
        self.crc.update(b"\n");
    }

    /// Returns the number of rows added.
    pub(super) const fn rows(&self) -> u64 {
        self.rows
    }

    /// Returns the trailer for the rows added.
    pub(super) fn trailer(&self) -> Trailer {
        Trailer {
            rows: self.rows,
            crc32: self.crc.clone().finalize(),
        }
    }
}

/// A file whose end can be discarded.
trait Draft: Read + Write + Seek + Debug + Send {
    fn set_len(&mut self, bytes: u64) -> io::Result<()>;
}

impl Draft for File {
    fn set_len(&mut self, bytes: u64) -> io::Result<()> {
        Self::set_len(self, bytes)
    }
}

impl Draft for SpooledTempFile {
    fn set_len(&mut self, bytes: u64) -> io::Result<()> {
        Self::set_len(self, bytes)
    }
}

/// The open destination of an export. Opening it first reports a wrong path before any other work.
#[derive(Debug)]
pub(crate) struct Destination {
    /// The operation, for error messages.
    what: String,
    /// The new file. For stdout, a temporary one with the rows that may still be discarded.
    file: BufWriter<Box<dyn Draft>>,
    /// With a second handle of the new file; `None` for stdout.
    replacement: Option<(AtomicFile, File)>,
    /// The file's extension, if it is one of [`OTHER_EXTENSIONS`].
    other_extension: Option<&'static str>,
}

impl Destination {
    /// Opens a replacement for the file at `path`, or stdout if that is `-`. `what` names the
    /// operation in errors.
    pub(crate) fn open(path: &Path, what: &str) -> Result<Self, Failure> {
        let (replacement, file): (_, Box<dyn Draft>) = if path.as_os_str() == "-" {
            (None, Box::new(SpooledTempFile::new(SPOOL_BYTES_MAX)))
        } else {
            let failed = |why| file_failed(what, false, &why);
            let (replacement, file) = AtomicFile::begin(path).map_err(failed)?;
            let handle = file.try_clone().map_err(failed)?;
            (Some((replacement, handle)), Box::new(file))
        };
        let extension = path.extension().unwrap_or_default();
        let mut others = OTHER_EXTENSIONS.into_iter();
        Ok(Self {
            other_extension: others.find(|other| extension.eq_ignore_ascii_case(other)),
            what: what.to_owned(),
            file: BufWriter::new(file),
            replacement,
        })
    }

    /// Starts an export of the rows of `cluster`. `is_partial` marks one that is known to lack some.
    pub(crate) fn begin(
        self,
        cluster: ClusterId,
        is_partial: bool,
    ) -> Result<ExportWriter, Failure> {
        let mut writer = self.begin_as(Format::Json);
        writer.line(&Header {
            catena_export: FORMAT,
            cluster_id: cluster.to_string(),
            partial: is_partial,
        })?;
        writer.kept = writer.written.clone();
        Ok(writer)
    }

    /// Starts an export without writing anything.
    pub(super) fn begin_as(self, format: Format) -> ExportWriter {
        ExportWriter {
            to: self,
            format,
            written: Progress::default(),
            kept: Progress::default(),
            printed_bytes: 0,
        }
    }

    const fn is_stdout(&self) -> bool {
        self.replacement.is_none()
    }

    fn failed(&self, why: &io::Error) -> Failure {
        file_failed(&self.what, self.is_stdout(), why)
    }

    /// Shortens the file to `bytes`, and continues writing there.
    fn truncate(&mut self, bytes: u64) -> Result<(), Failure> {
        let moved = self.file.seek(SeekFrom::Start(bytes));
        let truncated = moved.and_then(|_| self.file.get_mut().set_len(bytes));
        truncated.map_err(|why| self.failed(&why))
    }

    /// Moves the content of the temporary file to stdout.
    fn print(&mut self, output: &mut Output) -> Result<(), Failure> {
        self.file.rewind().map_err(|why| self.failed(&why))?;
        let mut chunk = vec![0; COPY_BYTES];
        loop {
            let read = self.file.get_mut().read(&mut chunk);
            let count = read.map_err(|why| self.failed(&why))?;
            if count == 0 {
                return self.truncate(0);
            }
            let printed = output.bytes(&chunk[..count]).and_then(|()| output.flush());
            // Other commands end with status 0 when their reader leaves. Here that means complete.
            printed.map_err(|failure| match failure.status {
                0 => Failure::local(
                    self.what.as_str(),
                    "stdout was closed before the export was complete",
                    "check the program that reads it; `catena scan` shows part of the keys",
                ),
                _ => failure,
            })?;
        }
    }
}

fn file_failed(what: &str, is_stdout: bool, why: &io::Error) -> Failure {
    let help = if is_stdout {
        "check that $TMPDIR exists and has space for the rows of one snapshot"
    } else {
        "check that the directory exists and has free space"
    };
    Failure::local(what, why, help)
}

/// A position in an export.
#[derive(Clone, Debug, Default)]
struct Progress {
    bytes: u64,
    checksum: RowChecksum,
}

/// The size of a complete export.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Exported {
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
}

/// The writer of an export. If it is dropped before [`Self::finish`], an existing file stays as it
/// was, and stdout lacks the trailer.
#[derive(Debug)]
pub(crate) struct ExportWriter {
    to: Destination,
    format: Format,
    written: Progress,
    /// The end of the rows that can no longer be discarded.
    kept: Progress,
    /// The bytes that have moved from the temporary file to stdout; at most `kept.bytes`.
    printed_bytes: u64,
}

impl ExportWriter {
    /// Writes a row. `ttl` is the time that the key has left.
    pub(crate) fn row(
        &mut self,
        key: &[u8],
        value: &[u8],
        version: u64,
        ttl: Option<Duration>,
    ) -> Result<(), Failure> {
        let line = self.line(&RowLine {
            key: key.into(),
            value: value.into(),
            version,
            ttl_ms: millis(ttl),
        })?;
        self.written.checksum.add(&line);
        Ok(())
    }

    /// Returns true if the rows are buffered in `$TMPDIR` until they are kept.
    pub(crate) const fn is_stdout(&self) -> bool {
        self.to.is_stdout()
    }

    /// Returns the number of rows written and not discarded.
    pub(crate) const fn rows(&self) -> u64 {
        self.written.checksum.rows()
    }

    /// Makes the rows so far final. An export to stdout prints them.
    pub(crate) fn keep(&mut self, output: &mut Output) -> Result<(), Failure> {
        self.kept = self.written.clone();
        if self.to.is_stdout() {
            self.to.print(output)?;
            self.printed_bytes = self.kept.bytes;
        }
        Ok(())
    }

    /// Discards the rows since the last [`Self::keep`].
    pub(crate) fn discard(&mut self) -> Result<(), Failure> {
        self.written = self.kept.clone();
        if self.is_stdout() && self.kept.bytes == self.printed_bytes {
            // Truncating would first write the buffer, for which there may be no space.
            self.to.file = BufWriter::new(Box::new(SpooledTempFile::new(SPOOL_BYTES_MAX)));
            return Ok(());
        }
        self.to.truncate(self.kept.bytes - self.printed_bytes)
    }

    /// Writes the trailer, which declares the export complete, and replaces the file durably.
    pub(crate) fn finish(mut self, output: &mut Output) -> Result<Exported, Failure> {
        let contents = match self.format {
            Format::Json => {
                self.line(&self.written.checksum.trailer())?;
                "JSON lines"
            }
            Format::Redis => "commands for Redis",
        };
        self.keep(output)?;
        if let Some((replacement, file)) = self.to.replacement.take() {
            let flushed = self.to.file.flush();
            let committed = flushed.and_then(|()| replacement.commit(&file));
            committed.map_err(|why| file_failed(&self.to.what, false, &why))?;
        }
        if let Some(extension) = self.to.other_extension {
            let message = format!(
                "{}: the file holds uncompressed {contents}, although its name ends in .{extension}",
                self.to.what
            );
            warn(&message, output.is_json());
        }
        Ok(Exported {
            rows: self.rows(),
            bytes: self.written.bytes,
        })
    }

    /// Writes `value` as a JSON line, and returns the line without its newline.
    fn line(&mut self, value: &impl Serialize) -> Result<Vec<u8>, Failure> {
        let line = serde_json::to_vec(value).map_err(|why| self.to.failed(&why.into()))?;
        let written = self.write_all(&line).and_then(|()| self.write_all(b"\n"));
        written.map_err(|why| self.to.failed(&why))?;
        Ok(line)
    }
}

impl Write for ExportWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.to.file.write(bytes)?;
        self.written.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.file.flush()
    }
}
