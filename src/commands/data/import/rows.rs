//! Detects the format of an import's input, and reads and validates its rows.

use std::collections::BTreeMap;
use std::io::{
    Chain, Cursor, Read, {self},
};
use std::time::Duration;

use bytes::Bytes;
use catena_client::ClusterId;
use catena_composite::{Seal, may_be_header};
use catena_etcd::DeletedValues;
use catena_input::limits::Limits;
use catena_input::text::{Decoder, Lines, decode, invalid};
use catena_proto::limits::{KEY_BYTES_MAX, TTL_MAX, VALUE_BYTES_MAX};

use super::csv_records::{Doubt, Escaping, is_line_end};
use super::csv_rows::CsvRows;
use super::json_rows::JsonRows;
use crate::commands::data::claims::{Claim, Skipped};
use crate::commands::data::collections::{Incomplete, Matcher, Role};
use crate::commands::data::rdb::RdbFile;
use crate::commands::data::room::Room;

/// The number of bytes at the start of the input that are examined to detect the format and find
/// the CSV header.
const START_BYTES_MAX: u64 = 64 << 10;

/// A row to import, whose key, value and TTL are within the cluster's limits.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) ttl: Option<Duration>,
}

impl Row {
    /// Creates a row, or fails if a node would reject it, so that no import stops halfway because
    /// of its input.
    pub(super) fn new(key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<Self, String> {
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            let bytes = key.len();
            return Err(format!(
                "the key has {bytes} bytes; 1 to {KEY_BYTES_MAX} are allowed"
            ));
        }
        if value.len() > VALUE_BYTES_MAX {
            let bytes = value.len();
            return Err(format!(
                "the value has {bytes} bytes; the limit is {VALUE_BYTES_MAX}"
            ));
        }
        if ttl > Some(TTL_MAX) {
            return Err("the TTL is longer than 100 years".into());
        }
        Ok(Self { key, value, ttl })
    }

    fn claim(&self) -> Option<Claim> {
        Claim::of(&self.key, &self.value, self.ttl)
    }

    /// Returns true for a Redis client's key with a short TTL, which may be data as well as a lock.
    fn is_short_lived(&self) -> bool {
        self.claim()
            .is_some_and(|claim| claim.may_be_data(&self.key))
    }
}

/// The result of validating an input: its row count, origin and warnings.
#[derive(Debug, Default)]
pub(super) struct Summary {
    pub(super) rows: u64,
    /// The number of rows that are not parts of a collection, which counts as one key.
    pub(super) keys: u64,
    pub(super) incomplete: Incomplete,
    /// The cluster that an export was taken from.
    pub(super) cluster_id: Option<String>,
    /// True for an export from a restore with `--partial`.
    pub(super) is_partial: bool,
    /// The rows that a cluster in use does not get.
    pub(super) claims: Skipped,
    /// The rows that `--skip-short-ttls` leaves out.
    pub(super) short_lived: Skipped,
    /// The first warning of each kind.
    pub(super) warnings: BTreeMap<Warning, String>,
}

impl Summary {
    /// Returns the seal of the collections in an export.
    pub(super) fn seal(&self) -> Option<Seal> {
        let cluster: ClusterId = self.cluster_id.as_ref()?.parse().ok()?;
        Some(Seal::new(cluster.to_bytes()))
    }

    pub(super) fn warn(&mut self, kind: Warning, text: impl FnOnce() -> String) {
        self.warnings.entry(kind).or_insert_with(text);
    }
}

/// A kind of warning about input that is ignored, altered or ambiguous.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Warning {
    Collections,
    Title,
    Ignored,
    Padding,
    Header,
    RowLikeHeader,
    OpenQuote,
    Quotes,
    Backslash,
    Comment,
    LineEnds,
    Doubt(Doubt),
}

type Decoded<R> = Chain<Cursor<Vec<u8>>, Decoder<R>>;

enum Format<R> {
    Json(Box<JsonRows<Decoded<R>>>),
    Csv(Box<CsvRows<Decoded<R>>>),
}

/// A reader of import rows in any supported format.
pub(super) struct Rows<R> {
    format: Format<R>,
    summary: Summary,
    deleted: DeletedValues,
}

impl<R: Read> Rows<R> {
    /// Creates a reader, and detects from the start of `input` whether it is JSON lines or CSV.
    pub(super) fn new(input: R, limits: Limits, escaping: Option<Escaping>) -> io::Result<Self> {
        let mut decoder = decode(input, limits);
        let mut start = Vec::new();
        decoder
            .by_ref()
            .take(START_BYTES_MAX)
            .read_to_end(&mut start)?;
        if RdbFile::begins_with(&start) {
            return Err(io::Error::other(RdbFile));
        }
        if start.starts_with(b"*2\r\n$6\r\nSELECT\r\n") {
            let why = "these are commands for Redis: send them with `redis-cli --pipe`";
            return Err(invalid(why));
        }
        let first = start.trim_ascii_start().first().copied();
        let mut summary = Summary::default();
        let format = match first {
            None | Some(b'{' | b'[') => {
                let lines = Lines::new(Cursor::new(start).chain(decoder), limits);
                Format::Json(Box::new(JsonRows::new(lines)))
            }
            Some(_) => {
                let Some(header) = super::csv_rows::find_header(&start) else {
                    // Input that is not text gets that error instead.
                    Lines::new(start.as_slice().chain(decoder), limits).next_non_blank()?;
                    return Err(unrecognized(&start));
                };
                start.drain(..header.offset);
                let input = Cursor::new(start).chain(decoder);
                Format::Csv(Box::new(CsvRows::new(
                    input,
                    header,
                    escaping,
                    &mut summary,
                )?))
            }
        };
        Ok(Self {
            format,
            summary,
            deleted: DeletedValues::default(),
        })
    }

    /// Returns the next row, or `None` at the end of the input. Fails if the input is malformed or
    /// is a truncated export. The rows of deleted etcd keys are left out, and are not counted.
    pub(super) fn next_row(&mut self) -> io::Result<Option<Row>> {
        loop {
            let row = match &mut self.format {
                Format::Json(rows) => rows.next_row(&mut self.summary)?,
                Format::Csv(rows) => rows.next_row(&mut self.summary)?,
            };
            let Some(row) = row else {
                return Ok(None);
            };
            if self.deleted.admits(&row.key, &row.value) {
                self.summary.rows += 1;
                return Ok(Some(row));
            }
            if self.deleted.has_missed_tombstones() {
                return Err(invalid(
                    "some rows are those of deleted etcd keys, and the tombstones that name them \
                     do not come first: copy the keys with `catena export`, or scan the whole \
                     namespace in key order",
                ));
            }
        }
    }

    /// Returns the number of rows read so far.
    pub(super) const fn count(&self) -> u64 {
        self.summary.rows
    }

    /// Validates all remaining rows, adds them to `room`, and returns the summary of the input.
    pub(super) fn check(mut self, room: &mut Room) -> io::Result<Summary> {
        let mut matcher = None;
        while let Some(row) = self.next_row()? {
            room.add(&row.key, row.key.len() + row.value.len());
            let summary = &mut self.summary;
            let matcher =
                matcher.get_or_insert_with(|| Matcher::new([summary.seal().unwrap_or_default()]));
            match matcher.check(&row.key, &row.value, &mut summary.incomplete) {
                Role::Element { .. } | Role::Garbage => continue,
                Role::Plain | Role::Header(_) => summary.keys += 1,
            }
            if summary.cluster_id.is_none() && may_be_header(&row.value) {
                let why = "the input seems to have Redis collections, which become strings in \
                           another cluster: copy them with `catena export`";
                summary.warn(Warning::Collections, || why.into());
            }
            if row.is_short_lived() {
                self.summary.short_lived.add(Claim::RedisLock, &row.key);
            } else if let Some(claim) = row.claim() {
                self.summary.claims.add(claim, &row.key);
            }
        }
        matcher
            .unwrap_or_default()
            .close(None, &mut self.summary.incomplete);
        Ok(self.summary)
    }
}

/// Returns the error for an input that starts with neither a JSON object nor a CSV header.
fn unrecognized(start: &[u8]) -> io::Error {
    let mut lines = start.split(|byte| is_line_end(*byte));
    if lines.any(|line| line.trim_ascii_start().starts_with(b"{\"")) {
        return invalid(
            "text such as a comment or a code fence precedes the first JSON object: remove it",
        );
    }
    let separator = if start.contains(&b'\t') { "\\t" } else { "," };
    invalid(format!(
        "line 1 is not a JSON object, and there is no CSV header with `key` and `value`; to add \
         one, as MySQL's INTO OUTFILE needs, pipe in `(printf 'key{separator}value\\n'; cat FILE)`"
    ))
}

#[cfg(test)]
mod tests {
    use catena_input::limits::IMPORT;

    use super::*;
    use crate::commands::data::dump::{FORMAT, RowChecksum};

    const JSON: &str = "{\"key\":\"a\",\"value\":\"1\",\"version\":3}\n\
                        {\"key\":\"b\",\"value\":\"x,\\\"ä\\\"\\r\\n\",\"version\":4,\"ttl_ms\":5000}\n";

    fn export() -> String {
        let mut checksum = RowChecksum::default();
        JSON.lines().for_each(|line| checksum.add(line.as_bytes()));
        let last = serde_json::to_string(&checksum.trailer()).expect("JSON");
        format!("{{\"catena_export\":{FORMAT},\"cluster_id\":\"c\"}}\n{JSON}{last}\n")
    }

    fn read(input: impl Read) -> Result<Vec<Row>, String> {
        let mut rows = Rows::new(input, IMPORT, None).map_err(|why| why.to_string())?;
        let all: io::Result<_> = std::iter::from_fn(|| rows.next_row().transpose()).collect();
        all.map_err(|why| why.to_string())
    }

    #[test]
    fn every_format_gives_the_same_rows() {
        let expected = vec![
            Row::new("a".into(), "1".into(), None).expect("valid"),
            Row::new(
                "b".into(),
                "x,\"ä\"\r\n".into(),
                Some(Duration::from_secs(5)),
            )
            .expect("valid"),
        ];
        let quoted = "\"x,\"\"ä\"\"\r\n\"";
        for text in [
            export(),
            export().replace('\n', "\r\n"),
            export().replace('\n', "\r"),
            format!("\u{feff}\n{}\n", export().replace('\n', " \n\n")),
            export().replace(r#""key":"a","value":"1""#, r#""value": "1", "key": "a""#),
            export().replace('ä', "\\u00e4"),
            export().replace("\"rows\":2", "\"rows\":2.0"),
            export().replace("\"rows\":2", "\"rows\":\"2\""),
            JSON.to_owned(),
            JSON.replace("\"1\"", "1")
                .replace("\"ttl_ms\":5000", "\"ttl\":\"5s\""),
            format!("key,value,TTL (ms)\na,1,\nb,{quoted},5000.0"),
            format!(
                "\u{feff}Users\r\n\r\n\"TTL\";Value;Key;note\r\n;1;a\r\n;;;\r\n5 s;{quoted};b;x\r\n"
            ),
            format!("key\tvalue\tttl\ra\t1\t\t\rb\t{quoted}\t5s\r"),
        ] {
            assert_eq!(read(text.as_bytes()).as_ref(), Ok(&expected), "{text}");
            let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
            let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert_eq!(read(&utf16[..]).as_ref(), Ok(&expected), "{text}");
            let unmarked = read(&utf16[2..]).expect_err(&text);
            assert!(unmarked.contains("not UTF-8 text"), "{unmarked}");
        }
    }

    /// Returns the rows as `KEY=VALUE` with `|` between them, and the kinds of warnings.
    fn pairs(text: &str) -> (String, Vec<Warning>) {
        let show = |row: &Row| [&row.key[..], &row.value[..]].join(&b'=');
        let rows: Vec<_> = read(text.as_bytes())
            .expect(text)
            .iter()
            .map(show)
            .collect();
        let summary = Rows::new(text.as_bytes(), IMPORT, None)
            .and_then(|rows| rows.check(&mut Room::default()));
        let warnings = summary.expect(text).warnings.into_keys().collect();
        (String::from_utf8(rows.join(&b'|')).expect(text), warnings)
    }

    #[test]
    fn each_of_several_joined_files_has_its_own_header() {
        for (first, second) in [
            ("key,value\na,1\n", "key,value\nb,2\n"),
            ("key,value\r\na,1\r\n", "\"Key\",\"Value\"\r\nb,2\r\n"),
            ("key,value\na,1\n", "value,key,ttl\n2,b,5s\n"),
            ("key,value\na,1\n", "id,key,value\n7,b,2\n"),
            ("id,key,value\n6,a,1\n", "id,key,value\n7,b,2\n"),
            ("key, value\na, 1\n", "key,value\nkey,value\nb,2\n"),
        ] {
            for (delimiter, bom) in [(",", ""), (",", "\u{feff}"), ("\t", "\u{feff}"), (";", "")] {
                let text = format!("{bom}{first}{bom}{second}").replace(',', delimiter);
                let (rows, warnings) = pairs(&text);
                assert_eq!(rows, "a=1|b=2", "{text}");
                assert!(warnings.contains(&Warning::Header), "{text}");
            }
        }
        assert_eq!(pairs("key,value\na,1\n\u{feff}b,2").0, "a=1|b=2");
    }

    #[test]
    fn spaces_around_quotes_are_not_data() {
        for (text, expected) in [
            ("key,value\n\"a\", \"1\"\n", "a=1"),
            ("key,value\n \"a\" ,\t\" 1,\"\"2\" \n", "a= 1,\"2"),
            ("key;value\na; \"1\"", "a=1"),
            ("\"key\", \"value\"\n\"a\", 1\nb, \"x\ny \"", "a=1|b=x\ny "),
            ("key, value\na, \" 1\"", "a= 1"),
            ("\"key\",\" value\"\n\"a\",\" 1\"", "a=1"),
        ] {
            assert_eq!(pairs(text), (expected.into(), vec![Warning::Padding]));
        }
    }

    #[test]
    fn rows_that_resemble_a_mistake_are_read_as_written() {
        let etcd = |key, value| format!(r#"{{"key":{key},"mod_revision":2,"value":{value}}}"#);
        let (word, path) = (etcd("\"dGVz\"", "\"true\""), etcd("\"/a\"", "\"1\""));
        for (text, expected, warnings) in [
            ("key,value\na, 1 ", "a= 1 ", &[][..]),
            ("key,value\na, \"so\" it is", "a= \"so\" it is", &[]),
            (
                "key,value\na, \"5\nb,2",
                "a= \"5|b=2",
                &[Warning::OpenQuote],
            ),
            ("key,value\n\"\u{feff}a\",1", "\u{feff}a=1", &[]),
            ("key|value\n-|-\n--|--", "-=-|--=--", &[]),
            ("key,value\n---,", "---=", &[]),
            ("key,value\n#fff,white", "#fff=white", &[Warning::Comment]),
            ("key,value\n\"# a\",C:\\tmp", "# a=C:\\tmp", &[]),
            ("key\tvalue\na\tC:\\tmp", "a=C:\\tmp", &[Warning::Backslash]),
            ("key\tvalue\na\t\"1\n2\"", "a=1\n2", &[Warning::Quotes]),
            (
                r#"{"key":"a","flags":0,"value":"true"}"#,
                "a=true",
                &[Warning::Ignored],
            ),
            (
                "key,value,ttl\nkey,value,",
                "key=value",
                &[Warning::RowLikeHeader],
            ),
            ("| key | value |\n| a | 1 |", "a=1", &[Warning::Padding]),
            ("key,value,\"a\nb\"\na,1,x", "a=1", &[Warning::Ignored]),
            (
                "id,key,value\n7,key,value",
                "key=value",
                &[Warning::Ignored, Warning::RowLikeHeader],
            ),
            (r#"{"key":"Zm9v","value":"YmFy"}"#, "Zm9v=YmFy", &[]),
            (
                &etcd("\"user\"", "\"true\""),
                "user=true",
                &[Warning::Ignored],
            ),
            (
                &format!("{word}\n{path}"),
                "dGVz=true|/a=1",
                &[Warning::Ignored],
            ),
            (
                &etcd(r#"{"base64":"Zm9v"}"#, r#"{"base64":"YmFy"}"#),
                "foo=bar",
                &[Warning::Ignored],
            ),
        ] {
            assert_eq!(pairs(text), (expected.into(), warnings.to_vec()), "{text}");
        }
    }

    #[test]
    fn tables_and_files_of_other_tools_are_refused_by_name() {
        for (text, cause) in [
            (
                "| key | value |\n|-----|---|\n| a | 1 |",
                "line 2: the header is underlined",
            ),
            (
                "key|value\r\n:-|-:\r\na|1",
                "line 2: the header is underlined",
            ),
            ("|key|value|\n|-|-|\n|a|1|", "Markdown"),
            (" key | value\n-----+------\n a | 1", "text table"),
            ("key,value\n---,-----\na,1", "text table"),
            (
                "key,value\na,1key,value\nb,2",
                "line 2: a header follows a row",
            ),
            (
                "key,value\na,\"1\"\u{feff}key,value\n",
                "without a line end",
            ),
            (
                "key,value\na,1\nkey\tvalue\n",
                "line 3: this is a header with another",
            ),
            ("key,value\n\"key\";\"value\"\n", "another separator"),
            (
                "A,\nkey,value\na,1\nB,\nkey,value\n",
                "line 5: this is the header",
            ),
            ("key,value\na,1\n\u{feff}B,\nkey,value\n", "title"),
            (
                r#"{"key":"Zm9v","create_revision":2,"value":"YmFy"}"#,
                "from etcd",
            ),
            (
                r#"{"key":"AAE=","mod_revision":2,"value":"YmFy"}"#,
                "from etcd",
            ),
            (r#"{"key":"Zm9v","mod_revision":2}"#, "from etcd"),
            (
                r#"{"header":{"revision":2},"kvs":[{"key":"Zm9v"}]}"#,
                "from etcd",
            ),
            (r#"{"key":"a","flags":0,"value":"YmFy"}"#, "from Consul"),
            (r#"{"Key":"a","Flags":0,"Value":null}"#, "from Consul"),
            (
                "key\tvalue\na\t\"To be\nb\t1\nc\t12\"\n",
                "line 2: a quote would join",
            ),
            (
                "key,value\n# old, unused\na,1\n",
                "line 2: this looks like a comment",
            ),
            (&export().repeat(2), "line 5: another export starts"),
            (
                &format!("{JSON}{}", export()),
                "line 3: another export starts",
            ),
        ] {
            let why = read(text.as_bytes()).expect_err(text);
            assert!(why.contains(cause), "{text}: {why}");
        }
    }

    #[test]
    fn each_escaping_is_read_as_its_writers_mean_it() {
        let read = |escaping, rows: &str| {
            let text = format!("key\tvalue\tttl\n{rows}");
            let mut rows = Rows::new(text.as_bytes(), IMPORT, Some(escaping))?;
            let all = std::iter::from_fn(|| rows.next_row().transpose());
            let values: io::Result<Vec<_>> = all.map(|row| Ok(row?.value)).collect();
            assert!(rows.summary.warnings.is_empty(), "{text}");
            values
        };
        for (escaping, rows, values) in [
            (
                Escaping::None,
                "a\t\"x\n# b\t\\n\"\n",
                &["\"x", "\\n\""][..],
            ),
            (Escaping::Quotes, "a\t\"x\t\nb\t\\n\"\t\n", &["x\t\nb\t\\n"]),
            (
                Escaping::Backslash,
                "a\t1\\n\\\\t\"\t\\N\n\\.\n",
                &["1\n\\t\""],
            ),
            (Escaping::Backslash, "a\t\\101\\x42\\0\\Nx", &["AB\0Nx"]),
            (
                Escaping::Backslash,
                "a\t1\\\n2\\\t3\nb\t4",
                &["1\n2\t3", "4"],
            ),
        ] {
            assert_eq!(read(escaping, rows).expect(rows), values, "{rows}");
        }
        let null = read(Escaping::Backslash, "a\t\\N\n").expect_err("NULL is no value");
        assert!(null.to_string().contains("`value` is NULL"), "{null}");
    }

    #[test]
    fn a_truncated_or_changed_export_is_refused() {
        let intact = export().into_bytes();
        let checksummed = intact
            .iter()
            .position(|byte| *byte == b'\n')
            .expect("a header");
        for at in 0..intact.len() - 1 {
            assert!(read(&intact[..at]).is_err(), "ends at {at}");
            assert!(read(&intact[at + 1..]).is_err(), "starts at {at}");
            let mut changed = intact.clone();
            changed[at] ^= 1;
            assert!(at < checksummed || read(&changed[..]).is_err(), "byte {at}");
        }
        assert!(read(&intact.repeat(2)[..]).is_err());
    }

    #[test]
    fn errors_name_the_location_and_the_cause() {
        for (text, cause) in [
            ("", "empty"),
            ("a,1\n", "printf 'key,value\\n'"),
            ("a\t1,2\n", "printf 'key\\tvalue\\n'"),
            ("key,value\n\"a\",\"1\\\"2\"\n", "--escaping enclosed"),
            ("key,value\n\"a\",\"1\\\"\"\n", "--escaping enclosed"),
            ("key,value\n\"a\",\"1\\\",2\"\n", "--escaping enclosed"),
            ("key\tvalue\na\t1\\\n2\n", "--escaping backslash"),
            ("key,value\na\\\nb,1\n", "--escaping backslash"),
            ("key,value\na,1\\,2\n", "--escaping backslash"),
            ("# users\n{\"key\":\"a\",\"value\":\"1\"}", "a comment"),
            (
                "```csv\nkey,value\na,1\n```\n",
                "line 4: this is a Markdown code fence",
            ),
            ("key,value,key\n", "twice"),
            ("key,value\na,1,5\n", "line 2: it has 3 fields"),
            ("key,value\na\n", "no `value`"),
            ("key,value\n,1\n", "the key has 0 bytes"),
            ("key,value\na,\"1\nb,2\n", "line 2: a quote is never closed"),
            (
                "key,value\ra,\"1\"2\r",
                "line 2: text follows a closing quote",
            ),
            ("key,value,ttl_ms\na,1,0\n", "leave the field empty"),
            ("[{\"key\":\"a\",\"value\":\"1\"}]", "not an array"),
            ("\n{\"key\":\"a\"}", "line 2: `value` is missing"),
            ("{\"key\":\"a\",\"value\":1.50}", "in quotes"),
            (
                "{\"op\":\"append\",\"key\":\"a\",\"value\":\"1\"}",
                "catena batch",
            ),
            (
                "{\"key\":\"a\",\"value\":\"1\",\"ttl\":\"200y\"}",
                "100 years",
            ),
        ] {
            let why = read(text.as_bytes()).expect_err(text);
            assert!(why.contains(cause), "{text}: {why}");
        }
    }

    #[test]
    fn an_endless_row_is_refused() {
        for start in ["{\"key\":\"", "key,value\na,\""] {
            let why = read(start.as_bytes().chain(io::repeat(b'x'))).expect_err(start);
            assert!(why.contains("too long"), "{why}");
        }
    }
}
