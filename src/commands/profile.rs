//! `catena profile`: lists and edits named sets of endpoints and credentials.

use std::ffi::OsString;
use std::path::Path;

use clap::Subcommand;
use serde::Serialize;

use crate::cli::Global;
use crate::cli::connection::{Connection, parse_endpoints};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, note};
use crate::cli::profiles::{Profiles, Setting, Settings};

/// The help of `catena profile`.
pub(super) const HELP: &str = "\
Profiles are in the file CATENA_PROFILES_FILE, by default ~/.config/catena/profiles.toml. Select one
with --profile or CATENA_PROFILE. The profile `default` applies if none is selected and no endpoints
are given. Flags override variables, which override the profile; but with the flag --profile, all
connection variables are ignored, including CATENA_TOKEN.

Examples:
  catena profile set prod --endpoints db1:7401,db2:7401 --ca-file ca.pem --token-file alice.token
  catena --profile prod get greeting
  catena profile list";

/// Subcommands of `catena profile`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the profiles; `*` marks the one that applies
    #[command(after_help = "Examples:\n  catena profile list\n  catena profile list --output json")]
    List,
    /// Create or change a profile from the connection flags
    #[command(after_help = "\
Stores --endpoints, --ca-file, --cert-file, --key-file, --token-file and --server-name, but not
their variables. Other settings of the profile stay, and an empty value removes one. Files are
stored by their absolute path, and are not copied.

Examples:
  catena profile set default --endpoints db1:7401 --ca-file ca.pem --token-file alice.token
  catena profile set default --token-file '' --cert-file user-bob.pem --key-file user-bob.key")]
    Set {
        /// Name of the profile
        #[arg(value_parser = name)]
        name: String,
    },
    /// Remove a profile; the files that it names stay
    #[command(after_help = "Examples:\n  catena profile remove staging")]
    Remove {
        /// Name of the profile
        name: String,
    },
}

fn name(text: &str) -> Result<String, &'static str> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if !text.is_empty() && text.chars().all(is_valid) {
        Ok(text.to_owned())
    } else {
        Err("expected letters, digits, `-` and `_`")
    }
}

/// One profile, as printed in JSON or as a table row.
#[derive(Debug, Serialize)]
struct ProfileLine<'a> {
    name: &'a str,
    /// True if the profile applies to commands with this command's flags and variables.
    active: bool,
    endpoints: Vec<String>,
    ca_file: Option<String>,
    cert_file: Option<String>,
    key_file: Option<String>,
    token_file: Option<String>,
    server_name: Option<String>,
}

impl<'a> ProfileLine<'a> {
    const HEADERS: [&'static str; 5] = ["profile", "endpoints", "ca", "credentials", "server name"];

    fn of(name: &'a str, settings: &Settings, active: bool) -> Self {
        let text = |key| Some(settings.get(&key)?.to_string_lossy().into_owned());
        let endpoints = text(Setting::Endpoints).unwrap_or_default();
        Self {
            name,
            active,
            endpoints: catena_input::address::split_list(&endpoints)
                .map(Into::into)
                .collect(),
            ca_file: text(Setting::CaFile),
            cert_file: text(Setting::CertFile),
            key_file: text(Setting::KeyFile),
            token_file: text(Setting::TokenFile),
            server_name: text(Setting::ServerName),
        }
    }

    fn row(self) -> Vec<String> {
        let cells = [
            Some(format!(
                "{}{}",
                self.name,
                if self.active { "*" } else { "" }
            )),
            Some(self.endpoints.join(",")).filter(|list| !list.is_empty()),
            self.ca_file,
            self.token_file.or(self.cert_file),
            self.server_name,
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".into())).into()
    }
}

/// The output of a change.
#[derive(Debug, Serialize)]
struct ChangeLine<'a> {
    name: &'a str,
    /// `saved` or `removed`.
    action: &'static str,
    file: String,
}

/// Runs a `catena profile` command.
pub(super) fn run(command: Command, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let mut profiles = Profiles::load()?;
    let (name, action) = match &command {
        Command::List => return list(&profiles, global, output),
        Command::Set { name } => {
            set(&mut profiles, name, global.connection.flags())?;
            (name, "saved")
        }
        Command::Remove { name } => {
            profiles.get(name).map_err(|failure| Failure {
                status: Exit::NotFound as u8,
                code: "not_found",
                help: "`catena profile list` shows the profiles".into(),
                ..failure
            })?;
            profiles.replace(name, None);
            (name, "removed")
        }
    };
    profiles.save()?;
    let file = profiles.path().display().to_string();
    if output.is_json() {
        output.json(&ChangeLine { name, action, file })
    } else {
        output.line(format!("{action} profile {name} in {file}").as_bytes())
    }
}

fn list(profiles: &Profiles, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let active = global.connection.profile_name();
    let mut rows = Vec::new();
    for name in profiles.names() {
        let line = ProfileLine::of(name, profiles.get(name)?, active.as_deref() == Some(name));
        if output.is_json() {
            output.json(&line)?
        } else {
            rows.push(line.row())
        }
    }
    if output.is_json() {
        Ok(())
    } else {
        output.table(&ProfileLine::HEADERS, rows)
    }
}

fn set(profiles: &mut Profiles, name: &str, flags: &Settings) -> Result<(), Failure> {
    if flags.is_empty() {
        let help = "pass --endpoints, --ca-file, --token-file or another connection flag";
        return Err(Failure::usage(
            format!("profile set {name}"),
            "no setting is given",
            help,
        ));
    }
    let mut settings = profiles.get(name).cloned().unwrap_or_default();
    for (key, value) in flags {
        if value.is_empty() {
            settings.remove(key)
        } else {
            settings.insert(*key, stored_form(*key, value)?)
        };
    }
    profiles.replace(name, Some(settings));
    // Only a warning, because the files may be created or the other flags set later.
    if let Err(failure) = Connection::from(profiles.resolved(name)?).connector() {
        note(&format!(
            "warning: the profile is not usable yet: {}\n",
            failure.why
        ));
    }
    Ok(())
}

/// Validates a flag's value, and makes a path absolute.
fn stored_form(key: Setting, value: &OsString) -> Result<OsString, Failure> {
    let invalid =
        |why: &str| Failure::usage(format!("--{}", key.flag()), why, "give the path of a file");
    if key == Setting::Endpoints {
        parse_endpoints(value)?;
    }
    if !key.is_path() {
        return Ok(value.clone());
    }
    if value
        .to_string_lossy()
        .parse::<catena_proto::access::Token>()
        .is_ok()
    {
        return Err(invalid(
            "the value is a token, which a profile does not hold",
        ));
    }
    let path = std::path::absolute(key.resolve_path(Path::new(value))?);
    let path = path.map_err(|why| invalid(&why.to_string()))?;
    match path.to_str() {
        Some(_) => Ok(path.into()),
        None => Err(invalid("the path is not UTF-8, which TOML requires")),
    }
}
