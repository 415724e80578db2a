//! What operators ask about the masters themselves: who they are, and a backup of what they know.

use bytes::Bytes;
use catena_proto::ids::MasterId;
use catena_proto::redirect::{change_refused, no_such};
use catena_proto::wire;
use tonic::Status;

use crate::runtime::{Inner, clock};
use crate::backup::Backup;
use crate::raft::{MembersChange, MembersError, UNREACHABLE_ALARM, unreachable_detail};
use crate::state::{Applied, Change, Command, Controller};

/// Bytes of a backup that one message carries.
const PIECE_BYTES: usize = 1 << 20;

/// Returns an alarm for each master that does not respond to this leader.
pub(crate) fn unreachable_alarms(inner: &Inner) -> Vec<wire::Alarm> {
    let alarm = |(master, silence): (MasterId, std::time::Duration)| {
        let silence_ms = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
        wire::Alarm {
            name: UNREACHABLE_ALARM.to_owned(),
            since_ms: clock::wall().0.saturating_sub(silence_ms),
            detail: unreachable_detail(master),
        }
    };
    inner.raft.unreachable().into_iter().map(alarm).collect()
}

/// Changes the masters, or only says what would change.
pub(crate) async fn change(
    inner: &Inner,
    request: wire::ChangeMastersRequest,
) -> Result<wire::ChangeMastersResponse, Status> {
    use wire::change_masters_request::Change as Wanted;
    let wanted = request.change;
    let change = match wanted.ok_or_else(|| Status::invalid_argument("`change` is missing"))? {
        Wanted::Add(info) if info.master_id == 0 => {
            return Err(Status::invalid_argument("masters are numbered from 1"));
        }
        Wanted::Add(info) => MembersChange::Add(MasterId::new(info.master_id), info.addr),
        Wanted::RemoveMasterId(id) => MembersChange::Remove(MasterId::new(id)),
        Wanted::LeadMasterId(0) => MembersChange::Transfer(None),
        Wanted::LeadMasterId(id) => MembersChange::Transfer(Some(MasterId::new(id))),
    };
    let before = inner.raft.voters();
    let before = before.iter().map(|master| master.master.get()).collect();
    let failed = |why: MembersError| match why {
        MembersError::Refused(why) => change_refused(why),
        why @ MembersError::NoSuch(_) => no_such(why.to_string()),
        MembersError::Propose(why) => inner.unproposed(&why),
    };
    let mut outlook = inner.raft.change_members(&change, true).await;
    if !request.dry_run {
        let planned = outlook.map_err(failed)?;
        if !planned.risk.is_empty() && !request.accept_risk {
            let why = format!("{}: say that you accept it", planned.risk);
            return Err(change_refused(why));
        }
        outlook = inner.raft.change_members(&change, false).await;
    }
    let outlook = outlook.map_err(failed)?;
    Ok(wire::ChangeMastersResponse {
        before_master_ids: before,
        after_master_ids: outlook.voters.iter().map(|id| id.get()).collect(),
        effects: outlook.effects,
        risk: outlook.risk,
    })
}

/// Restored masters wait for nobody any more; with `dry_run` only whether they wait at all.
pub(crate) async fn thaw(inner: &Inner, dry_run: bool) -> Result<(), Status> {
    if inner.state().frozen().is_none() {
        return Err(change_refused(
            "the masters wait for nobody: they were not restored, or have gone on already",
        ));
    }
    if dry_run {
        return Ok(());
    }
    let command = Command {
        at: clock::wall(),
        by: Controller::Operator,
        cause: super::settings::NO_CAUSE.to_owned(),
        change: Change::StopWaiting,
    };
    match inner.raft.propose(command).await {
        Ok(Applied::Refused(why)) => Err(change_refused(why.to_string())),
        Ok(_) => Ok(()),
        Err(why) => Err(inner.unproposed(&why)),
    }
}

/// The whole state as a file, in pieces.
pub(crate) async fn backup(inner: &Inner) -> Result<Vec<wire::BackupPiece>, Status> {
    let backup = Backup {
        taken_at: clock::wall(),
        state: (*inner.state()).clone(),
    };
    let written = tokio::task::spawn_blocking(move || backup.to_bytes()).await;
    let bytes = written.map_err(|why| Status::internal(why.to_string()))?;
    let bytes = Bytes::from(bytes.map_err(|why| change_refused(why.to_string()))?);
    let starts = (0..bytes.len()).step_by(PIECE_BYTES);
    let piece = |at: usize| wire::BackupPiece {
        data: bytes.slice(at..bytes.len().min(at + PIECE_BYTES)),
    };
    Ok(starts.map(piece).collect())
}
