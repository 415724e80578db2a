//! Infrastructure shared by all commands: global flags, argument parsers, output and exit statuses.
//!
//! This module must not import any command.

pub(crate) mod arguments;
pub(crate) mod atomic_file;
pub(crate) mod change_flags;
pub(crate) mod cluster;
pub(crate) mod connection;
pub(crate) mod exit;
pub(crate) mod output;
pub(crate) mod profiles;
pub(crate) mod runtime;

use std::ffi::OsString;
use std::sync::OnceLock;
use std::time::Duration;

use catena_client::{Client, Connector, Options};
use connection::{Connection, ConnectionArgs};
use exit::Failure;
use output::Format;
use profiles::Profiles;

const HEADING: &str = "Global options";

/// Flags that every command accepts.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Global {
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
    /// Format of results and errors
    #[arg(long, global = true, value_enum, default_value_t, value_name = "FORMAT", help_heading = HEADING)]
    pub(crate) output: Format,
    /// Timeout of each operation, such as 500ms or 5s
    #[arg(long, global = true, default_value = "5s", value_name = "DURATION",
          value_parser = arguments::duration, help_heading = HEADING)]
    pub(crate) timeout: Duration,
    #[arg(skip)]
    loaded: Loaded,
}

/// The results of reading files, kept because a command may connect many times.
#[derive(Clone, Default)]
struct Loaded {
    connection: OnceLock<Result<Connection, Failure>>,
    connector: OnceLock<Result<Connector, Failure>>,
}

impl std::fmt::Debug for Loaded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Loaded").finish_non_exhaustive()
    }
}

impl Global {
    /// Returns the `HOST:PORT` of each endpoint, or a usage error if there are none or one is
    /// invalid. Use them with [`Self::connector`].
    pub(crate) fn endpoints(&self) -> Result<Vec<String>, Failure> {
        self.resolved()?.endpoints()
    }

    /// Returns the TLS settings and credentials, or a usage error. All calls share one connector.
    pub(crate) fn connector(&self) -> Result<Connector, Failure> {
        let connector = &self.loaded.connector;
        connector
            .get_or_init(|| self.resolved()?.connector())
            .clone()
    }

    /// Returns the file with the trusted CAs, if one is set.
    pub(crate) fn ca_file(&self) -> Option<std::path::PathBuf> {
        self.resolved().ok()?.path(profiles::Setting::CaFile).ok()?
    }

    /// Returns the file with the client certificate, if one is set.
    pub(crate) fn cert_file(&self) -> Option<std::path::PathBuf> {
        self.resolved()
            .ok()?
            .path(profiles::Setting::CertFile)
            .ok()?
    }

    /// Returns the file with the key of that certificate, if one is set.
    pub(crate) fn key_file(&self) -> Option<std::path::PathBuf> {
        self.resolved()
            .ok()?
            .path(profiles::Setting::KeyFile)
            .ok()?
    }

    /// Returns the default options of a client, with `--timeout`. They include a session, in which
    /// a write whose response is lost is retried.
    pub(crate) fn options(&self) -> Options {
        Options {
            timeout: self.timeout,
            connect_timeout: self.timeout,
            ..Options::default()
        }
    }

    /// Connects a client to the cluster.
    pub(crate) async fn connect(&self, options: Options) -> Result<Client, Failure> {
        self.connect_with(self.connector()?, options).await
    }

    /// Like [`Self::connect`], with a connector that was derived from [`Self::connector`].
    pub(crate) async fn connect_with(
        &self,
        connector: Connector,
        options: Options,
    ) -> Result<Client, Failure> {
        let builder = Client::builder(self.endpoints()?).connector(connector);
        let client = builder.options(options).connect().await;
        client.map_err(|error| Failure::read("finding the cluster", &error))
    }

    fn resolved(&self) -> Result<&Connection, Failure> {
        let resolve = || self.connection.resolve(Profiles::load);
        let resolved = self.loaded.connection.get_or_init(resolve);
        resolved.as_ref().map_err(Failure::clone)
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
