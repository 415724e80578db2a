//! `catena user token`, and the one-time output of a new token.

#![allow(clippy::disallowed_methods, reason = "runtime: writes the token file")]

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use catena_proto::access::{AccessChange, Digest, Name, Token, User};

use super::change::{Request, WaitFlags};
use super::{list_or_dash, name, table, user};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::{Global, arguments};

/// Subcommands of `catena user token`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Generate another token for a user, and show it once
    #[command(after_help = "\
A user has at most two tokens. To rotate: add one, move the clients to it, and revoke the oldest.

Examples:
  catena user token add alice > alice.token.new
  catena user token add alice --save-token alice.token.new")]
    Add {
        /// User name
        user: String,
        #[command(flatten)]
        save: SaveFlag,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Revoke a user's tokens, and end the streams that use them
    #[command(after_help = "\
Examples:
  catena user token revoke alice --oldest        # the last step of a rotation
  catena user token revoke alice 3fa9c01b77de    # an ID from `catena user list`
  catena user token revoke alice --all")]
    Revoke {
        /// User name
        user: String,
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        wait: WaitFlags,
    },
}

/// The `--save-token` flag.
#[derive(Debug, clap::Args)]
pub(crate) struct SaveFlag {
    /// Write the token to this new file, with mode 0600, and do not print it
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    save_token: Option<PathBuf>,
}

/// The tokens to revoke. Exactly one argument is required.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Selection {
    /// Token ID, as `catena user list` shows it
    id: Option<String>,
    /// Revoke the older of the user's two tokens
    #[arg(long)]
    oldest: bool,
    /// Revoke all of the user's tokens
    #[arg(long)]
    all: bool,
}

/// Runs a `catena user token` command.
pub(super) async fn run(
    command: Command,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let with_tokens = |tokens| User {
        tokens,
        ..User::default()
    };
    match command {
        Command::Add { user, save, wait } => {
            let user = name("user", &user)?;
            let token = NewToken::generate(&user, save)?;
            let what = format!("user token add {user}");
            let change = AccessChange::AddToUser(user, with_tokens(vec![token.digest()]));
            let request = Request { what, change, wait };
            request.run_with(Some(&token), global, output).await
        }
        Command::Revoke {
            user,
            selection,
            wait,
        } => {
            let user = name("user", &user)?;
            let what = format!("user token revoke {user}");
            let table = table(&what, global).await?;
            let tokens = selection.among(&user::find(&table, &user, &what)?.tokens, &what)?;
            let change = AccessChange::RemoveFromUser(user, with_tokens(tokens));
            Request { what, change, wait }.run(global, output).await
        }
    }
}

impl Selection {
    /// Selects from a user's tokens, which are ordered oldest first. An error never quotes the ID,
    /// which may be the token itself.
    fn among(&self, tokens: &[Digest], what: &str) -> Result<Vec<Digest>, Failure> {
        let not_found = |why, help| Failure::new(Exit::NotFound, "not_found", what, why, help);
        match (&self.id, tokens) {
            (_, []) => Err(not_found(
                "the user has no token",
                "`catena cert revoke` revokes a certificate".to_owned(),
            )),
            (Some(id), _) => {
                let found = tokens
                    .iter()
                    .find(|token| token.short().eq_ignore_ascii_case(id));
                found.map(|token| vec![*token]).ok_or_else(|| {
                    let ids = list_or_dash(tokens.iter().map(Digest::short));
                    let help = format!("give one of the IDs {ids}");
                    not_found("the user has no token with this ID", help)
                })
            }
            (None, _) if self.all => Ok(tokens.to_vec()),
            // Repeating the last step of a rotation must not revoke the new token.
            (None, [_]) => Err(Failure::new(
                Exit::Failed,
                "refused",
                what,
                "the user has only one token, and --oldest never revokes the last one",
                "add its replacement first with `catena user token add`, or pass --all",
            )),
            (None, [oldest, ..]) => Ok(vec![*oldest]),
        }
    }
}

/// A generated token on its way to the operator, who gets it on stdout or in a file.
#[derive(Debug)]
pub(super) struct NewToken {
    token: Token,
    user: Name,
    file: Option<PathBuf>,
}

impl NewToken {
    pub(super) fn generate(user: &Name, flag: SaveFlag) -> Result<Self, Failure> {
        let token = catena_client::admin::generate_token();
        Ok(Self {
            token: token.map_err(|error| Failure::write("generating a token", &error))?,
            user: user.clone(),
            file: flag.save_token,
        })
    }

    pub(super) fn digest(&self) -> Digest {
        self.token.digest()
    }

    /// Writes the file of `--save-token`, if any. An existing file may hold a token that is in use,
    /// so it is never replaced.
    pub(super) fn save(&self) -> Result<(), Failure> {
        let Some(path) = &self.file else {
            return Ok(());
        };
        let failed = |why: io::Error| {
            let help = "give --save-token a file that does not exist, in a writable directory";
            Failure::local(format!("writing {}", path.display()), why, help)
        };
        let mut options = File::options();
        let file = options.write(true).create_new(true).mode(0o600).open(path);
        let mut file = file.map_err(failed)?;
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let written = writeln!(file, "{}", self.token.expose())
            .and_then(|()| file.sync_all())
            .and_then(|()| File::open(dir.unwrap_or(Path::new(".")))?.sync_all());
        written.inspect_err(|_| self.discard()).map_err(failed)
    }

    /// Removes the file that [`Self::save`] wrote.
    pub(super) fn discard(&self) {
        if let Some(path) = &self.file {
            // A leftover holds a token that was never valid.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Returns the token, unless it goes to a file.
    pub(super) fn secret_to_print(&self) -> Option<&str> {
        self.file.is_none().then(|| self.token.expose())
    }

    /// Prints the token on a line of its own, unless it goes to a file.
    pub(super) fn print(&self, output: &mut Output) -> Result<(), Failure> {
        let Some(secret) = self.secret_to_print() else {
            return Ok(());
        };
        let printed = output.line(secret.as_bytes()).and_then(|()| output.flush());
        printed.map_err(|failure| self.lost(&failure))
    }

    /// Converts the failure to print a token that may be valid already.
    pub(super) fn lost(&self, failure: &Failure) -> Failure {
        let (user, id) = (&self.user, self.digest().short());
        Failure::new(
            Exit::Unknown,
            "local",
            format!("printing the new token of {user}"),
            &failure.why,
            format!("run `catena user token revoke {user} {id}`, and add another token"),
        )
    }

    /// Describes where the operator finds the token.
    pub(super) fn whereabouts(&self) -> String {
        match &self.file {
            Some(path) => format!("the token is in {}", path.display()),
            None => "the token on stdout cannot be shown again".to_owned(),
        }
    }

    /// Returns the next step after a change with an unknown outcome.
    pub(super) fn help_if_unknown(&self) -> String {
        let (user, id) = (&self.user, self.digest().short());
        let whereabouts = self.whereabouts();
        format!("{whereabouts}; keep it: it is valid if `catena user show {user}` lists {id}")
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn tokens_are_selected_by_id_or_age_and_oldest_spares_the_last_one() {
        let (old, new) = (Digest::of(b"old"), Digest::of(b"new"));
        let select = |id: Option<&str>, all: bool, tokens: &[Digest]| {
            let selection = Selection {
                id: id.map(String::from),
                oldest: id.is_none() && !all,
                all,
            };
            let selected = selection.among(tokens, "revoke");
            selected.map_err(|failure| failure.status)
        };
        assert_eq!(select(None, false, &[old, new]), Ok(vec![old]));
        assert_eq!(select(None, false, &[new]), Err(1));
        assert_eq!(select(None, true, &[old, new]), Ok(vec![old, new]));
        assert_eq!(select(None, true, &[]), Err(3));
        assert_eq!(
            select(Some(&new.short()), false, &[old, new]),
            Ok(vec![new])
        );
        assert_eq!(select(Some(""), false, &[old, new]), Err(3));
    }

    #[test]
    fn a_saved_token_is_private_and_never_replaces_a_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("token");
        let generate = || {
            let save_token = Some(path.clone());
            let user = "alice".parse().expect("a name");
            NewToken::generate(&user, SaveFlag { save_token }).expect("generated")
        };
        let first = generate();
        first.save().expect("saved");
        generate().save().expect_err("the file exists");
        let saved = std::fs::read_to_string(&path).expect("readable");
        assert_eq!(saved.parse(), Ok(first.token));
        let mode = path.metadata().expect("a file").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
