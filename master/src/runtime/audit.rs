//! The operator behind an admin request. Every admin action passes through here, so that it is
//! logged, and appears in the events with its actor.

use std::sync::Arc;

use catena_proto::access::Identity;
use catena_proto::redirect::change_refused;
use catena_security::Caller;
use tonic::{Request, Status};

use super::clock;
use super::context::MasterContext;
use crate::state::event::truncate;
use crate::state::{Applied, Change, Command, Controller, MasterState};

/// The event cause of an operator's change, if the operator gives none.
pub(crate) const OPERATOR_CAUSE: &str = "requested by an operator";

/// The caller of an admin request: an authenticated identity, or anonymous.
#[derive(Clone, Debug)]
pub(crate) struct Operator {
    identity: Option<Identity>,
    /// The number of a standby's follower.
    follower: Option<u64>,
}

impl Operator {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let caller = Caller::of(request);
        Self {
            identity: caller.identity().cloned(),
            follower: caller.follower(),
        }
    }

    /// Returns the caller that a node has authenticated.
    pub(crate) const fn relayed(identity: Option<Identity>) -> Self {
        Self {
            identity,
            follower: None,
        }
    }

    /// Replicates and applies a command on this operator's behalf.
    pub(crate) async fn propose(
        &self,
        context: &MasterContext,
        mut command: Command,
    ) -> Result<(), Status> {
        let action = match &command.change {
            // `Debug` would show whole token digests.
            Change::ChangeAccess(change) => change.to_string(),
            Change::ChangeAccount(change) => change.to_string(),
            Change::Note { subject, what } => format!("{what} {subject}"),
            change => format!("{change:?}"),
        };
        if let Some(follower) = self.follower {
            // Also checked here, because masters below level 7 cannot read the command.
            let checked = context.state().check_follower(follower);
            checked.map_err(|error| change_refused(error.to_string()))?;
            let change = Box::new(command.change);
            command.change = Change::OfFollower { follower, change };
        }
        let command = match &self.identity {
            Some(actor) => context.state().attributed(command, actor),
            None => command,
        };
        match context.raft.propose(command).await {
            Ok(Applied::Refused(error)) => Err(change_refused(error.to_string())),
            Ok(Applied::Changed(_) | Applied::Kept) => {
                self.log(&action);
                Ok(())
            }
            Err(error) => Err(context.propose_error_status(&error)),
        }
    }

    /// Records an action that has no command of its own, before it is carried out. It becomes an
    /// event only if it has an actor to show.
    pub(crate) async fn record(
        &self,
        context: &MasterContext,
        action: &str,
        subject: String,
    ) -> Result<(), Status> {
        if self.identity.is_none() || !context.state().supports_access() {
            self.log(&format!("{action} {subject}"));
            return Ok(());
        }
        let what = action.to_owned();
        let command = Command {
            at: clock::wall(),
            by: Controller::Operator,
            cause: OPERATOR_CAUSE.to_owned(),
            change: Change::Note { subject, what },
        };
        self.propose(context, command).await
    }

    fn log(&self, action: &str) {
        let actor = self.identity.as_ref().map(Identity::to_string);
        let actor = actor.as_deref().unwrap_or("anonymous");
        tracing::info!(actor, action = truncate(action), "admin action");
    }
}

/// The maximum length of an operator's reason, at which the event log would truncate it.
const CAUSE_BYTES_MAX: usize = crate::state::event::EVENT_TEXT_BYTES_MAX;

/// Builds an operator's command with the given reason, or the default one if it is empty.
pub(crate) fn operator_command(cause: &str, change: Change) -> Result<Command, Status> {
    if cause.len() > CAUSE_BYTES_MAX {
        let reason = format!("the reason exceeds {CAUSE_BYTES_MAX} bytes: shorten it");
        return Err(change_refused(reason));
    }
    let cause = match cause {
        "" => OPERATOR_CAUSE,
        given => given,
    };
    Ok(Command {
        at: clock::wall(),
        by: Controller::Operator,
        cause: cause.to_owned(),
        change,
    })
}

/// Proposes `command`, or applies it to a copy of the state in a dry run. Returns the resulting
/// state.
pub(crate) async fn propose_or_simulate(
    context: &MasterContext,
    operator: &Operator,
    command: Command,
    dry_run: bool,
) -> Result<Arc<MasterState>, Status> {
    if !dry_run {
        operator.propose(context, command).await?;
        return Ok(context.state());
    }
    let mut trial = (*context.state()).clone();
    match trial.apply(&command) {
        Applied::Refused(error) => Err(change_refused(error.to_string())),
        Applied::Changed(_) | Applied::Kept => Ok(Arc::new(trial)),
    }
}
