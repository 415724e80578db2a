//! Attribution of events to the authenticated operator who caused them.

use catena_proto::access::Identity;

use super::MasterState;
use super::command::{Applied, Change, Command, Refused};

impl MasterState {
    /// Returns the identity that requested the event with this number, such as `admin/root`.
    /// Returns `None` if a controller or an anonymous operator did.
    #[must_use]
    pub fn actor_of(&self, event_no: u64) -> Option<&str> {
        self.events.actor_of(event_no)
    }

    /// Returns `command` with its actor, or unchanged if the cluster's level does not allow that.
    #[must_use]
    pub fn attributed(&self, command: Command, actor: &Identity) -> Command {
        if !self.supports_access() {
            return command;
        }
        let change = Change::Audited {
            actor: actor.to_string(),
            change: Box::new(command.change),
        };
        Command { change, ..command }
    }

    /// Applies `change`, and records `actor` for each event that it logs.
    pub(super) fn audited(
        &mut self,
        command: &Command,
        actor: &str,
        change: &Change,
    ) -> Result<Applied, Refused> {
        let before = self.events.newest();
        let applied = match change {
            Change::Audited { .. } => {
                return Err(Refused::Invalid("a command has only one actor".to_owned()));
            }
            // Unlike a repeated alarm, a repeated action is news, unless it was proposed twice.
            Change::Note { subject, what } => {
                let is_duplicate = self.events().next_back().is_some_and(|last| {
                    (last.at, &last.action, &last.subject) == (command.at, what, subject)
                        && self.actor_of(last.no) == Some(actor)
                });
                if !is_duplicate {
                    self.log(command, what, subject);
                }
                Applied::Kept
            }
            change => self.change(&Command {
                at: command.at,
                by: command.by.clone(),
                cause: command.cause.clone(),
                change: change.clone(),
            })?,
        };
        self.events.attribute_after(before, actor);
        Ok(applied)
    }
}
