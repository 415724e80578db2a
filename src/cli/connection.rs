//! The flags, variables and profile that select a cluster and the credentials for it.
//!
//! Values are validated when a command needs a cluster, and not by clap, so that an invalid
//! variable does not break commands such as `catena dev` and `catena version`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use catena_client::{Cause, Connector};
use clap::builder::OsStringValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::HEADING;
use super::exit::Failure;
use super::profiles::{DEFAULT_PROFILE, Profiles, Setting, Settings};

const PROFILE: &str = "profile";
const ENDPOINTS_HELP: &str = "pass --endpoints HOST:PORT,… or --profile NAME, or set \
                              CATENA_ENDPOINTS; `catena dev` prints the value for a local cluster";

/// The connection settings of one source: the flags, the variables or a profile.
#[derive(Clone, Default)]
struct Layer {
    settings: Settings,
    profile: Option<OsString>,
    /// Only a variable can hold a token, because other users can see a command line.
    token: Option<String>,
}

impl Layer {
    fn has_credentials(&self) -> bool {
        let has = |key| self.settings.contains_key(&key);
        self.token.is_some() || has(Setting::TokenFile) || has(Setting::CertFile)
    }
}

/// The connection flags and variables, as given.
#[derive(Clone, Default)]
pub(crate) struct ConnectionArgs {
    flags: Layer,
    variables: Layer,
}

impl std::fmt::Debug for ConnectionArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectionArgs").finish_non_exhaustive()
    }
}

// Written by hand, because the derived parser does not distinguish a flag from its variable.
impl clap::Args for ConnectionArgs {
    fn augment_args(command: Command) -> Command {
        let flag = |name: &'static str,
                    variable: &'static str,
                    value: &'static str,
                    help: &'static str| {
            Arg::new(name)
                .long(name)
                .env(variable)
                .hide_env_values(true)
                .value_name(value)
                .value_parser(OsStringValueParser::new())
                .global(true)
                .help(help)
                .help_heading(HEADING)
        };
        let of_key = |key: Setting, variable, value, help| flag(key.flag(), variable, value, help);
        command.args([
            of_key(Setting::Endpoints, "CATENA_ENDPOINTS", "LIST",
                "Comma-separated HOST:PORT addresses of any nodes or masters; the others are discovered"),
            flag(PROFILE, "CATENA_PROFILE", "NAME",
                "Named endpoints and credentials; as a flag, it hides the other connection variables"),
            of_key(Setting::CaFile, "CATENA_CA_FILE", "FILE",
                "CA certificates that verify the servers; turns on TLS, as does an https:// endpoint"),
            of_key(Setting::CertFile, "CATENA_CERT_FILE", "FILE", "Client certificate to authenticate with"),
            of_key(Setting::KeyFile, "CATENA_KEY_FILE", "FILE",
                "Private key of the client certificate, unless it is in the certificate's file"),
            of_key(Setting::TokenFile, "CATENA_TOKEN_FILE", "FILE",
                "File with a token to authenticate with; CATENA_TOKEN may hold the token instead"),
            of_key(Setting::ServerName, "CATENA_SERVER_NAME", "NAME",
                "Name to verify in the servers' certificates, in place of their addresses"),
        ])
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for ConnectionArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let layer = |source: ValueSource| {
            let value = |name: &str| {
                let value = matches.get_one::<OsString>(name)?;
                // An empty variable is unset, but an empty flag is a mistake to report.
                let is_set = source == ValueSource::CommandLine || !value.is_empty();
                (is_set && matches.value_source(name) == Some(source)).then(|| value.clone())
            };
            let settings = Setting::ALL.into_iter();
            Layer {
                settings: settings
                    .filter_map(|key| Some((key, value(key.flag())?)))
                    .collect(),
                profile: value(PROFILE),
                token: None,
            }
        };
        let token = std::env::var_os("CATENA_TOKEN").filter(|token| !token.is_empty());
        let variables = Layer {
            token: token.map(|token| token.to_string_lossy().into_owned()),
            ..layer(ValueSource::EnvVariable)
        };
        Ok(Self::new(layer(ValueSource::CommandLine), variables))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl ConnectionArgs {
    /// Drops the variables if `--profile` is given, because they may describe another cluster.
    fn new(flags: Layer, variables: Layer) -> Self {
        let variables = match flags.profile {
            Some(_) => Layer::default(),
            None => variables,
        };
        Self { flags, variables }
    }

    /// Returns the settings that are on the command line.
    pub(crate) const fn flags(&self) -> &Settings {
        &self.flags.settings
    }

    /// Returns the name of the profile that applies, if it exists.
    pub(crate) fn profile_name(&self) -> Option<String> {
        match self.selected_profile() {
            Some(name) => Some(name.to_string_lossy().into_owned()),
            None => self
                .given_endpoints()
                .is_none()
                .then(|| DEFAULT_PROFILE.into()),
        }
    }

    fn selected_profile(&self) -> Option<&OsString> {
        self.flags
            .profile
            .as_ref()
            .or(self.variables.profile.as_ref())
    }

    fn given_endpoints(&self) -> Option<&OsString> {
        let layers = [&self.flags, &self.variables];
        layers
            .into_iter()
            .find_map(|layer| layer.settings.get(&Setting::Endpoints))
    }

    /// Merges the flags, the variables and the profile, in this order of precedence. `profiles` is
    /// called only if a profile may apply.
    pub(super) fn resolve(
        &self,
        profiles: impl FnOnce() -> Result<Profiles, Failure>,
    ) -> Result<Connection, Failure> {
        let mut profile = Layer::default();
        if let Some(name) = self.profile_name() {
            let profiles = profiles()?;
            if self.selected_profile().is_some() || profiles.contains(&name) {
                profile.settings = profiles.resolved(&name)?;
                self.check_destination(&name, &profile)?;
            }
        }
        let layers = [&self.flags, &self.variables, &profile];
        // All credentials come from one source. Servers prefer a token to a certificate, so a
        // profile's token would otherwise override --cert-file.
        let identity = layers.iter().position(|layer| layer.has_credentials());
        let mut merged = Connection::default();
        for (at, layer) in layers.into_iter().enumerate().rev() {
            let is_overridden = layer.has_credentials() && Some(at) != identity;
            let settings = layer.settings.iter();
            let settings = settings.filter(|(key, _)| !(is_overridden && key.is_credential()));
            merged
                .settings
                .extend(settings.map(|(key, value)| (*key, value.clone())));
            merged.token = layer
                .token
                .clone()
                .filter(|_| !is_overridden)
                .or(merged.token);
        }
        Ok(merged)
    }

    /// Refuses to send a profile's credentials to other endpoints than its own, unless the command
    /// line names both the profile and the endpoints.
    fn check_destination(&self, name: &str, profile: &Layer) -> Result<(), Failure> {
        let (Some(given), Some(own)) = (
            self.given_endpoints(),
            profile.settings.get(&Setting::Endpoints),
        ) else {
            return Ok(());
        };
        let is_explicit =
            self.flags.profile.is_some() && self.flags().contains_key(&Setting::Endpoints);
        let is_overridden = self.flags.has_credentials() || self.variables.has_credentials();
        if is_explicit || is_overridden || !profile.has_credentials() {
            return Ok(());
        }
        let own = parse_endpoints(own)?.addrs;
        match parse_endpoints(given)?
            .addrs
            .iter()
            .find(|addr| !own.contains(addr))
        {
            None => Ok(()),
            Some(other) => Err(Failure::usage(
                format!("profile {name}"),
                format!(
                    "its credentials would be sent to {other}, which is not one of its endpoints"
                ),
                "unset CATENA_ENDPOINTS or CATENA_PROFILE; to combine them, pass both --profile \
                 and --endpoints",
            )),
        }
    }
}

/// A parsed list of endpoints.
#[derive(Default)]
pub(crate) struct Endpoints {
    /// The `HOST:PORT` of each endpoint.
    addrs: Vec<String>,
    /// True if any endpoint is written as `https://`.
    is_https: bool,
}

pub(crate) fn parse_endpoints(list: &OsString) -> Result<Endpoints, Failure> {
    let mut endpoints = Endpoints::default();
    for word in catena_input::address::split_list(&list.to_string_lossy()) {
        let secure = word
            .split_once("://")
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("https"));
        endpoints.is_https |= secure.is_some();
        let parsed =
            super::arguments::address(secure.map_or(word, |(_, rest)| rest.trim_end_matches('/')));
        let invalid = |why| Failure::usage(format!("endpoint {word:?}"), why, ENDPOINTS_HELP);
        endpoints.addrs.push(parsed.map_err(invalid)?);
    }
    Ok(endpoints)
}

/// The settings in effect. It has no `Debug`, because it may hold a token.
#[derive(Clone, Default)]
pub(crate) struct Connection {
    settings: Settings,
    token: Option<String>,
}

impl From<Settings> for Connection {
    fn from(settings: Settings) -> Self {
        Self {
            settings,
            token: None,
        }
    }
}

impl Connection {
    fn parsed_endpoints(&self) -> Result<Endpoints, Failure> {
        let list = self.settings.get(&Setting::Endpoints);
        list.map_or(Ok(Endpoints::default()), parse_endpoints)
    }

    /// Returns the `HOST:PORT` of each endpoint, of which there is at least one.
    pub(super) fn endpoints(&self) -> Result<Vec<String>, Failure> {
        let endpoints = self.parsed_endpoints()?.addrs;
        if endpoints.is_empty() {
            let why = "no endpoints are given";
            return Err(Failure::usage("finding the cluster", why, ENDPOINTS_HELP));
        }
        Ok(endpoints)
    }

    pub(super) fn path(&self, key: Setting) -> Result<Option<PathBuf>, Failure> {
        let resolved = self
            .settings
            .get(&key)
            .map(|path| key.resolve_path(Path::new(path)));
        resolved.transpose()
    }

    /// Reads the CA, certificate, key and token files.
    pub(crate) fn connector(&self) -> Result<Connector, Failure> {
        let usage = |why: &str, help: &str| Failure::usage("setting up TLS", why, help);
        let ca = self.path(Setting::CaFile)?;
        let is_https = self.parsed_endpoints()?.is_https;
        let help = if ca.is_some() || is_https {
            "check --ca-file, --cert-file, --key-file, --token-file and --server-name, their \
                 CATENA_ variables, CATENA_TOKEN and the profile"
        } else {
            "pass --ca-file, or write the endpoints as https://HOST:PORT to use the system's CAs"
        };
        let mut builder = match ca {
            Some(ca) => Connector::builder().ca_file(ca),
            None if is_https => Connector::builder().system_roots(),
            None => Connector::builder(),
        };
        builder = match (self.path(Setting::CertFile)?, self.path(Setting::KeyFile)?) {
            (Some(cert), key) => builder.certificate_files(&cert, key.as_ref().unwrap_or(&cert)),
            (None, Some(_)) => {
                return Err(usage(
                    "a key is given without its certificate",
                    "pass --cert-file",
                ));
            }
            (None, None) => builder,
        };
        builder = match (&self.token, self.path(Setting::TokenFile)?) {
            (Some(_), Some(_)) => {
                return Err(usage(
                    "both CATENA_TOKEN and CATENA_TOKEN_FILE are set",
                    "unset one of them",
                ));
            }
            (Some(token), None) => builder.token(token),
            (None, Some(file)) => builder.token_file(file),
            (None, None) => builder,
        };
        if let Some(name) = self.settings.get(&Setting::ServerName) {
            builder = builder.server_name(name.to_string_lossy());
        }
        builder.build().map_err(|error| match error.cause() {
            Cause::Invalid(why) => usage(why, help),
            other => usage(&other.to_string(), help),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "
        [default]
        endpoints = 'd:1'
        token_file = 'default.token'
        [prod]
        endpoints = ['p:1', 'https://p:2']
        ca_file = 'ca.pem'
        token_file = '/keys/prod.token'
    ";

    /// Builds a layer from `NAME=VALUE` words.
    fn layer(words: &str) -> Layer {
        let mut layer = Layer::default();
        for (name, value) in words
            .split_whitespace()
            .filter_map(|word| word.split_once('='))
        {
            match Setting::ALL.into_iter().find(|key| key.flag() == name) {
                Some(key) => drop(layer.settings.insert(key, value.into())),
                None if name == PROFILE => layer.profile = Some(value.into()),
                None => layer.token = Some(value.into()),
            }
        }
        layer
    }

    fn resolve(flags: &str, variables: &str) -> Result<Connection, Failure> {
        let (flags, variables) = (layer(flags), layer(variables));
        let profiles = || Profiles::parse("/etc/profiles.toml".into(), FILE.into());
        ConnectionArgs::new(flags, variables).resolve(profiles)
    }

    #[test]
    fn flags_override_variables_which_override_the_profile() {
        const PROD: &str = "endpoints=p:1,https://p:2 ca-file=/etc/ca.pem";
        const TOKEN: &str = "token-file=/keys/prod.token";
        for (flags, variables, expected) in [
            (
                "",
                "",
                "endpoints=d:1 token-file=/etc/default.token".to_owned(),
            ),
            ("", "endpoints=e:1", "endpoints=e:1".to_owned()),
            ("profile=prod", "profile=default", format!("{PROD} {TOKEN}")),
            (
                "",
                "profile=prod ca-file=v",
                format!("{PROD} {TOKEN} ca-file=v"),
            ),
            (
                "ca-file=f",
                "profile=prod ca-file=v",
                format!("{PROD} {TOKEN} ca-file=f"),
            ),
            ("", "profile=prod token=t", format!("{PROD} token=t")),
            (
                "cert-file=c",
                "profile=prod token=t",
                format!("{PROD} cert-file=c"),
            ),
            (
                "cert-file=c",
                "profile=prod key-file=k",
                format!("{PROD} cert-file=c key-file=k"),
            ),
            (
                "token-file=f",
                "profile=prod cert-file=c key-file=k",
                format!("{PROD} token-file=f"),
            ),
            (
                "endpoints=p:2",
                "profile=prod",
                format!("{PROD} {TOKEN} endpoints=p:2"),
            ),
            (
                "profile=prod endpoints=e:1",
                "",
                format!("{PROD} {TOKEN} endpoints=e:1"),
            ),
        ] {
            let (found, expected) = (resolve(flags, variables).expect("valid"), layer(&expected));
            let found = (found.settings, found.token);
            assert_eq!(
                found,
                (expected.settings, expected.token),
                "{flags} / {variables}"
            );
        }
    }

    #[test]
    fn the_profile_flag_hides_all_variables() {
        let variables = "endpoints=e:1 ca-file=v cert-file=c key-file=k server-name=n token=t";
        let found = resolve("profile=default", variables).expect("valid");
        let expected = layer("endpoints=d:1 token-file=/etc/default.token");
        assert_eq!((found.settings, found.token), (expected.settings, None));
    }

    #[test]
    fn credentials_of_a_profile_stay_with_its_endpoints() {
        for (flags, variables) in [
            ("endpoints=p:1,e:1", "profile=prod"),
            ("", "profile=prod endpoints=e:1"),
        ] {
            let failure = resolve(flags, variables).err().expect("refused");
            assert!(failure.why.contains("would be sent to e:1"), "{failure:?}");
        }
    }

    #[test]
    fn each_endpoint_is_validated() {
        let endpoints = |list: &str| resolve(&format!("endpoints={list}"), "")?.endpoints();
        assert_eq!(endpoints("a:1,HTTPS://b:2/,").expect("two"), ["a:1", "b:2"]);
        for invalid in ["", "a", "https://a", "ftp://a:1"] {
            assert_eq!(endpoints(invalid).expect_err("invalid").status, 2);
        }
    }

    #[test]
    fn a_token_without_tls_is_a_usage_error_that_does_not_show_it() {
        let connection = resolve("endpoints=a:1", "token=secret").expect("valid");
        let failure = connection.connector().expect_err("plaintext");
        assert!(failure.why.contains("plaintext") && failure.help.contains("--ca-file"));
        assert!(!format!("{failure:?}").contains("secret"));
    }
}
