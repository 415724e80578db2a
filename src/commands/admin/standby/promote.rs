//! `catena standby promote`: ends a standby at its primary's newest consistent state, and opens it.
//!
//! Each step is recorded in the standby, so the command continues where an earlier one has stopped.

use std::path::PathBuf;
use std::time::Duration;

use catena_backup::Fence;
use catena_backup::read::{Backup, LogFollower};
use catena_backup::standby::Phase;
use catena_client::admin::restore::raise_in;
use catena_client::{KeyRange, Seq};
use catena_daemon::clock::wall_ms;
use catena_proto::ids::ClusterId;
use catena_proto::limits::VERSION_FLOOR_MAX;
use catena_proto::restore::Raise;
use catena_proto::standby::{ClusterMode, StandbyConfig};
use catena_security::{KeyPairFiles, sign_fence};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::cuts::{Halt, Replica, Source};
use super::load::latest_ms;
use super::mode::{self, WaitArgs, refused};
use super::policies;
use super::tenure::{REPLACED, Standby, Tenure, WINDOW};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, warn};
use crate::cli::{Global, arguments, cluster};
use crate::commands::admin::backup::store::{StoreArgs, time};
use crate::commands::admin::progress::Spinner;
use crate::commands::admin::timestamp;
use crate::commands::admin::version_floor::VersionFloor;

/// The attempts to take over from a follower, which changes its row about twice a second.
const TAKEOVERS_MAX: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `catena standby promote`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Applies what the store still has, raises all versions above the primary's, and opens the cluster at
--endpoints. This cannot be undone. The primary's writes after the reported time are lost, and a
lock that was taken or renewed after it can have two holders. The command is safe to repeat.

Without --fence, the primary is not affected, so a promotion is also a rehearsal.

Examples:
  catena standby promote --fence              # the primary is lost
  catena standby promote --force              # the store is lost too
  catena standby promote --planned --fence    # after `catena standby hand-over` on the primary")]
pub(crate) struct Args {
    /// Fail unless the primary has been handed over, and the standby gets all its writes up to TIME,
    /// which `hand-over` prints [default: now, which needs the primary's next upload]
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "1ms ago", value_parser = timestamp::parse)]
    planned: Option<u64>,
    #[command(flatten)]
    wait: WaitArgs,
    /// Promote even if the store cannot be read, or has later writes that the standby cannot reach
    #[arg(long, conflicts_with = "planned")]
    force: bool,
    /// Leave a mark in the store, at which the primary stops accepting writes
    #[arg(long)]
    fence: bool,
    /// An admin's certificate under the primary's CA, which signs the mark [default: --cert-file]
    #[arg(long, value_name = "FILE", requires_all = ["fence", "fence_key"], value_parser = arguments::path())]
    fence_cert: Option<PathBuf>,
    /// The key of --fence-cert
    #[arg(long, value_name = "FILE", requires = "fence_cert", value_parser = arguments::path())]
    fence_key: Option<PathBuf>,
    /// The primary's backup store [default: until the promotion, the follower's]
    #[arg(long, value_parser = arguments::store)]
    store: Option<String>,
    /// The highest version that clients may have seen. Needed only if this machine's clock is wrong
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(..VERSION_FLOOR_MAX))]
    above: Option<u64>,
}

/// The JSON output.
#[derive(Default, Serialize)]
struct Report {
    /// Every write that the primary acknowledged before this time is included.
    cut: String,
    cut_ms: u64,
    /// The position that all new versions exceed; `None` if an earlier command has promoted.
    version_floor: Option<u64>,
    /// True if `--planned` has shown that the cut has the primary's last write.
    lost_nothing: bool,
    /// True if the mark of `--fence` is in the store.
    fenced: bool,
    warnings: Vec<String>,
}

pub(super) async fn run(args: &Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = "standby promote";
    let standby = &Standby::connect(what, global).await?;
    let held = mode::of(what, &cluster::poll(global).await?)?;
    let Some(primary) = held.primary else {
        let help = "pass the standby's --endpoints; `catena standby follow STORE` creates one";
        return Err(refused(what, "this cluster is not a standby", help));
    };
    let followed = standby
        .progress()
        .await?
        .map(|(progress, _)| progress.store);
    let store = args
        .store
        .clone()
        .or(followed.filter(|store| !store.is_empty()));
    let mut report = Report {
        cut_ms: held.cut_ms,
        ..Report::default()
    };
    let fence = args
        .fence
        .then(|| signed_fence(args, standby, primary, &mut report))
        .transpose()?;
    let open = async || {
        let unknown = || Failure::usage(what, "the primary's store is not known", "pass --store");
        let args = StoreArgs {
            store: store.clone().ok_or_else(unknown)?,
            from_cluster: Some(primary),
        };
        let (store, _) = args.open(what, global).await?;
        Ok::<_, Failure>(Source {
            args,
            store,
            primary,
        })
    };
    if held.mode == ClusterMode::Standby {
        let promoted = Box::pin(promote(args, standby, open().await, &mut report)).await;
        if promoted.is_err() {
            standby.leave().await;
        }
        promoted?;
    }
    let mut unfenced = None;
    if let Some(fence) = fence {
        let write = async |source: Source| {
            let written = fence.write(&source.store, primary).await;
            written.map_err(|why| source.args.failure(what, &why))
        };
        let written = async { write(open().await?).await }.await;
        report.fenced = written.is_ok();
        unfenced = written.err();
    }
    for key in standby.own_keys().await? {
        standby
            .client
            .delete(key)
            .await
            .map_err(|error| standby.failed(&error))?;
    }
    report.cut = time(report.cut_ms);
    report.print(output)?;
    let Some(failure) = unfenced else {
        return Ok(());
    };
    output.flush()?;
    Err(Failure {
        status: Exit::Unknown as u8,
        why: format!(
            "the cluster is promoted, but its primary is not fenced: {}",
            failure.why
        ),
        help: "repeat the command with --fence, and the primary's own store as --store".into(),
        ..failure
    })
}

/// Signs the fence before anything is changed, so that a wrong certificate stops the command.
fn signed_fence(
    args: &Args,
    standby: &Standby<'_>,
    primary: ClusterId,
    report: &mut Report,
) -> Result<Fence, Failure> {
    let mut fence = Fence {
        at_ms: wall_ms(),
        ..Fence::default()
    };
    let given = args.fence_cert.clone().zip(args.fence_key.clone());
    let Some((cert, key)) = given.or(standby.global.cert_file().zip(standby.global.key_file()))
    else {
        let why = "no certificate signs the fence, so it stops only a primary without TLS";
        report.warnings.push(why.into());
        return Ok(fence);
    };
    let signed = sign_fence(&KeyPairFiles { cert, key }, &fence.signed_contents(primary));
    let help = "pass an admin's --fence-cert and --fence-key; nothing was changed";
    fence.signature = signed.map_err(|why| Failure::usage(standby.what, why.to_string(), help))?;
    Ok(fence)
}

async fn promote(
    args: &Args,
    standby: &Standby<'_>,
    source: Result<Source, Failure>,
    report: &mut Report,
) -> Result<(), Failure> {
    let (what, global) = (standby.what, standby.global);
    let tenure = take_over(standby).await?;
    let raise = async {
        let Some(mut replica) = Replica::recover(&tenure).await? else {
            return Err(loading(what));
        };
        if tenure.progress().phase() == Phase::Following {
            catch_up(args, &mut replica, source, report).await?;
        }
        let bookmark = &replica.bookmark;
        let seen = Seq::new(bookmark.position_max.max(args.above.unwrap_or(0)));
        let floor = VersionFloor::above(seen, bookmark.newest_ms);
        if tenure.progress().phase() != Phase::Raising {
            floor.check(what, args.above)?;
            report
                .warnings
                .extend(floor.warnings().chain(policies::follow(&tenure).await?));
            replica.finish().await?;
            let raising = tenure.update(|progress| {
                // Only a skip lets the time pass, so the floor must be ahead of every log.
                progress.floor = floor.floor.get().max(progress.limit + WINDOW);
                progress.set_phase(Phase::Raising);
            });
            raising.await?;
        }
        let raise = Raise {
            floor: Seq::new(tenure.progress().floor),
            elapsed_ms: bookmark.elapsed_ms,
        };
        let (client, all) = (&standby.client, &KeyRange::all());
        raise_in(client, all, raise)
            .await
            .map_err(|error| standby.failed(&error))?;
        floor
            .announce(client, all)
            .await
            .map_err(|error| standby.failed(&error))?;
        (report.cut_ms, report.version_floor) = (bookmark.at_ms, Some(raise.floor.get()));
        report.lost_nothing = args.planned.is_some() && lack(args, &replica).is_none();
        Ok(bookmark.at_ms)
    };
    let open = async {
        let cut_ms = tenure.hold(Box::pin(raise)).await?;
        let view = cluster::poll(global).await?;
        let wanted = StandbyConfig {
            mode: ClusterMode::Open,
            cut_ms,
            promoted_seq: Seq::new(tenure.progress().floor),
            ..mode::of(what, &view)?
        };
        mode::set(what, global, &view, wanted).await.map(drop)
    };
    let Err(failure) = open.await else {
        return Ok(());
    };
    if !matches!(tenure.progress().phase(), Phase::Final | Phase::Raising) {
        return Err(failure);
    }
    Err(Failure {
        status: Exit::Unknown as u8,
        why: format!("the promotion is incomplete: {}", failure.why),
        help: "run the command again".into(),
        ..failure
    })
}

fn loading(what: &str) -> Failure {
    let why = "the standby has not finished loading a full copy";
    refused(
        what,
        why,
        "keep `catena standby follow STORE` running until `catena status` shows a cut",
    )
}

/// Takes the standby from its follower, which then waits.
async fn take_over<'a>(standby: &'a Standby<'a>) -> Result<Tenure<'a>, Failure> {
    let mut attempts = 1;
    loop {
        let view = cluster::poll(standby.global).await?;
        if view.leader().is_none() {
            let (why, help) = (
                "the standby's masters have no leader",
                "see `catena status`",
            );
            return Err(Failure::new(
                Exit::Unavailable,
                "unavailable",
                standby.what,
                why,
                help,
            ));
        }
        let seen = standby.progress().await?;
        if seen
            .as_ref()
            .and_then(|(progress, _)| progress.promotable_ms())
            .is_none()
        {
            return Err(loading(standby.what));
        }
        match standby.take_over(seen, &view).await {
            Err(failure) if failure.code == REPLACED && attempts < TAKEOVERS_MAX => attempts += 1,
            taken => return taken,
        }
    }
}

/// Returns the reason why the standby may lack the writes of a hand-over, and the help for it.
fn lack(args: &Args, replica: &Replica<'_>) -> Option<(String, &'static str)> {
    let config = replica.metadata.config.standby;
    if config.mode != ClusterMode::ReadOnly || config.last_write_ms == 0 {
        let why = "the store does not show that the primary has stopped".into();
        return args
            .planned
            .map(|_| (why, "run `catena standby hand-over` on the primary"));
    }
    // The config may be that of an earlier hand-over, which was canceled.
    let until_ms = config.last_write_ms.max(args.planned.unwrap_or(0));
    (replica.bookmark.at_ms < until_ms).then(|| {
        let why = format!("the store does not reach {}", time(until_ms));
        (
            why,
            "try again when it does, with --planned and the time that `hand-over` has printed",
        )
    })
}

/// Applies the rest of the store. Fails if the promotion would lose writes that it need not lose.
async fn catch_up(
    args: &Args,
    replica: &mut Replica<'_>,
    source: Result<Source, Failure>,
    report: &mut Report,
) -> Result<(), Failure> {
    let what = replica.tenure.standby.what;
    let obstacle = match source {
        Ok(source) => drain(args, replica, &source, report).await?,
        Err(failure) => Some(failure),
    };
    let Some(failure) = obstacle else {
        return Ok(());
    };
    if args.force {
        report
            .warnings
            .push(format!("later writes may be lost: {}", failure.why));
        return Ok(());
    }
    let help = format!(
        "nothing was changed; {}; or pass --force to lose the writes after {}",
        failure.help,
        time(replica.bookmark.at_ms)
    );
    Err(Failure {
        what: what.into(),
        help,
        ..failure
    })
}

/// Applies the cuts that the store has. Returns the reason why later writes are missing, if any.
async fn drain(
    args: &Args,
    replica: &mut Replica<'_>,
    source: &Source,
    report: &mut Report,
) -> Result<Option<Failure>, Failure> {
    let (tenure, what) = (replica.tenure, replica.tenure.standby.what);
    let (began, spinner) = (Instant::now(), Spinner::new());
    let mut logs = LogFollower::new(&source.store, source.primary);
    loop {
        spinner.update(format!(
            "applying the writes after {}",
            time(replica.bookmark.at_ms)
        ));
        // A primary that still writes must not keep the promotion waiting.
        let obstacle = match replica.catch_up(source, &mut logs, wall_ms()).await? {
            Some(Halt::Failed(failure)) => return Ok(Some(failure)),
            Some(Halt::Obstacle(obstacle)) => Some(obstacle.to_string()),
            None => None,
        };
        if let Some(obstacle) = &obstacle {
            let latest =
                async { latest_ms(&Backup::open(&source.store, source.primary).await?).await };
            match latest.await {
                Ok(Some(at_ms)) if at_ms > replica.bookmark.target_ms => {
                    let why = format!("{obstacle}; the store has a full copy for {}", time(at_ms));
                    return Ok(Some(refused(
                        what,
                        why,
                        "let `catena standby follow STORE` load it",
                    )));
                }
                Ok(_) => {}
                Err(why) => return Ok(Some(source.failed(tenure, &why))),
            }
        }
        let missing = obstacle.clone().filter(|_| args.planned.is_some());
        let Some((why, help)) = lack(args, replica).or(missing.map(|why| (why, "try again")))
        else {
            report
                .warnings
                .extend(obstacle.map(|why| format!("later changes are lost: {why}")));
            return Ok(None);
        };
        // Only a hand-over that has begun is worth a wait.
        let is_stopping = replica.metadata.config.standby.mode == ClusterMode::ReadOnly;
        if args.planned.is_none() || !is_stopping || began.elapsed() >= args.wait.max_wait {
            return Ok(Some(refused(what, why, help)));
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Report {
    fn print(&self, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            return output.json(self);
        }
        self.warnings.iter().for_each(|why| warn(why, false));
        let cut = &self.cut;
        let mut lines = vec![match self.version_floor {
            Some(floor) => format!(
                "promoted with the primary's state of {cut}; new versions are above {floor}"
            ),
            None => format!("already promoted, with the primary's state of {cut}"),
        }];
        lines.extend(
            self.lost_nothing
                .then(|| "it has the primary's last write".into()),
        );
        lines.extend(
            self.fenced.then(|| {
                "the fence is in the store; check that the primary, if it runs, raises CLUSTER_FENCED".into()
            }),
        );
        output.line(lines.join("\n").as_bytes())
    }
}
