//! Infrastructure shared by all commands: global flags, argument parsers, output and exit statuses.
//!
//! This module must not import any command.

pub(crate) mod arguments;
pub(crate) mod atomic_file;
pub(crate) mod change_flags;
pub(crate) mod exit;
pub(crate) mod output;
pub(crate) mod runtime;

use std::ffi::OsString;
use std::time::Duration;

use exit::Failure;
use output::Format;

const HEADING: &str = "Global options";

/// Flags that every command accepts.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Global {
    /// Comma-separated HOST:PORT addresses of any nodes or masters; the others are discovered
    #[arg(
        long,
        global = true,
        env = "CATENA_ENDPOINTS",
        hide_env_values = true,
        value_name = "LIST",
 help_heading = HEADING
    )]
    endpoints: Option<String>,
    /// Format of results and errors
    #[arg(long, global = true, value_enum, default_value_t, value_name = "FORMAT", help_heading = HEADING)]
    pub(crate) output: Format,
    /// Timeout of each operation, such as 500ms or 5s
    #[arg(long, global = true, default_value = "5s", value_name = "DURATION",
          value_parser = arguments::duration, help_heading = HEADING)]
    pub(crate) timeout: Duration,
}

impl Global {
    /// Returns the endpoints, or a usage error if there are none or one is invalid.
    ///
    /// They are validated here and not by clap, so that an invalid `CATENA_ENDPOINTS` does not
    /// break commands that need no cluster, such as `catena dev` and `catena version`.
    pub(crate) fn endpoints(&self) -> Result<Vec<String>, Failure> {
        const HELP: &str = "pass --endpoints HOST:PORT,… or set CATENA_ENDPOINTS; \
                            `catena dev` prints the value for a local cluster";
        let list = self.endpoints.as_deref().unwrap_or_default();
        let words = catena_input::address::split_list(list);
        let endpoints = words
            .map(|word| {
                arguments::address(word)
                    .map_err(|why| Failure::usage(format!("endpoint {word:?}"), why, HELP))
            })
            .collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(Failure::usage(
                "finding the cluster",
                "no endpoints are given",
                HELP,
            ));
        }
        Ok(endpoints)
    }
}

/// Finds `--output json` in a command line that clap rejected, so that the error can be JSON too.
pub(crate) fn requested_format(words: impl Iterator<Item = OsString>) -> Format {
    let words: Vec<OsString> = words.collect();
    let is_json = |at: usize, word: &OsString| {
        word == "--output=json"
            || (word == "--output" && words.get(at + 1).is_some_and(|next| next == "json"))
    };
    if words.iter().enumerate().any(|(at, word)| is_json(at, word)) {
        Format::Json
    } else {
        Format::Table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_endpoint_is_validated() {
        let global = |list: &str| Global {
            endpoints: Some(list.into()),
            output: Format::Table,
            timeout: Duration::from_secs(1),
        };
        let found = global("a:1, b:2,").endpoints().expect("two endpoints");
        assert_eq!(found, ["a:1", "b:2"]);
        assert_eq!(global("").endpoints().expect_err("none").status, 2);
        assert_eq!(global("a").endpoints().expect_err("no port").status, 2);
    }

    #[test]
    fn output_format_is_found_in_an_invalid_command_line() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for json in ["catena get --output json", "catena --output=json frob"] {
            assert_eq!(requested_format(words(json).into_iter()), Format::Json);
        }
        assert_eq!(
            requested_format(words("catena get json").into_iter()),
            Format::Table
        );
    }
}
