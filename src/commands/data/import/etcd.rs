//! Recognizes the rows of `etcdctl get -w json`, whose keys and values are base64 in plain strings.
//!
//! A user may have decoded them and kept etcd's other fields, and a word such as `user` is valid
//! base64 too. So the verdict rests on all rows, and nothing is decoded on a guess.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::commands::data::object::Object;

const ADVICE: &str = "this is JSON from etcd, whose keys and values are base64: convert the \
    output of `etcdctl get -w json` with \
    `jq -c '.kvs[] | {key: {base64: .key}, value: {base64: (.value // \"\")}}'`";

/// What the rows with etcd's fields have shown so far.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The line of the first key that is unlikely to be valid base64 by chance.
    encoded_line: Option<u64>,
    /// True if a key or value is not base64.
    is_decoded: bool,
}

impl Evidence {
    /// Examines the object in line `line`. Fails if it is from etcd and cannot be a row.
    pub(super) fn add(&mut self, line: u64, object: &Object) -> Result<(), &'static str> {
        if !object.has_etcd_fields() {
            return Ok(());
        }
        if !object.has("key") {
            return Err(ADVICE);
        }
        let decode = |name| STANDARD.decode(object.string(name)?).ok();
        // etcd omits an empty value.
        let is_value_encoded = !object.has("value") || decode("value").is_some();
        let Some(key) = decode("key").filter(|_| is_value_encoded) else {
            self.is_decoded = true;
            return Ok(());
        };
        let is_text = str::from_utf8(&key).is_ok_and(|key| !key.contains(char::is_control));
        let has_padding = object.string("key").is_some_and(|key| key.ends_with('='));
        if is_text || has_padding {
            self.encoded_line.get_or_insert(line);
        }
        if !object.has("value") && !self.is_decoded {
            return Err(ADVICE);
        }
        Ok(())
    }

    /// Fails if the rows of the entire input are still encoded.
    pub(super) fn verdict(&self) -> Result<(), String> {
        match self.encoded_line {
            Some(line) if !self.is_decoded => Err(format!("line {line}: {ADVICE}")),
            _ => Ok(()),
        }
    }
}
