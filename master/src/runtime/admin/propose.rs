//! Builds and proposes the commands of admin requests that need no observed state.

use std::sync::Arc;

use catena_proto::redirect::change_refused;
use tonic::Status;

use crate::runtime::audit::{OPERATOR_CAUSE, Operator};
use crate::runtime::clock;
use crate::runtime::context::MasterContext;
use crate::state::{Applied, Change, Command, Controller, MasterState};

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
