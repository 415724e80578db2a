//! `catena backup restore`: checks a backup, then loads it into a running, empty cluster.

use catena_backup::BackupError;
use catena_backup::read::{Backup, Plan};
use catena_client::admin::restore;
use catena_client::{Client, Options, ScanRange};
use catena_proto::ids::ClusterId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::Serialize;

use super::restore_metadata::MetadataChanges;
use super::store::{StoreArgs, describe_windows, failure, incomplete, time, with_progress};
use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_bytes, note};
use crate::commands::admin::progress::Spinner;
use crate::commands::admin::timestamp::{self, rfc3339};

/// Batches of about 1 MiB that are being loaded at once.
const BATCHES_IN_FLIGHT_MAX: usize = 4;

/// Arguments of `catena backup restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The cluster at --endpoints must be running and empty, and may have any number of nodes and shards.
Every object that the restore needs is read and checked first. Keys keep their versions and their
remaining TTLs, and new versions are higher than any old one. Keep applications away until the
command has finished.

Examples:
  catena backup restore /mnt/backup                              # the latest state
  catena backup restore s3://bucket/catena --to 2026-03-01T12:00:00.250Z
  catena backup restore s3://bucket/catena --to '15m ago' --dry-run")]
pub(crate) struct Args {
    #[command(flatten)]
    source: StoreArgs,
    /// The time to restore: RFC 3339, a Unix time in seconds or milliseconds, or '10m ago'
    /// [default: the latest state of each shard]
    #[arg(long, visible_alias = "at", value_name = "TIME", value_parser = timestamp::parse)]
    to: Option<u64>,
    /// Check the backup and show what would be restored; needs no cluster
    #[arg(long)]
    dry_run: bool,
    /// If objects are missing or corrupt, or the backup ends too early, restore the closest intact
    /// state of each shard
    #[arg(long)]
    partial: bool,
    /// Continue an interrupted restore: accept a cluster that has keys, and leave those as they are
    #[arg(long)]
    resume: bool,
    /// Restore no settings, users or roles
    #[arg(long)]
    keys_only: bool,
}

/// The JSON output.
#[derive(Serialize)]
struct RestoredLine {
    dry_run: bool,
    from_cluster_id: String,
    /// `null` in a dry run, like `bytes`.
    keys: Option<u64>,
    bytes: Option<u64>,
    /// Every later version is higher than this.
    version_floor: u64,
    shards: Vec<ShardLine>,
    settings_changed: usize,
    users_changed: usize,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct ShardLine {
    shard: u64,
    seq: u64,
    /// Every write that was acknowledged before this time is included.
    complete_until: Option<String>,
}

/// The keys that were loaded, and the size of their keys and values.
#[derive(Clone, Copy, Default)]
struct Loaded {
    keys: u64,
    bytes: u64,
}

pub(super) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = args.source.what("restore");
    let (store, clusters) = args.source.open(&what).await?;
    // Before the backup is read, which can take long.
    let client = match args.dry_run {
        true => None,
        false => Some(connect(&what, args.resume, global).await?),
    };
    let from = choose(&what, clusters, client.as_ref().map(Client::cluster))?;
    let backup = Backup::open(&store, from).await;
    let backup = backup.map_err(|why| failure(&what, &why))?;
    let plan = check(&what, &backup, &args).await?;
    let mut line = RestoredLine::new(from, &plan, &args);
    if let Some(client) = client {
        let changes = match args.keys_only {
            true => MetadataChanges::default(),
            false => MetadataChanges::plan(&what, &plan, global, &mut line.warnings).await?,
        };
        let interrupted = |failure| interrupted(failure, &args);
        line.settings_changed = changes.apply_settings(&what, global).await?;
        let raised = restore::raise_versions(&client, plan.version_floor).await;
        raised.map_err(|error| interrupted(Failure::write(&what, &error)))?;
        let loaded = load(&what, &backup, &plan, &client)
            .await
            .map_err(interrupted)?;
        (line.keys, line.bytes) = (Some(loaded.keys), Some(loaded.bytes));
        // Last, so that the applications' credentials work only once the data is there.
        changes
            .apply_access(&what, global)
            .await
            .map_err(interrupted)?;
        line.users_changed = changes.users();
        client.close().await;
    }
    line.print(&plan, output)
}

/// Connects to the target cluster, and checks that it is empty.
async fn connect(what: &str, may_have_keys: bool, global: &Global) -> Result<Client, Failure> {
    let options = Options {
        timeout: global.timeout,
        connect_timeout: global.timeout,
        ..Options::default()
    };
    let client = global.connect(options).await?;
    let first = client
        .scan(ScanRange::all().keys_only().limited(1))
        .next()
        .await;
    if first
        .map_err(|error| Failure::read(what, &error))?
        .is_some()
        && !may_have_keys
    {
        return Err(Failure::new(
            Exit::Failed,
            "not_empty",
            what,
            format!(
                "cluster {} already has keys; nothing was changed",
                client.cluster()
            ),
            "restore into a new cluster, or pass --resume to continue an interrupted restore",
        ));
    }
    Ok(client)
}

/// Selects the backup. A new cluster may already back up to the same store.
fn choose(
    what: &str,
    mut clusters: Vec<ClusterId>,
    target: Option<ClusterId>,
) -> Result<ClusterId, Failure> {
    let all: Vec<String> = clusters.iter().map(ToString::to_string).collect();
    if clusters.len() > 1 {
        clusters.retain(|id| Some(*id) != target);
    }
    match clusters[..] {
        [only] => Ok(only),
        _ => Err(Failure::usage(
            what,
            format!(
                "the store holds backups of several clusters: {}",
                all.join(", ")
            ),
            "choose one with --from-cluster; `catena backup list` shows their times",
        )),
    }
}

/// Plans the restore, and fails unless the plan is what the arguments ask for.
async fn check(what: &str, backup: &Backup, args: &Args) -> Result<Plan, Failure> {
    let failed = |why: BackupError| failure(what, &why);
    let plan = with_progress(backup, backup.plan(args.to))
        .await
        .map_err(failed)?;
    if plan.problems.is_empty() || (args.partial && !plan.shards.is_empty()) {
        return Ok(plan);
    }
    let help = match plan.problems.iter().any(|it| it.object().is_some()) {
        true => {
            "put the objects back, choose another time with --to, or pass --partial to restore \
                 what is intact"
                .to_owned()
        }
        false => {
            let windows = backup.summarize().await.map_err(failed)?.windows;
            format!(
                "choose another time with --to: {}",
                describe_windows(&windows)
            )
        }
    };
    Err(incomplete(
        what,
        &plan.problems,
        &format!("nothing was restored; {help}"),
    ))
}

async fn load(
    what: &str,
    backup: &Backup,
    plan: &Plan,
    client: &Client,
) -> Result<Loaded, Failure> {
    let (spinner, mut loaded) = (Spinner::new(), Loaded::default());
    let mut loads = FuturesUnordered::new();
    let refused = |error| Failure::write(what, &error);
    for (done, shard) in plan.shards.iter().enumerate() {
        let mut rows = backup.rows(*shard);
        loop {
            let (keys, size) = (loaded.keys, format_bytes(loaded.bytes));
            let (no, all) = (done + 1, plan.shards.len());
            spinner.update(format!("shard {no} of {all}: {keys} keys, {size}"));
            let batch = tokio::select! {
                Some(sent) = loads.next() => {
                    Result::<u64, _>::map_err(sent, refused)?;
                    continue;
                }
                batch = rows.next(), if loads.len() < BATCHES_IN_FLIGHT_MAX => batch,
            };
            let Some(batch) = batch.map_err(|why| failure(what, &why))? else {
                break;
            };
            loaded.keys += batch.len() as u64;
            loaded.bytes += batch
                .iter()
                .map(|it| (it.key.len() + it.value.len()) as u64)
                .sum::<u64>();
            loads.push(restore::load(client, batch));
        }
    }
    while let Some(sent) = loads.next().await {
        sent.map_err(refused)?;
    }
    Ok(loaded)
}

/// Adjusts a failure after the first change: every other status promises that nothing changed.
fn interrupted(failure: Failure, args: &Args) -> Failure {
    let to = args
        .to
        .map(|at| format!(" --to {}", time(at)))
        .unwrap_or_default();
    Failure {
        status: Exit::Unknown as u8,
        why: format!("the restore is incomplete: {}", failure.why),
        help: format!("fix the cause, then run the command again with --resume{to}"),
        retryable: false,
        ..failure
    }
}

impl RestoredLine {
    fn new(from: ClusterId, plan: &Plan, args: &Args) -> Self {
        let shards = plan.shards.iter().map(|shard| ShardLine {
            shard: shard.shard.get(),
            seq: shard.position.get(),
            complete_until: rfc3339(shard.complete_ms),
        });
        let mut warnings: Vec<_> = plan.problems.iter().map(ToString::to_string).collect();
        if !args.keys_only {
            warnings.extend(plan.revoked_later.iter().map(|name| {
                format!("user {name} or one of its tokens was removed after that time, and stays removed")
            }));
        }
        Self {
            dry_run: args.dry_run,
            from_cluster_id: from.to_string(),
            keys: None,
            bytes: None,
            version_floor: plan.version_floor.get(),
            shards: shards.collect(),
            settings_changed: 0,
            users_changed: 0,
            warnings,
        }
    }

    fn print(&self, plan: &Plan, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            return output.json(self);
        }
        for warning in &self.warnings {
            note(&format!("warning: {warning}\n"));
        }
        let from = &self.from_cluster_id;
        let until = plan.shards.iter().map(|it| it.complete_ms).min();
        let until = time(until.unwrap_or(0));
        let text = match self.keys.zip(self.bytes) {
            None => format!("the backup of cluster {from} can be restored; nothing was changed"),
            Some((keys, bytes)) => format!(
                "restored cluster {from}\nkeys: {keys} ({})\nsettings changed: {}\nusers changed: {}\n\
                 new versions: above {}",
                format_bytes(bytes),
                self.settings_changed,
                self.users_changed,
                self.version_floor
            ),
        };
        let shards = plan.shards.len();
        output.line(format!("{text}\nshards: {shards}, complete until {until}").as_bytes())
    }
}
