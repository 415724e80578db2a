//! The output of an export in either format, and the count of its keys.

use std::io;

use catena_client::{Client, ScanRow};
use catena_composite::Seal;
use catena_resp::{ExportError, Exporter, SavedRows, seal_of};
use indicatif::ProgressBar;

use super::spool::Spool;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_keys, printable};
use crate::commands::data::dump::{Destination, ExportWriter, Format};

/// The size of a complete export.
#[derive(Debug, serde::Serialize)]
pub(super) struct Totals {
    /// The number of keys, of which a Redis collection is one.
    pub(super) keys: u64,
    /// The number of JSON lines between header and trailer.
    #[serde(skip_serializing_if = "Option::is_none")]
    rows: Option<u64>,
    /// The number of Redis's commands.
    #[serde(skip_serializing_if = "Option::is_none")]
    commands: Option<u64>,
    pub(super) bytes: u64,
}

impl Totals {
    pub(super) fn text(&self) -> String {
        let keys = format_keys(self.keys);
        match (self.rows, self.commands) {
            (Some(rows), _) if rows != self.keys => format!("{keys} in {rows} rows"),
            (_, Some(commands)) => format!("{keys} in {commands} commands"),
            _ => keys,
        }
    }
}

/// Takes the rows of snapshots. Those since the last [`Self::keep`] can be discarded.
#[derive(Debug)]
pub(super) struct Writer<'a> {
    what: &'a str,
    file: ExportWriter,
    /// For Redis's format, the rows that become commands when they are kept.
    redis: Option<(Spool, Exporter)>,
    seal: Seal,
    keys: u64,
    kept_keys: u64,
    bar: ProgressBar,
}

impl<'a> Writer<'a> {
    pub(super) fn begin(
        destination: Destination,
        format: Format,
        client: &Client,
        what: &'a str,
        bar: ProgressBar,
    ) -> Result<Self, Failure> {
        let seal = seal_of(client);
        let (file, redis) = match format {
            Format::Json => (destination.begin(client.cluster(), false)?, None),
            Format::Redis => {
                let spool = Spool::new().map_err(|why| no_space(what, &why))?;
                (
                    destination.begin_as(format),
                    Some((spool, Exporter::new(seal))),
                )
            }
        };
        Ok(Self {
            what,
            file,
            redis,
            seal,
            keys: 0,
            kept_keys: 0,
            bar,
        })
    }

    pub(super) fn row(&mut self, row: &ScanRow) -> Result<(), Failure> {
        self.keys += u64::from(!self.seal.is_swept(&row.key));
        match &mut self.redis {
            Some((spool, _)) => spool.push(row).map_err(|why| no_space(self.what, &why)),
            None => self
                .file
                .row(&row.key, &row.value, row.version.get(), row.ttl),
        }
    }

    /// Returns true if the rows are buffered in `$TMPDIR` until they are kept.
    pub(super) const fn is_buffered(&self) -> bool {
        self.file.is_stdout() || self.redis.is_some()
    }

    pub(super) fn show_progress(&self) {
        self.bar.set_message(format_keys(self.keys));
        self.bar.tick();
    }

    /// Makes the rows so far final. They must include all rows of their collections.
    pub(super) fn keep(&mut self, output: &mut Output) -> Result<(), Failure> {
        self.convert().map_err(|error| self.failure(error))?;
        self.kept_keys = self.keys;
        self.file.keep(output)
    }

    pub(super) fn discard(&mut self) -> Result<(), Failure> {
        self.keys = self.kept_keys;
        if let Some((spool, _)) = &mut self.redis {
            *spool = Spool::new().map_err(|why| no_space(self.what, &why))?;
        }
        self.file.discard()
    }

    /// Completes the export.
    pub(super) fn finish(mut self, output: &mut Output) -> Result<Totals, Failure> {
        let converted = self.convert();
        self.bar.finish_and_clear();
        converted.map_err(|error| self.failure(error))?;
        let exported = self.file.finish(output)?;
        Ok(Totals {
            keys: self.keys,
            rows: self.redis.is_none().then_some(exported.rows),
            commands: self.redis.map(|(_, exporter)| exporter.commands()),
            bytes: exported.bytes,
        })
    }

    /// Writes the commands for the rows in the spool, and empties it.
    fn convert(&mut self) -> Result<(), ExportError> {
        let Some((spool, exporter)) = &mut self.redis else {
            return Ok(());
        };
        spool.flush()?;
        // Other keys can lie between the databases, and get no commands.
        self.keys = self.kept_keys;
        self.bar.set_message("writing the commands");
        let mut file = self.bar.wrap_write(&mut self.file);
        for number in 0..spool.count() {
            self.keys += u64::from(exporter.export(spool, number, &mut file)?);
        }
        *spool = Spool::new()?;
        Ok(())
    }

    fn failure(&self, error: ExportError) -> Failure {
        let (code, row, why, help) = match error {
            ExportError::Io(why) => return no_space(self.what, &why),
            ExportError::Incomplete(row) => (
                "damaged",
                row,
                "is incomplete",
                "run the export again, with a range that does not end among its rows. If that does \
                 not help, it is corrupt: delete its key",
            ),
            ExportError::TooLarge(row) => (
                "too_large",
                row,
                "has more consumer groups than a command can read",
                "destroy the unused groups, or export the ranges before and after this key",
            ),
        };
        let why = format!("the Redis collection {} {why}", printable(&row));
        Failure::new(Exit::Failed, code, self.what, why, help)
    }
}

fn no_space(what: &str, why: &io::Error) -> Failure {
    let help = "check that $TMPDIR exists and has space for the rows of one snapshot, and that \
                there is space for the output";
    Failure::local(what, why, help)
}
