//! The features of a Redis that a copy of its keys does not bring: functions, users, and the
//! commands that its clients use and Catena lacks.

use std::collections::BTreeSet;

use catena_resp::has_command;
use redis::Value;

use super::info::Info;
use super::source::{Source, SourceError, text};
use crate::cli::output::printable;

/// The commands that an import sends itself, or that the other warnings cover.
const NOT_OF_APPLICATIONS: [&str; 4] = ["acl", "cluster", "function", "memory"];

/// The features that the servers use.
#[derive(Default)]
pub(super) struct Features {
    has_functions: bool,
    users: BTreeSet<String>,
    commands: BTreeSet<String>,
}

/// Runs a command that the user may lack the right to, or the server may not know.
async fn ask(
    source: &mut Source,
    command: &'static str,
    args: &[&[u8]],
) -> Result<Option<Value>, SourceError> {
    match source.query(command, args).await {
        Err(SourceError::Refused(..)) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Returns true if a reply to `COMMAND INFO` has the flag of operators' commands, such as `BGSAVE`.
fn is_administrative(reply: &Value) -> Option<bool> {
    let flags = reply.as_sequence()?.first()?.as_sequence()?.get(2)?;
    let admin = Value::SimpleString("admin".into());
    Some(flags.as_sequence()?.contains(&admin))
}

impl Features {
    /// Adds those of one server, as far as it shows them.
    pub(super) async fn add(&mut self, source: &mut Source) -> Result<(), SourceError> {
        let users = ask(source, "ACL", &[b"USERS"]).await?;
        for user in users.iter().flat_map(Value::as_sequence).flatten() {
            self.users.insert(text("ACL", user.clone())?);
        }
        self.users.remove("default");
        let Some(reply) = ask(source, "INFO", &[b"all"]).await? else {
            return Ok(());
        };
        let info = Info(text("INFO", reply)?);
        self.has_functions |= info.has_functions();
        let is_missing = |name: &&str| !has_command(name) && !NOT_OF_APPLICATIONS.contains(name);
        for name in info.used_commands().filter(is_missing) {
            let details = ask(source, "COMMAND", &[b"INFO", name.as_bytes()]).await?;
            if details.as_ref().and_then(is_administrative) != Some(true) {
                self.commands.insert(name.to_uppercase());
            }
        }
        Ok(())
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let list = |names: &BTreeSet<String>| {
            let names = Vec::from_iter(names.iter().map(|name| printable(name.as_bytes())));
            (!names.is_empty()).then(|| names.join(", "))
        };
        let commands = list(&self.commands)
            .map(|names| format!("Redis's clients have used commands that Catena lacks: {names}"));
        let functions = "Redis has functions, which Catena lacks: send them as scripts with EVAL";
        let users = list(&self.users).map(|names| {
            format!("Redis's users are not copied: add {names} with `catena user add`")
        });
        let functions = self.has_functions.then(|| functions.to_owned());
        [commands, functions, users].into_iter().flatten().collect()
    }
}
