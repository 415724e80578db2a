//! Reads the rows of an import from JSON lines. If the first line is the header of an export, the
//! last line must hold the matching row count and checksum.

use std::io::{self, Read};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use catena_input::text::{Lines, invalid};

use super::rows::{Row, Summary, Warning};
use crate::cli::output::JsonBytes;
use crate::commands::data::dump::{FORMAT, RowChecksum, RowLine, Trailer};
use crate::commands::data::object::{Exporter, Object, describe};

#[derive(Debug)]
enum State {
    Start,
    Plain,
    /// The input is an export whose trailer has not been read yet. A tool such as `jq` may have
    /// reformatted the rows, so they are checksummed both as written and in the form that `export`
    /// writes.
    Export {
        as_written: RowChecksum,
        canonical: RowChecksum,
    },
    ExportEnded,
}

/// A reader of JSON lines.
#[derive(Debug)]
pub(super) struct JsonRows<R> {
    lines: Lines<R>,
    state: State,
    evidence: Evidence,
}

impl<R: Read> JsonRows<R> {
    pub(super) fn new(lines: Lines<R>) -> Self {
        Self {
            lines,
            state: State::Start,
            evidence: Evidence::default(),
        }
    }

    /// Returns the next row, or `None` at the end of a complete input.
    pub(super) fn next_row(&mut self, summary: &mut Summary) -> io::Result<Option<Row>> {
        while let Some((number, line)) = self.lines.next_non_blank()? {
            let row = self
                .state
                .on_line(number, line.trim(), &mut self.evidence, summary);
            if let Some(row) = row.map_err(|why| invalid(format!("line {number}: {why}")))? {
                return Ok(Some(row));
            }
        }
        match self.state {
            State::Start => Err(invalid("the input is empty")),
            State::Export { .. } => Err(invalid(
                "the export ends early: its checksum line is missing",
            )),
            State::Plain => self.evidence.verdict().map(|()| None).map_err(invalid),
            State::ExportEnded => Ok(None),
        }
    }
}

impl State {
    fn on_line(
        &mut self,
        number: u64,
        line: &str,
        evidence: &mut Evidence,
        summary: &mut Summary,
    ) -> Result<Option<Row>, String> {
        let mut object: Object = serde_json::from_str(line).map_err(|why| match self {
            Self::Export { .. } if why.is_eof() => {
                "the export ends early, or this line is truncated".into()
            }
            _ => describe(&why),
        })?;
        match self {
            Self::Plain | Self::Export { .. } | Self::ExportEnded
                if object.has("catena_export") && !object.has("key") =>
            {
                return Err("another export starts here: import each file separately".into());
            }
            Self::ExportEnded => {
                return Err("unexpected data after the export's checksum line".into());
            }
            Self::Start if object.has("catena_export") => {
                let format = object.integer::<u32>("catena_export")?.unwrap_or_default();
                if format != FORMAT {
                    return Err(format!(
                        "the export has format {format}, this build reads {FORMAT}"
                    ));
                }
                summary.cluster_id = Some(
                    object
                        .text("cluster_id")?
                        .ok_or("`cluster_id` is missing")?,
                );
                summary.is_partial = object.has("partial");
                *self = Self::Export {
                    as_written: RowChecksum::default(),
                    canonical: RowChecksum::default(),
                };
                return Ok(None);
            }
            Self::Export {
                as_written,
                canonical,
            } if object.has("crc32") && !object.has("key") => {
                let last = Trailer {
                    rows: object.integer("rows")?.ok_or("`rows` is missing")?,
                    crc32: object.integer("crc32")?.unwrap_or_default(),
                };
                if last != as_written.trailer() && last != canonical.trailer() {
                    return Err(
                        "the checksum does not match: the export was changed or is corrupt; \
                                to import edited rows, remove its first and last line"
                            .into(),
                    );
                }
                *self = Self::ExportEnded;
                return Ok(None);
            }
            Self::Export {
                as_written,
                canonical,
            } => {
                let row = RowLine {
                    key: JsonBytes::from(&object.required_bytes("key")?[..]),
                    value: JsonBytes::from(&object.required_bytes("value")?[..]),
                    version: object.integer("version")?.ok_or("`version` is missing")?,
                    ttl_ms: object.integer("ttl_ms")?,
                };
                as_written.add(line.as_bytes());
                canonical.add(&serde_json::to_vec(&row).map_err(|why| why.to_string())?);
                let bytes = |json: JsonBytes| json.bytes().map_err(|why| why.to_string());
                let (key, value) = (bytes(row.key)?.into(), bytes(row.value)?.into());
                return Row::new(
                    key,
                    value,
                    row.ttl_ms.map(Duration::from_millis).map(at_least_1_ms),
                )
                .map(Some);
            }
            Self::Start | Self::Plain if object.has("crc32") && !object.has("key") => {
                return Err(
                    "found an export's checksum line, but its header line is missing".into(),
                );
            }
            Self::Start | Self::Plain => *self = Self::Plain,
        }
        evidence.add(number, &object)?;
        if let Some(name) = object.unknown() {
            summary.warn(Warning::Ignored, || {
                format!("unknown fields such as `{name}` are ignored")
            });
        }
        row(object).map(Some)
    }
}

fn row(mut object: Object) -> Result<Row, String> {
    if object
        .text("op")?
        .is_some_and(|op| !op.eq_ignore_ascii_case("put"))
    {
        return Err(
            "import supports only puts; use `catena batch` for other values of `op`".into(),
        );
    }
    let (key, value) = (
        object.required_bytes("key")?,
        object.required_bytes("value")?,
    );
    let ttl = object.ttl()?.and_then(|ttl| ttl.0);
    Row::new(key, value, ttl.map(at_least_1_ms))
}

/// Raises a TTL of 0, which is invalid, to 1 ms. `scan` and `export` print 0 for a key that is
/// about to expire.
fn at_least_1_ms(ttl: Duration) -> Duration {
    ttl.max(Duration::from_millis(1))
}

// Recognizes the rows that etcd and Consul export, which hold base64 in plain strings.
//
// A user may have decoded them and kept the other fields, and a word such as `user` is valid base64
// too. So the verdict rests on all rows, and nothing is decoded on a guess.

/// Returns the fields that `exporter` encodes, and the advice on converting them.
const fn encoding(exporter: Exporter) -> (&'static [&'static str], &'static str) {
    match exporter {
        Exporter::Etcd => (
            &["key", "value"],
            "this is JSON from etcd, whose keys and values are base64: convert the output of \
             `etcdctl get -w json` with \
             `jq -c '.kvs[] | {key: {base64: .key}, value: {base64: (.value // \"\")}}'`",
        ),
        Exporter::Consul => (
            &["value"],
            "this is JSON from Consul, whose values are base64: convert the output of \
             `consul kv export` with `jq -c '.[] | {key, value: {base64: (.value // \"\")}}'`",
        ),
    }
}

/// The signs of base64 in the rows so far that have an exporter's fields.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The first line that is unlikely to be valid base64 by chance, and the advice for it.
    encoded: Option<(u64, &'static str)>,
    /// True if a field that the exporter encodes is not base64.
    is_decoded: bool,
}

impl Evidence {
    /// Examines the object in line `line`. Fails if it is from an exporter and cannot be a row.
    pub(super) fn add(&mut self, line: u64, object: &Object) -> Result<(), &'static str> {
        let Some(exporter) = object.exporter() else {
            return Ok(());
        };
        let (fields, advice) = encoding(exporter);
        if !object.has("key") {
            return Err(advice);
        }
        let decode = |name| STANDARD.decode(object.string(name)?).ok();
        // Both omit an empty value.
        if fields
            .iter()
            .any(|name| object.has(name) && decode(name).is_none())
        {
            self.is_decoded = true;
            return Ok(());
        }
        let is_text = |bytes: Vec<u8>| {
            String::from_utf8(bytes).is_ok_and(|text| {
                !text.is_empty() && !text.contains(|c: char| c.is_control() && !c.is_whitespace())
            })
        };
        let has_padding = object
            .string(fields[0])
            .is_some_and(|text| text.ends_with('='));
        if has_padding || decode(fields[0]).is_some_and(is_text) {
            self.encoded.get_or_insert((line, advice));
        }
        if !object.has("value") && !self.is_decoded {
            return Err(advice);
        }
        Ok(())
    }

    /// Fails if the rows of the entire input are still encoded.
    pub(super) fn verdict(&self) -> Result<(), String> {
        match self.encoded {
            Some((line, advice)) if !self.is_decoded => Err(format!("line {line}: {advice}")),
            _ => Ok(()),
        }
    }
}
