//! Parsing of `NAME=VALUE` arguments into settings.

use catena_proto::settings::{SETTINGS, Setting, names};

use crate::cli::exit::{Exit, Failure};

/// A setting and its requested value.
pub(crate) type Assignment = (&'static Setting, u64);

const HELP: &str = "write NAME VALUE or NAME=VALUE, such as lease_ms=800, lease_ms=2s or \
                    log_retained_bytes=2GiB";

/// Looks up a setting, or fails with status 3.
pub(crate) fn named(what: &str, name: &str) -> Result<&'static Setting, Failure> {
    Setting::named(name).ok_or_else(|| {
        let why = format!("unknown setting `{name}`");
        let help = format!("the settings are {}", names());
        Failure::new(Exit::NotFound, "not_found", what, why, help)
    })
}

/// Parses a single `NAME VALUE`, or any number of `NAME=VALUE`.
pub(crate) fn assignments(what: &str, words: &[String]) -> Result<Vec<Assignment>, Failure> {
    let usage = |why: String| Failure::usage(what, why, HELP);
    let pairs: Vec<(&str, &str)> = match words {
        [name, value] if !name.contains('=') && !value.contains('=') => vec![(name, value)],
        words => {
            let lacks_value = |word: &'_ String| word.split_once('=').is_none();
            if let Some(word) = words.iter().find(|word| lacks_value(word)) {
                return Err(usage(format!("`{word}` is not NAME=VALUE")));
            }
            words.iter().filter_map(|w| w.split_once('=')).collect()
        }
    };
    let mut found: Vec<Assignment> = Vec::with_capacity(SETTINGS.len());
    for (name, text) in pairs {
        let setting = named(what, name)?;
        if found.iter().any(|(other, _)| other.name == name) {
            return Err(usage(format!("{name} is given twice")));
        }
        let value = crate::config::schema::setting_value(setting.unit, text)
            .map_err(|why| usage(format!("{name}: {why}")))?;
        found.push((setting, value));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Vec<(&'static str, u64)>, u8> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let found = assignments("settings set", &words);
        found
            .map(|all| all.iter().map(|(s, v)| (s.name, *v)).collect())
            .map_err(|failure| failure.status)
    }

    #[test]
    fn both_forms_and_units_are_read() {
        assert_eq!(read("lease_ms 800"), Ok(vec![("lease_ms", 800)]));
        assert_eq!(
            read("lease_ms=2s log_retained_bytes=2GiB"),
            Ok(vec![("lease_ms", 2_000), ("log_retained_bytes", 2 << 30)])
        );
    }

    #[test]
    fn malformed_value_is_a_usage_error_and_unknown_name_is_not_found() {
        for line in [
            "lease_ms",
            "lease_ms=",
            "lease_ms=-1",
            "lease_ms=1GiB",
            "lease_ms=1 lease_ms=2",
            "lease_ms=99999999999999999999",
            "log_retained_bytes=9999999999TiB",
            "lease_ms 1 2",
        ] {
            assert_eq!(read(line), Err(2), "{line}");
        }
        assert_eq!(read("leese_ms=1"), Err(3));
    }
}
