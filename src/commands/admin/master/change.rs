//! `catena master add`, `remove` and `transfer`: plan, confirm, apply and wait.

use catena_client::admin::MastersGoal;
use catena_proto::wire;
use serde::Serialize;

use crate::cli::Global;
use crate::cli::change_flags::{ChangeFlags, wait_with_timeout};
use crate::cli::cluster;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, confirm};
use crate::commands::admin::progress::Spinner;

/// A change of the masters' Raft membership or leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Adds the master with this ID and address.
    Add(u64, String),
    /// Removes this master.
    Remove(u64),
    /// Transfers leadership to this master, or to any other one.
    Transfer(Option<u64>),
}

impl Kind {
    const fn name(&self) -> &'static str {
        match self {
            Self::Add(..) => "add",
            Self::Remove(_) => "remove",
            Self::Transfer(_) => "transfer",
        }
    }

    const fn master(&self) -> Option<u64> {
        match self {
            Self::Add(master, _) | Self::Remove(master) => Some(*master),
            Self::Transfer(master) => *master,
        }
    }

    fn change(&self) -> wire::change_masters_request::Change {
        use wire::change_masters_request::Change;
        match self {
            Self::Add(master_id, addr) => Change::Add(wire::MasterInfo {
                master_id: *master_id,
                addr: addr.clone(),
                http: String::new(),
            }),
            Self::Remove(master) => Change::RemoveMasterId(*master),
            Self::Transfer(master) => Change::LeadMasterId(master.unwrap_or(0)),
        }
    }

    /// Returns the state in which the change is complete. `leader` was the leader before it.
    const fn goal(&self, leader: Option<u64>) -> MastersGoal {
        match self {
            Self::Add(master, _) => MastersGoal::Voter(*master),
            Self::Remove(master) => MastersGoal::Removed(*master),
            Self::Transfer(Some(master)) => MastersGoal::Leader(*master),
            Self::Transfer(None) => MastersGoal::LeaderOtherThan(leader),
        }
    }
}

/// The JSON output of `catena master add`, `remove` and `transfer`.
#[derive(Clone, Debug, Serialize)]
struct ChangeLine {
    change: &'static str,
    master: Option<u64>,
    dry_run: bool,
    before: Vec<u64>,
    after: Vec<u64>,
    effects: Vec<String>,
    /// The risk that the operator accepted, or would have to accept.
    risk: Option<String>,
    /// True if the command waited until the change was complete.
    in_force: bool,
}

/// Runs `catena master add`, `remove` or `transfer`, depending on `kind`.
pub(crate) async fn run(
    kind: Kind,
    flags: ChangeFlags,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let subject = kind.master().map_or_else(String::new, |m| format!(" {m}"));
    let what = format!("master {}{subject}", kind.name());
    let view = cluster::poll(global).await?;
    let leader = view.leader().map(|leader| leader.master_id);
    let send = async |dry_run, accept_risk| {
        let request = wire::ChangeMastersRequest {
            change: Some(kind.change()),
            dry_run,
            accept_risk,
            ..Default::default()
        };
        let masters = view.masters_client();
        let response = masters.change_masters(request, global.timeout).await;
        response.map_err(|error| Failure::write(what.clone(), &error))
    };
    let mut response = send(true, false).await?;
    if !flags.dry_run {
        if !response.risk.is_empty() && flags.needs_confirmation() {
            confirm(&what, &format!("{}.\n", response.risk))?;
        }
        response = send(false, true).await?;
    }
    let mut line = ChangeLine {
        change: kind.name(),
        master: kind.master(),
        dry_run: flags.dry_run,
        before: response.before_master_ids,
        after: response.after_master_ids,
        effects: response.effects,
        risk: Some(response.risk).filter(|risk| !risk.is_empty()),
        in_force: false,
    };
    if flags.waits() {
        let (monitor, spinner) = (cluster::monitor(global)?, Spinner::new());
        let done = monitor.wait_for_masters(kind.goal(leader), |progress| {
            spinner.update(progress.message.clone())
        });
        wait_with_timeout(&what, flags.wait_timeout, "catena master list", done)
            .await
            .map_err(|failure| spinner.explain(failure))?;
        line.in_force = true;
    }
    show(&line, output)
}

fn show(line: &ChangeLine, output: &mut Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.json(line);
    }
    let ids = |ids: &[u64]| {
        let words: Vec<String> = ids.iter().map(u64::to_string).collect();
        words.join(", ")
    };
    let verb = match (line.dry_run, line.in_force) {
        (true, _) => "would be",
        (false, true) => "are",
        (false, false) => "will be",
    };
    let (before, after) = (ids(&line.before), ids(&line.after));
    output.line(format!("the masters {verb} {after} (before: {before})").as_bytes())?;
    for effect in line.effects.iter().chain(&line.risk) {
        output.line(format!("  {effect}").as_bytes())?;
    }
    if let ([only], true) = (&line.before[..], line.after.len() > 1) {
        let advice = format!(
            "  remove `bootstrap` from the config of master {only}: if it lost its directory, it \
             would create a second set of masters"
        );
        output.line(advice.as_bytes())?;
    }
    if line.dry_run {
        output.line(b"nothing was changed")?;
    }
    Ok(())
}
