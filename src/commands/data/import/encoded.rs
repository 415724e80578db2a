//! Recognizes the rows that etcd and Consul export, which hold base64 in plain strings.
//!
//! A user may have decoded them and kept the other fields, and a word such as `user` is valid base64
//! too. So the verdict rests on all rows, and nothing is decoded on a guess.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::commands::data::object::{Exporter, Object};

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
