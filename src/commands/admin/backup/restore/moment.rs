//! Chooses the state that a restore gets, and checks that the backup has it.
//!
//! Each shard's backup ends at its own last upload. Together those ends are a state that never
//! existed, so without `--to` a restore goes back to the latest moment that all of them have.

use catena_backup::read::{Backup, Plan};
use catena_client::KeyRange;
use catena_daemon::clock::wall_ms;

use super::super::store::{describe_windows, incomplete, time, with_progress};
use super::Args;
use crate::cli::exit::{Exit, Failure};

/// The age below which a time that the backup lacks may only be waiting for its upload.
const UPLOAD_PENDING_MS: u64 = 60_000;
/// The most by which the ends of two shards' backups differ while both work. It is far more than
/// uploads cause.
pub(super) const SPREAD_MS_MAX: u64 = 60_000;
const PER_SHARD_HELP: &str =
    "pass --per-shard for the latest state of each shard, which is not one moment";

/// Plans the restore. If it chooses the time, it sets `args.to`, and also returns the end of the
/// newest shard's backup.
pub(super) async fn plan(
    what: &str,
    backup: &Backup,
    range: &KeyRange,
    args: &mut Args,
) -> Result<(Plan, Option<u64>), Failure> {
    if args.to.is_none() && !args.per_shard {
        match plan_latest(what, backup, range, args).await {
            Ok(Some((plan, at_ms, newest_ms))) => {
                args.to = Some(at_ms);
                return Ok((plan, Some(newest_ms)));
            }
            Ok(None) => {}
            Err(failure) if args.partial && failure.status == Exit::Failed as u8 => {
                args.per_shard = true;
            }
            Err(failure) => return Err(failure),
        }
    }
    let plan = plan_at(what, backup, range, args, args.to).await?;
    if plan.problems.is_empty() || (args.partial && !plan.shards.is_empty()) {
        return Ok((plan, None));
    }
    Err(refusal(what, backup, args, &plan).await?)
}

async fn plan_at(
    what: &str,
    backup: &Backup,
    range: &KeyRange,
    args: &Args,
    to_ms: Option<u64>,
) -> Result<Plan, Failure> {
    let plan = with_progress(backup, backup.plan_range(to_ms, range)).await;
    plan.map_err(|why| args.source.failure(what, &why))
}

/// Returns the plan of the latest common moment, that moment, and the end of the newest shard's
/// backup. Returns `None` for a single shard, whose latest state is one moment whatever the clock.
async fn plan_latest(
    what: &str,
    backup: &Backup,
    range: &KeyRange,
    args: &Args,
) -> Result<Option<(Plan, u64, u64)>, Failure> {
    let ends = backup.ends(range).await;
    let ends = ends.map_err(|why| args.source.failure(what, &why))?;
    let [(oldest, at_ms), .., (newest, newest_ms)] = ends[..] else {
        return Ok(None);
    };
    if at_ms > 0 && newest_ms - at_ms > SPREAD_MS_MAX {
        let why = format!(
            "the backup of shard {oldest} ends at {}, and that of shard {newest} at {}: one is \
             stale, or a clock is wrong",
            time(at_ms),
            time(newest_ms)
        );
        let help = format!(
            "nothing was restored; pass --to {} to go without the later writes, or {PER_SHARD_HELP}",
            time(at_ms)
        );
        return Err(Failure::new(Exit::Failed, "out_of_range", what, why, help));
    }
    let plan = plan_at(what, backup, range, args, Some(at_ms)).await?;
    if plan.problems.is_empty() {
        return Ok(Some((plan, at_ms, newest_ms)));
    }
    let mut failure = refusal(what, backup, args, &plan).await?;
    if plan.problems.iter().all(|why| why.object().is_none()) {
        failure.why = format!("the shards have no common latest moment: {}", failure.why);
        failure.help = format!("{}; or {PER_SHARD_HELP}", failure.help);
    }
    Err(failure)
}

/// Returns the failure for a plan that has problems.
async fn refusal(
    what: &str,
    backup: &Backup,
    args: &Args,
    plan: &Plan,
) -> Result<Failure, Failure> {
    let help = if plan.problems.iter().any(|why| why.object().is_some()) {
        "put the objects back, choose another time with --to, or pass --partial to restore what is \
         intact"
            .to_owned()
    } else {
        let summary = backup.summarize().await;
        let windows = summary
            .map_err(|why| args.source.failure(what, &why))?
            .windows;
        let is_pending = |(to_ms, (_, end_ms)): (u64, &(u64, u64))| {
            let age_ms = wall_ms().checked_sub(to_ms);
            to_ms > *end_ms && age_ms.is_some_and(|age| age < UPLOAD_PENDING_MS)
        };
        let wait = if args.to.zip(windows.last()).is_some_and(is_pending) {
            "try again after the nodes' next upload, or "
        } else {
            ""
        };
        let windows = describe_windows(&windows);
        format!("{wait}choose another time with --to: {windows}")
    };
    let help = format!("nothing was restored; {help}");
    Ok(incomplete(what, &plan.problems, &help))
}
