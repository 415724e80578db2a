//! Parsers of command-line values: durations, TTLs, paths, hex and consistency levels.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Consistency, Seq};
pub(crate) use catena_input::address::parse as address;
pub(crate) use catena_input::quantity::duration;
use catena_resp::database_prefix;
use clap::builder::{PathBufValueParser, TypedValueParser};

/// A key's time to live; `None` means that it never expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ttl(pub(crate) Option<Duration>);

/// Parses the number of a Redis database that Catena has.
pub(crate) fn redis_database(text: &str) -> Result<u32, String> {
    let number = text.parse().ok();
    let number = number.filter(|number| database_prefix(*number).is_some());
    number.ok_or_else(|| "Catena has the databases 0 to 15".into())
}

/// Parses a duration or `never`.
pub(crate) fn ttl(text: &str) -> Result<Ttl, String> {
    if text.trim().eq_ignore_ascii_case("never") {
        return Ok(Ttl(None));
    }
    duration(text).map(|ttl| Ttl(Some(ttl)))
}

/// Parses the value of a `--limit` that is optional.
pub(crate) fn limit(text: &str) -> Result<u64, &'static str> {
    let count = text.parse().ok().filter(|count| *count > 0);
    count.ok_or("expected a whole number of at least 1; omit the flag for no limit")
}

/// Parses a path, and expands `~` and variables in it.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| resolve_path(&path))
}

/// Expands `~` and variables in a path.
pub(crate) fn resolve_path(path: &Path) -> Result<PathBuf, String> {
    let resolved = catena_input::path::resolve(path)?;
    if let Some(warning) = resolved.warning {
        crate::cli::output::note(&format!("warning: {warning}\n"));
    }
    Ok(resolved.path)
}

/// Parses the URL or the directory of a store, and returns a URL. The directory may be relative.
pub(crate) fn store(text: &str) -> Result<String, String> {
    if text.contains("://") {
        return catena_input::path::store_url(text);
    }
    let dir = std::path::absolute(resolve_path(Path::new(text))?);
    catena_input::path::store_url(&dir.map_err(|why| why.to_string())?.to_string_lossy())
}

/// Parses `linearizable`, `stale[=MAX_LAG_MS]` or `seen=VERSION`.
pub(crate) fn consistency(text: &str) -> Result<Consistency, String> {
    match text.split_once('=') {
        None if text == "linearizable" => Ok(Consistency::Linearizable),
        None if text == "stale" => Ok(Consistency::Stale { lag_ms_max: None }),
        Some(("stale", lag)) => {
            catena_input::quantity::milliseconds(lag).map(|ms| Consistency::Stale {
                lag_ms_max: Some(ms),
            })
        }
        Some(("seen", version)) => version
            .parse()
            .map(|version| Consistency::AtLeast(Seq::new(version)))
            .map_err(|_| {
                "expected a version returned by a write or read in the key's shard, such as seen=17"
                    .into()
            }),
        _ => Err("expected linearizable, stale, stale=MAX_LAG_MS or seen=VERSION".into()),
    }
}

/// Parses pairs of hex digits.
pub(crate) fn hex(text: &str) -> Result<Bytes, String> {
    let digits = text.as_bytes();
    if !digits.len().is_multiple_of(2) || !digits.iter().all(u8::is_ascii_hexdigit) {
        return Err("expected pairs of hex digits, such as 00ff".into());
    }
    let digit = |d: u8| (d as char).to_digit(16).and_then(|d| u8::try_from(d).ok());
    let pairs = digits.as_chunks().0.iter();
    let bytes: Option<Vec<u8>> = pairs
        .map(|&[high, low]| Some(digit(high)? << 4 | digit(low)?))
        .collect();
    bytes.map(Bytes::from).ok_or_else(|| "invalid hex".into())
}

/// Formats bytes as pairs of hex digits.
pub(crate) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_round_trips_and_rejects_invalid_input() {
        assert_eq!(hex("00fF").map(|b| to_hex(&b)), Ok("00ff".into()));
        for bad in ["0", "0g", "+1", "é"] {
            assert!(hex(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn consistency_has_four_forms() {
        assert_eq!(
            consistency("stale=7"),
            Ok(Consistency::Stale {
                lag_ms_max: Some(7)
            })
        );
        assert_eq!(
            consistency("stale"),
            Ok(Consistency::Stale { lag_ms_max: None })
        );
        let seen = consistency("seen=17");
        assert_eq!(seen, Ok(Consistency::AtLeast(Seq::new(17))));
        assert!(consistency("seen").is_err());
        assert!(consistency("strong").is_err());
        assert!(consistency("stale=").is_err());
    }
}
