//! The parser of the flat JSON objects that `catena batch` and `catena import` read.
//!
//! Parsing stops at the first nested value, so an object takes no more memory than its text.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use catena_input::quantity;
use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::cli::arguments::{self, Ttl};

/// The names of all fields that an input line may have. The values of other fields are skipped.
const NAMES: [&str; 17] = [
    "op",
    "key",
    "value",
    "version",
    "absent",
    "present",
    "by",
    "ttl",
    "ttl_ms",
    "shard",
    "seq",
    "lag_ms",
    "catena_export",
    "cluster_id",
    "partial",
    "rows",
    "crc32",
];
/// The further fields of an operation of a batch. An import skips them like any unknown field.
const RANGE_NAMES: [&str; 3] = ["prefix", "from", "to"];
const ARRAY_ADVICE: &str = "write one object per line, not an array; `jq -c '.[]'` converts it";
const BYTES_FORM: &str = "a string in quotes, or {\"base64\":\"…\"}";
/// Floats up to this magnitude represent whole numbers exactly.
const EXACT_FLOAT_MAX: f64 = (1u64 << 53) as f64;

/// Another store, whose export has base64 in plain strings.
#[derive(Clone, Copy, Debug)]
pub(super) enum Exporter {
    Etcd,
    Consul,
}

impl Exporter {
    /// Returns the store whose rows or responses have a field of this name.
    fn of_field(name: &str) -> Option<Self> {
        match name {
            "create_revision" | "mod_revision" | "kvs" => Some(Self::Etcd),
            "flags" | "Flags" | "ModifyIndex" => Some(Self::Consul),
            _ => None,
        }
    }
}

#[derive(Debug)]
enum Field {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    Base64(String),
}

/// A parsed JSON object. Each typed accessor removes the field that it returns, and treats `null`
/// as absent.
#[derive(Debug, Default)]
pub(super) struct Object {
    fields: BTreeMap<&'static str, Field>,
    /// The first field name that is not in [`NAMES`].
    unknown: Option<String>,
    exporter: Option<Exporter>,
}

impl Object {
    /// Returns true if the field is present and not `null`.
    pub(super) fn has(&self, name: &str) -> bool {
        !matches!(self.fields.get(name), None | Some(Field::Null))
    }

    /// Returns true if the field is written as `null`.
    pub(super) fn is_null(&self, name: &str) -> bool {
        matches!(self.fields.get(name), Some(Field::Null))
    }

    /// Returns a field that is a string, without removing it.
    pub(super) fn string(&self, name: &str) -> Option<&str> {
        match self.fields.get(name)? {
            Field::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the store that the object's further fields point to.
    pub(super) const fn exporter(&self) -> Option<Exporter> {
        self.exporter
    }

    /// Returns the first field name that is not in [`NAMES`].
    pub(super) fn unknown(&self) -> Option<&str> {
        self.unknown.as_deref()
    }

    /// Returns the name of a field that is unknown or that no accessor has removed, if there is
    /// one.
    pub(super) fn unused(&self) -> Option<&str> {
        self.unknown()
            .or_else(|| self.fields.keys().next().copied())
    }

    fn take(&mut self, name: &str) -> Option<Field> {
        let field = self.fields.remove(name);
        field.filter(|field| !matches!(field, Field::Null))
    }

    /// Removes a field and returns it as text. It may be a string or a number.
    pub(super) fn text(&mut self, name: &str) -> Result<Option<String>, String> {
        Ok(match self.take(name) {
            None => None,
            Some(Field::Text(text)) => Some(text),
            Some(Field::Integer(number)) => Some(number.to_string()),
            Some(Field::Float(number)) if number.abs() <= EXACT_FLOAT_MAX => {
                Some(number.to_string())
            }
            Some(_) => return Err(format!("`{name}` must be a string or a 64-bit number")),
        })
    }

    /// Removes a field and returns it as an integer. It may be written with or without quotes.
    pub(super) fn integer<T: std::str::FromStr>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, String> {
        let parse = |text: String| {
            let number = text.trim().parse();
            number.map_err(|_| format!("`{name}` is not a whole number in its range"))
        };
        self.text(name)?.map(parse).transpose()
    }

    /// Removes a field and returns it as a boolean.
    pub(super) fn flag(&mut self, name: &str) -> Result<Option<bool>, String> {
        match self.take(name) {
            None => Ok(None),
            Some(Field::Bool(flag)) => Ok(Some(flag)),
            Some(_) => Err(format!("`{name}` must be true or false, without quotes")),
        }
    }

    /// Removes a key or value field and returns its bytes. An integer stands for its decimal
    /// digits; a fraction is rejected, because parsing has lost its original spelling.
    pub(super) fn bytes(&mut self, name: &str) -> Result<Option<Bytes>, String> {
        Ok(Some(match self.take(name) {
            None => return Ok(None),
            Some(Field::Text(text)) => text.into(),
            Some(Field::Integer(number)) => number.to_string().into(),
            Some(Field::Base64(text)) => {
                let digits = text.trim_end_matches('=');
                let decoded = STANDARD_NO_PAD.decode(digits);
                let decoded = decoded.or_else(|why| URL_SAFE_NO_PAD.decode(digits).or(Err(why)));
                let decoded = decoded.map_err(|why| format!("`{name}` is not valid base64: {why}"));
                decoded?.into()
            }
            Some(_) => return Err(format!("`{name}` must be {BYTES_FORM}")),
        }))
    }

    /// Removes a key or value field and returns its bytes. Fails if the field is missing or `null`.
    pub(super) fn required_bytes(&mut self, name: &str) -> Result<Bytes, String> {
        self.bytes(name)?
            .ok_or_else(|| format!("`{name}` is missing or null"))
    }

    /// Removes the fields `ttl` and `ttl_ms`, and returns the TTL that one of them gives.
    pub(super) fn ttl(&mut self) -> Result<Option<Ttl>, String> {
        ttl(
            self.text("ttl")?.as_deref(),
            self.text("ttl_ms")?.as_deref(),
        )
    }
}

/// Parses a TTL that is given as a duration or as milliseconds, which may be zero.
pub(super) fn ttl(ttl: Option<&str>, ttl_ms: Option<&str>) -> Result<Option<Ttl>, String> {
    let parsed = match (ttl, ttl_ms) {
        (None, None) => return Ok(None),
        (Some(text), None) => arguments::ttl(text).map_err(|why| format!("`ttl`: {why}"))?,
        (None, Some(text)) => {
            let ms = quantity::milliseconds(text).map_err(|why| format!("`ttl_ms`: {why}"))?;
            Ttl(Some(Duration::from_millis(ms)))
        }
        (Some(_), Some(_)) => return Err("`ttl` and `ttl_ms` are both set: keep one".into()),
    };
    Ok(Some(parsed))
}

/// Returns the message of a JSON error without its line number. The caller adds the line number
/// within the entire input.
pub(super) fn describe(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let cause = text
        .rsplit_once(" at line ")
        .map_or(&*text, |(cause, _)| cause);
    if error.is_data() {
        cause.to_owned()
    } else {
        format!(
            "{cause} at column {}: write one JSON object per line",
            error.column()
        )
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ObjectVisitor(&[]))
    }
}

/// Reads the fields of [`NAMES`], and these further ones.
struct ObjectVisitor(&'static [&'static str]);

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = Object;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("one JSON object per line")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, _: A) -> Result<Object, A::Error> {
        Err(de::Error::custom(ARRAY_ADVICE))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Object, A::Error> {
        let mut object = Object::default();
        while let Some(written) = map.next_key::<String>()? {
            let mut names = NAMES.iter().chain(self.0).copied();
            let Some(name) = names.find(|name| name.eq_ignore_ascii_case(&written)) else {
                map.next_value::<IgnoredAny>()?;
                object.exporter = object.exporter.or(Exporter::of_field(&written));
                object
                    .unknown
                    .get_or_insert_with(|| written.chars().take(64).collect());
                continue;
            };
            let field = map.next_value_seed(FieldVisitor(name))?;
            if object.fields.insert(name, field).is_some() {
                return Err(de::Error::duplicate_field(name));
            }
        }
        Ok(object)
    }
}

/// An operation of a batch: an object, or an array of `op` and the values of its fields.
#[derive(Debug)]
pub(super) struct Operation(pub(super) Object);

/// Returns the fields of an operation in the order in which an array has them.
fn positions(op: &str) -> Option<&'static [&'static str]> {
    Some(match op {
        "expect" => &["key", "version", "value", "absent", "present"],
        "no_other_keys" => &["from", "to"],
        "put" => &["key", "value", "ttl"],
        "del" | "delete" | "get" => &["key"],
        "incr" => &["key", "by"],
        "append" => &["key", "value"],
        "ttl" => &["key", "ttl"],
        "else" => &[],
        _ => return None,
    })
}

impl<'de> Deserialize<'de> for Operation {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OperationVisitor).map(Self)
    }
}

struct OperationVisitor;

impl<'de> Visitor<'de> for OperationVisitor {
    type Value = Object;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ObjectVisitor(&[]).expecting(f)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Object, A::Error> {
        // An array that starts with anything but a string is probably a list of operations.
        let Ok(Some(op)) = values.next_element::<String>() else {
            return Err(de::Error::custom(ARRAY_ADVICE));
        };
        let names = positions(&op.trim().to_lowercase());
        let mut object = Object::default();
        for &name in names.unwrap_or_default() {
            let Some(field) = values.next_element_seed(FieldVisitor(name))? else {
                break;
            };
            object.fields.insert(name, field);
        }
        // The caller reports an unknown `op`.
        while values.next_element::<IgnoredAny>()?.is_some() {
            if let Some(names) = names {
                let form = [&["op"], names].concat().join(", ");
                let why = format!("the array has too many values: `{op:.64}` takes [{form}]");
                return Err(de::Error::custom(why));
            }
        }
        object.fields.insert("op", Field::Text(op));
        Ok(object)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Object, A::Error> {
        ObjectVisitor(&RANGE_NAMES).visit_map(map)
    }
}

/// The serde visitor for one field's value. It holds the field's name for error messages.
struct FieldVisitor(&'static str);

impl<'de> DeserializeSeed<'de> for FieldVisitor {
    type Value = Field;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Field, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldVisitor {
    type Value = Field;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            name @ ("key" | "value") => write!(f, "`{name}` to be {BYTES_FORM}"),
            name => write!(f, "`{name}` to be a single value"),
        }
    }

    fn visit_unit<E>(self) -> Result<Field, E> {
        Ok(Field::Null)
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Field, E> {
        Ok(Field::Bool(flag))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Field, E> {
        Ok(Field::Integer(number.into()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Field, E> {
        Ok(Field::Integer(number.into()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Field, E> {
        Ok(Field::Float(number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Field, E> {
        Ok(Field::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, _: A) -> Result<Field, A::Error> {
        Err(de::Error::invalid_type(
            de::Unexpected::Other("array"),
            &self,
        ))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Field, A::Error> {
        let mut base64 = None;
        while let Some(name) = map.next_key::<String>()? {
            if name != "base64" {
                map.next_value::<IgnoredAny>()?;
            } else if base64.replace(map.next_value()?).is_some() {
                return Err(de::Error::duplicate_field("base64"));
            }
        }
        let object = de::Unexpected::Other("object");
        base64
            .map(Field::Base64)
            .ok_or_else(|| de::Error::invalid_type(object, &self))
    }
}
