//! Builds and proposes the commands of admin requests that need no observed state.

use std::sync::Arc;

use catena_proto::redirect::change_refused;
use tonic::Status;

use crate::runtime::clock;
use crate::runtime::context::MasterContext;
use crate::runtime::plan::OPERATOR_CAUSE;
use crate::state::{Applied, Change, Command, Controller, MasterState};

/// Longest reason that an operator gives; the event log cuts it too.
const CAUSE_BYTES_MAX: usize = crate::state::event::EVENT_TEXT_BYTES_MAX;

/// What an operator asks for, with the reason that was given.
pub(crate) fn operator_command(cause: &str, change: Change) -> Result<Command, Status> {
    if cause.len() > CAUSE_BYTES_MAX {
        let reason = format!("the reason exceeds {CAUSE_BYTES_MAX} bytes: say it in fewer words");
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

/// The state after a command: proposed, or only tried on a copy.
pub(crate) async fn propose_or_simulate(
    context: &MasterContext,
    command: Command,
    dry_run: bool,
) -> Result<Arc<MasterState>, Status> {
    let (applied, state) = if dry_run {
        let mut trial = (*context.state()).clone();
        (trial.apply(&command), Arc::new(trial))
    } else {
        let proposed = context.raft.propose(command).await;
        (
            proposed.map_err(|error| context.propose_error_status(&error))?,
            context.state(),
        )
    };
    match applied {
        Applied::Refused(error) => Err(change_refused(error.to_string())),
        Applied::Changed(_) | Applied::Kept => Ok(state),
    }
}
