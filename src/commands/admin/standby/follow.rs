//! `catena standby follow`: makes an empty cluster a standby, and keeps it close to its primary.

use std::cell::RefCell;
use std::time::Duration;

use catena_backup::read::{LogFollower, Obstacle};
use catena_backup::standby::Phase;
use catena_client::Seq;
use catena_client::admin::ClusterView;
use catena_proto::backoff::Backoff;
use catena_proto::ids::ClusterId;
use catena_proto::standby::{ClusterMode, StandbyConfig};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use super::cuts::{Halt, Replica, Source, UNFINISHED};
use super::load::Load;
use super::mode;
use super::policies;
use super::tenure::{HEARTBEAT, Standby, Tenure, recoveries};
use crate::cli::exit::Failure;
use crate::cli::output::{Format, Output, format_keys, warn};
use crate::cli::{Global, arguments, cluster};
use crate::commands::admin::backup::store::{StoreArgs, time};
use crate::commands::admin::backup::{NOT_EMPTY, check_empty};
use crate::serve::signals::StopSignals;

/// The time without a heartbeat after which another follower takes over.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// Arguments of `catena standby follow`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Runs until the standby is promoted, or until SIGTERM. It needs an admin's credentials for the
standby at --endpoints, and the right to read the store; it never connects to the primary. After a
restart it continues, and a second follower waits until the first one has been silent for 5 s.

`catena status` shows the lag. The standby refuses all reads and writes of clients.

Examples:
  catena standby follow s3://bucket/catena
  catena standby follow /mnt/backup --max-lag 30s --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    source: StoreArgs,
    /// The pause between two looks at the store; each costs a few requests for each shard
    #[arg(long, default_value = "500ms", value_name = "DURATION", value_parser = arguments::duration)]
    interval: Duration,
    /// The lag above which the standby raises the alarm STANDBY_LAG
    #[arg(long, default_value = "2m", value_name = "DURATION", value_parser = arguments::duration)]
    max_lag: Duration,
    /// The time for which a missing part of the log may stop the standby, before it loads a later
    /// full copy. It cannot be promoted during that load
    #[arg(long, default_value = "2m", value_name = "DURATION", value_parser = arguments::duration)]
    reload_after: Duration,
    /// After the promotion, wait for a signal, so that an orchestrator does not restart the command
    #[arg(long)]
    stay: bool,
}

/// A line of the output.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Event {
    Loading { cut: String, why: String },
    Loaded { cut: String, rows: u64 },
    Following { cut: String },
    Waiting { why: &'static str },
    Promoted { cut: String },
}

impl Event {
    fn print(&self, output: &mut Output) -> Result<(), Failure> {
        let text = match self {
            Self::Loading { cut, why } => format!("loading a full copy as of {cut}: {why}"),
            Self::Loaded { cut, rows } => format!("loaded {} as of {cut}", format_keys(*rows)),
            Self::Following { cut } => format!("following the primary from {cut}"),
            Self::Waiting { why } => format!("waiting: {why}"),
            Self::Promoted { cut } => format!("promoted with the state of {cut}"),
        };
        if output.is_json() {
            output.json(self)?;
        } else {
            output.line(text.as_bytes())?;
        }
        output.flush()
    }
}

pub(super) async fn run(args: &Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = &args.source.what("standby follow");
    let mut stop = StopSignals::of_command()?;
    let (standby, output) = (Standby::connect(what, global).await?, RefCell::new(output));
    let follow = async {
        if let Some(source) = begin(args, &standby).await? {
            let (standby, source, output) = (&standby, &source, &output);
            Follower {
                args,
                standby,
                source,
                output,
            }
            .run()
            .await?;
        }
        let cut = time(mode::of(what, &cluster::poll(global).await?)?.cut_ms);
        Event::Promoted { cut }.print(&mut output.borrow_mut())?;
        if args.stay {
            std::future::pending::<()>().await;
        }
        Ok(())
    };
    let followed = tokio::select! {
        followed = Box::pin(follow) => followed,
        () = stop.next() => Ok(()),
    };
    let _ = timeout(global.timeout, standby.leave()).await;
    followed
}

/// Makes the cluster a standby unless it is one, and opens its primary's backup. Returns `None` if
/// it has been promoted, and the command stays.
async fn begin(args: &Args, standby: &Standby<'_>) -> Result<Option<Source>, Failure> {
    let (what, global) = (standby.what, standby.global);
    let view = cluster::poll(global).await?;
    let held = mode::of(what, &view)?;
    let is_standby = held.mode == ClusterMode::Standby;
    if held.primary.is_some() && !is_standby {
        let help = "pass the --endpoints of a new, empty cluster";
        let promoted = Failure::usage(what, "this cluster has been promoted", help);
        return if args.stay { Ok(None) } else { Err(promoted) };
    }
    let (store, mut clusters) = args.source.open(what, global).await?;
    // The standby may back up to the same store.
    clusters.retain(|id| *id != view.cluster);
    let primary = match held.primary {
        Some(primary) if clusters.contains(&primary) => primary,
        Some(primary) => {
            let why = format!("this cluster is the standby of cluster {primary}");
            return Err(Failure::usage(
                what,
                why,
                "pass the store with that cluster's backup",
            ));
        }
        None if clusters.is_empty() => {
            let why = "the backup has the ID of the cluster at the endpoints";
            let help = "pass the --endpoints of a new cluster, which has an ID of its own";
            return Err(Failure::usage(what, why, help));
        }
        None => args.source.choose(what, &store, &clusters).await?.0,
    };
    if !standby.has_begun(&view).await?
        && let Err(failure) = become_standby(standby, &view, primary).await
    {
        // A second follower may have been faster, and changed the config again.
        let view = cluster::poll(global).await?;
        if mode::of(what, &view)?.primary != Some(primary) || !standby.has_begun(&view).await? {
            return Err(failure);
        }
    }
    let args = args.source.clone();
    Ok(Some(Source {
        args,
        store,
        primary,
    }))
}

async fn become_standby(
    standby: &Standby<'_>,
    view: &ClusterView,
    primary: ClusterId,
) -> Result<(), Failure> {
    let (what, global, held) = (standby.what, standby.global, mode::of(standby.what, view)?);
    let check = async || match check_empty(what, &standby.client).await {
        // The rows are those of a second follower.
        Err(failure) if failure.code == NOT_EMPTY && standby.progress().await?.is_some() => Ok(()),
        Err(failure) if failure.code == NOT_EMPTY => {
            let help = "pass the --endpoints of a new cluster: a standby starts empty".into();
            Err(Failure { help, ..failure })
        }
        checked => checked,
    };
    check().await?;
    let wanted = StandbyConfig {
        mode: ClusterMode::Standby,
        primary: Some(primary),
        ..held
    };
    let changed_at = mode::set(what, global, view, wanted).await?.changed_at;
    // A client may have written until the nodes had the mode.
    let checked = check().await;
    if checked.is_err() && held.mode != ClusterMode::Standby {
        mode::set(what, global, view, StandbyConfig { changed_at, ..held }).await?;
    }
    checked
}

/// A process that follows, or waits for its turn.
struct Follower<'a, 'o> {
    args: &'a Args,
    standby: &'a Standby<'a>,
    source: &'a Source,
    output: &'a RefCell<&'o mut Output>,
}

impl Follower<'_, '_> {
    fn print(&self, event: &Event) -> Result<(), Failure> {
        event.print(&mut self.output.borrow_mut())
    }

    fn warn(&self, why: &str) {
        let Standby { what, global, .. } = self.standby;
        warn(&format!("{what}: {why}"), global.output == Format::Json);
    }

    /// Returns true if another process has taken over, which explains any failure.
    async fn is_replaced(&self) -> bool {
        let row = self.standby.progress().await;
        row.is_ok_and(|row| row.is_none_or(|(progress, _)| progress.follower != self.standby.id))
    }

    /// Returns once the standby is promoted. It outlasts every failure of the cluster and the store.
    async fn run(&self) -> Result<(), Failure> {
        let (mut retry, mut failed_why) = (RETRY, String::new());
        loop {
            let began = Instant::now();
            let failure = match self.take_over().await {
                Ok(None) => return Ok(()),
                Ok(Some(tenure)) => {
                    let Err(failure) = tenure
                        .hold(Box::pin(self.serve(&tenure, &failed_why)))
                        .await;
                    failure
                }
                Err(failure) => failure,
            };
            if failure.code == Failure::stdout_closed().code {
                return Err(failure);
            }
            if began.elapsed() > 2 * retry.delay() + SILENCE_MAX {
                retry.reset();
            }
            if !self.is_replaced().await {
                self.warn(&format!("retrying: {}", failure.why));
                failed_why = failure.why;
            }
            sleep(retry.next_delay()).await;
        }
    }

    /// Waits until no other process works on the standby. Returns `None` if it is promoted.
    async fn take_over(&self) -> Result<Option<Tenure<'_>>, Failure> {
        let (standby, mut shown) = (self.standby, "");
        let mut heard: Option<(Seq, Instant)> = None;
        loop {
            // The row first: a promotion deletes it only after it has changed the mode.
            let seen = standby.progress().await?;
            let view = cluster::poll(standby.global).await?;
            if mode::of(standby.what, &view)?.mode != ClusterMode::Standby {
                return Ok(None);
            }
            let why = seen.as_ref().and_then(|(progress, version)| {
                heard.take_if(|(last, _)| last != version);
                let silence = heard.get_or_insert((*version, Instant::now())).1.elapsed();
                if matches!(progress.phase(), Phase::Final | Phase::Raising) {
                    return Some(UNFINISHED);
                }
                let is_free =
                    [0, standby.id].contains(&progress.follower) || silence >= SILENCE_MAX;
                (!is_free).then_some("another process works on this standby")
            });
            let Some(why) = why else {
                return standby.take_over(seen, &view).await.map(Some);
            };
            if std::mem::replace(&mut shown, why) != why {
                self.print(&Event::Waiting { why })?;
            }
            sleep(HEARTBEAT).await;
        }
    }

    /// Follows until the tenure ends. `failed_why` is the cause that ended the previous one.
    async fn serve(&self, tenure: &Tenure<'_>, failed_why: &str) -> Result<!, Failure> {
        let store = catena_snapshots::without_credentials(&self.source.args.store).to_string();
        let lag_max_ms = u64::try_from(self.args.max_lag.as_millis()).ok();
        let begun = tenure.update(|progress| {
            (progress.store, progress.lag_max_ms) = (store, lag_max_ms);
            failed_why.clone_into(&mut progress.why);
        });
        begun.await?;
        // The masters may be down, which must not hold the rows up.
        tokio::select! {
            failed = self.follow_rows(tenure) => failed,
            never = self.follow_policies(tenure) => never,
            failure = self.notice_recovery(tenure) => Err(failure),
        }
    }

    /// Waits until the standby itself has lost data, which the next takeover makes up for.
    async fn notice_recovery(&self, tenure: &Tenure<'_>) -> Failure {
        let known = tenure.progress().recoveries;
        while !cluster::poll(self.standby.global)
            .await
            .is_ok_and(|view| recoveries(&view) > known)
        {
            sleep(RECOVERY_CHECK_INTERVAL).await;
        }
        mode::refused(
            self.standby.what,
            "a shard of the standby has been recovered",
            "",
        )
    }

    async fn follow_policies(&self, tenure: &Tenure<'_>) -> ! {
        let mut retry = RETRY;
        loop {
            match policies::follow_changes(tenure).await {
                Ok(warnings) => {
                    warnings.iter().for_each(|why| self.warn(why));
                    retry.reset();
                }
                Err(_) if self.is_replaced().await => {}
                Err(failure) => self.warn(&format!("users and settings wait: {}", failure.why)),
            }
            sleep(retry.next_delay()).await;
        }
    }

    async fn follow_rows(&self, tenure: &Tenure<'_>) -> Result<!, Failure> {
        let (mut logs, mut retry) = (
            LogFollower::new(&self.source.store, self.source.primary),
            RETRY,
        );
        loop {
            let (load, why) = match Replica::recover(tenure).await? {
                Some(replica) => self.follow_logs(replica, &mut logs).await?,
                None => match Load::plan(tenure, self.source, 0).await {
                    Ok(Some(load)) => (load, "the standby has no complete state".into()),
                    planned => {
                        let why = planned.err().map(|failure| failure.why);
                        self.report(tenure, &why.unwrap_or_default()).await?;
                        sleep(retry.next_delay()).await;
                        continue;
                    }
                },
            };
            let cut = time(load.bookmark.at_ms);
            self.print(&Event::Loading {
                cut: cut.clone(),
                why,
            })?;
            load.begin(tenure).await?;
            let rows = load.run(tenure, self.source).await?;
            self.print(&Event::Loaded { cut, rows })?;
        }
    }

    /// Applies cuts until only a full copy leads further. Returns its load, and the reason.
    async fn follow_logs(
        &self,
        mut replica: Replica<'_>,
        logs: &mut LogFollower,
    ) -> Result<(Load, String), Failure> {
        let (tenure, mut retry, mut moved_at) = (replica.tenure, RETRY, Instant::now());
        self.print(&Event::Following {
            cut: time(replica.bookmark.at_ms),
        })?;
        loop {
            let before_ms = replica.bookmark.at_ms;
            let halt = replica.catch_up(self.source, logs, u64::MAX).await?;
            if halt.is_none() || replica.bookmark.at_ms != before_ms {
                (moved_at, retry) = (Instant::now(), RETRY);
            }
            // Objects that are late for a moment are normal in a store that is being copied.
            let (stopped, mut pause) = (moved_at.elapsed(), self.args.interval);
            let why = halt
                .as_ref()
                .filter(|_| stopped >= SILENCE_MAX)
                .map(Halt::why);
            self.report(tenure, &why.unwrap_or_default()).await?;
            let needs_copy = match &halt {
                Some(Halt::Obstacle(Obstacle::Lost(_))) => true,
                Some(Halt::Failed(failure)) if failure.retryable => false,
                Some(_) => stopped >= self.args.reload_after,
                None => false,
            };
            if let Some(halt) = halt.filter(|_| needs_copy) {
                if let Ok(Some(load)) =
                    Load::plan(tenure, self.source, replica.bookmark.target_ms).await
                {
                    return Ok((load, halt.why()));
                }
                pause = pause.max(retry.next_delay());
            }
            sleep(pause).await;
        }
    }

    /// Shows a new reason why the standby does not advance, here and in `catena status`.
    async fn report(&self, tenure: &Tenure<'_>, why: &str) -> Result<(), Failure> {
        if tenure.progress().why == why {
            return Ok(());
        }
        if !why.is_empty() {
            self.warn(why);
        }
        tenure
            .update(|progress| why.clone_into(&mut progress.why))
            .await
    }
}
