//! One change of the masters: what it would mean, whether the operator wants it, and that it is done.

use std::time::Duration;

use catena_proto::wire;
use indicatif::ProgressBar;
use serde::Serialize;

use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, confirm};
use crate::commands::admin::status::{Seen, gather};

/// Pause between two looks at the masters.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Arguments of the changing commands.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// Say what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Return when the masters have decided, without waiting until it is so
    #[arg(long)]
    no_wait: bool,
    /// Give up waiting after this time, such as 60s; the change goes on [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = crate::cli::arguments::duration)]
    wait_timeout: Option<Duration>,
    /// Do not ask, even where no more master may be lost afterwards
    #[arg(long)]
    yes: bool,
}

/// Which change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// This master, at this address.
    Add(u64, String),
    /// This one no more.
    Remove(u64),
    /// This one leads, or any other one.
    Transfer(Option<u64>),
}

impl Wanted {
    const fn word(&self) -> &'static str {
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

    /// What is still waited for; `None` when it is so. `before`: who led when it was asked for.
    fn missing(&self, seen: &Seen, before: Option<u64>) -> Option<String> {
        let Some(leader) = seen.leader() else {
            return Some("the masters elect a leader".to_owned());
        };
        let votes = |id: u64| {
            let mut voters = leader.config.iter().flat_map(|config| &config.masters);
            voters.any(|master| master.master_id == id)
        };
        match self {
            Self::Add(master, _) => {
                (!votes(*master)).then(|| format!("master {master} follows, and catches up"))
            }
            Self::Remove(master) => votes(*master).then(|| format!("master {master} still votes")),
            Self::Transfer(wanted) => {
                let there = match wanted {
                    Some(wanted) => leader.master_id == *wanted,
                    None => Some(leader.master_id) != before,
                };
                (!there).then(|| format!("master {} still leads", leader.master_id))
            }
        }
    }
}

/// What scripts get.
#[derive(Clone, Debug, Serialize)]
struct ChangeLine {
    change: &'static str,
    master: Option<u64>,
    dry_run: bool,
    before: Vec<u64>,
    after: Vec<u64>,
    effects: Vec<String>,
    /// What was, or would have to be, accepted.
    risk: Option<String>,
    /// Whether it was waited for.
    in_force: bool,
}

/// Runs one changing command.
pub(crate) async fn run(
    wanted: Wanted,
    args: Args,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let subject = wanted
        .master()
        .map_or_else(String::new, |m| format!(" {m}"));
    let what = format!("master {}{subject}", wanted.word());
    let seen = gather(global).await?;
    let before = seen.leader().map(|leader| leader.master_id);
    let send = async |dry_run, accept_risk| {
        let request = wire::ChangeMastersRequest {
            change: Some(wanted.change()),
            dry_run,
            accept_risk,
            ..Default::default()
        };
        let masters = seen.to_masters();
        let answer = masters.change_masters(request, global.timeout).await;
        answer.map_err(|error| Failure::write(what.clone(), &error))
    };
    let mut answer = send(true, false).await?;
    if !args.dry_run {
        if !answer.risk.is_empty() && !args.yes {
            confirm(&what, &format!("{}.\n", answer.risk))?;
        }
        answer = send(false, true).await?;
    }
    let mut line = ChangeLine {
        change: wanted.word(),
        master: wanted.master(),
        dry_run: args.dry_run,
        before: answer.before_master_ids,
        after: answer.after_master_ids,
        effects: answer.effects,
        risk: Some(answer.risk).filter(|risk| !risk.is_empty()),
        in_force: false,
    };
    if !args.dry_run && !args.no_wait {
        let wait = until(&wanted, before, global);
        match args.wait_timeout {
            None => wait.await,
            Some(limit) => tokio::time::timeout(limit, wait).await.map_err(|_| {
                let why = format!("it is decided, and not yet so after {limit:?}");
                let help = "it goes on by itself: `catena master list`";
                Failure::new(Exit::Unknown, "not_in_force", what.clone(), why, help)
            })?,
        }
        line.in_force = true;
    }
    show(&line, output)
}

/// Looks until it is so; shows what it waits for when stderr is a terminal.
async fn until(wanted: &Wanted, before: Option<u64>, global: &Global) {
    let bar = ProgressBar::new_spinner();
    loop {
        let missing = match gather(global).await {
            Ok(seen) => wanted.missing(&seen, before),
            Err(failure) => Some(failure.why),
        };
        let Some(missing) = missing else {
            bar.finish_and_clear();
            return;
        };
        bar.set_message(missing);
        bar.tick();
        tokio::time::sleep(LOOK_EVERY).await;
    }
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
        (false, false) => "are about to be",
    };
    let (before, after) = (ids(&line.before), ids(&line.after));
    output.line(format!("the masters {verb} {after} (before: {before})").as_bytes())?;
    for effect in line.effects.iter().chain(&line.risk) {
        output.line(format!("  {effect}").as_bytes())?;
    }
    if line.dry_run {
        output.line(b"nothing was changed")?;
    }
    Ok(())
}
