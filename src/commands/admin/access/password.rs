//! `catena user password`, and the reading of a password from a file.

use std::path::{Path, PathBuf};

use catena_input::{limits, text};
use catena_proto::access::{AccountChange, Password};
use catena_security::hash_password;

use super::change::{Request, WaitFlags};
use super::name;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, warn};
use crate::cli::{Global, arguments};

/// Arguments of `catena user password`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Only Redis and etcd clients log in with a password. A change ends the logins with the old one, and
leaves the user's tokens and certificates valid. Redis clients without a user name are `default`.

Examples:
  catena user password alice --password-file alice.password
  pass show redis | catena user password default --password-file -
  catena user password alice --remove")]
pub(crate) struct Args {
    /// User name
    user: String,
    /// File with the new password as its only line; - for stdin
    #[arg(long, value_name = "FILE", value_parser = arguments::path(),
          required_unless_present = "remove")]
    password_file: Option<PathBuf>,
    /// Remove the user's password
    #[arg(long, conflicts_with = "password_file")]
    remove: bool,
    #[command(flatten)]
    wait: WaitFlags,
}

/// Runs `catena user password`.
pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let user = name("user", &args.user)?;
    let what = format!("user password {user}");
    let mut password = None;
    if let Some(path) = &args.password_file {
        let text = read(&what, path)?;
        if text.trim() != text {
            let warning = "the white space at the start or end of the line is part of the password";
            warn(warning, output.is_json());
        }
        password = Some(hash(&what, text).await?);
    }
    let (change, wait) = (AccountChange::SetPassword(user, password), args.wait);
    Request { what, change, wait }.run(global, output).await
}

/// Returns the text of a file, or of stdin for `-`.
pub(crate) fn read_text(what: &str, path: &Path) -> Result<String, Failure> {
    let text = if path == "-" {
        text::read(std::io::stdin(), limits::CONFIG)
    } else {
        text::read_file(path, limits::CONFIG)
    };
    text.map_err(|why| {
        let why = format!("cannot read {}: {why}", path.display());
        Failure::usage(what, why, "check the path, and that the file is text")
    })
}

/// Returns the password in a file. Spaces are a part of it, and line ends are not.
pub(crate) fn read(what: &str, path: &Path) -> Result<String, Failure> {
    let text = read_text(what, path)?;
    let mut lines = text
        .split(['\r', '\n'])
        .filter(|line| !line.trim().is_empty());
    let (Some(password), None) = (lines.next(), lines.next()) else {
        let why = format!("{} does not have exactly one line", path.display());
        return Err(Failure::usage(what, why, "put only the password into it"));
    };
    Ok(password.to_owned())
}

/// Returns the stored form of a password.
pub(crate) async fn hash(what: &str, password: String) -> Result<Password, Failure> {
    let hashed = hash_password(password.into()).await;
    hashed.map_err(|why| Failure::usage(what, why.message, "choose another password"))
}
