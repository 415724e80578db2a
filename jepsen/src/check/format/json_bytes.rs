//! Keys and values in JSON: a string, or `{"base64":"…"}` for bytes that are not UTF-8.
//!
//! All of Catena's JSON output uses this form. The encoding is the standard alphabet with padding
//! (RFC 4648, section 4), and only its canonical form is accepted.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

/// Converts bytes to their JSON form.
#[must_use]
pub(in crate::check) fn to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => Value::String(text.to_owned()),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    }
}

/// Converts a JSON form to bytes; a number stands for its decimal digits. Returns `None` for any
/// other value.
#[must_use]
pub(in crate::check) fn from_json(value: &Value) -> Option<Bytes> {
    match value {
        Value::String(text) => Some(Bytes::copy_from_slice(text.as_bytes())),
        Value::Number(number) => Some(Bytes::from(number.to_string())),
        Value::Object(fields) if fields.len() == 1 => match fields.get("base64") {
            Some(Value::String(text)) => STANDARD.decode(text).ok().map(Bytes::from),
            _ => None,
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(text: &str) -> Option<Bytes> {
        from_json(&json!({ "base64": text }))
    }

    #[test]
    fn only_canonical_base64_is_accepted() {
        for (plain, coded) in [
            ("", ""),
            ("f", "Zg=="),
            ("fo", "Zm8="),
            ("foo", "Zm9v"),
            ("foob", "Zm9vYg=="),
            ("fooba", "Zm9vYmE="),
            ("foobar", "Zm9vYmFy"),
        ] {
            assert_eq!(decode(coded).as_deref(), Some(plain.as_bytes()));
        }
        for bad in ["Z", "Zg", "Zh==", "Z===", "Zm9v====", "Zm9-"] {
            assert_eq!(decode(bad), None, "{bad}");
        }
    }

    #[test]
    fn non_utf8_bytes_round_trip() {
        let bytes = Bytes::from_static(&[0xff, 0x00, 0x80]);
        assert_eq!(to_json(&bytes), json!({ "base64": "/wCA" }));
        assert_eq!(from_json(&to_json(&bytes)), Some(bytes));
        assert_eq!(from_json(&json!(7)), Some(Bytes::from_static(b"7")));
        assert_eq!(from_json(&json!({"base64": "Zg==", "more": 1})), None);
    }
}
