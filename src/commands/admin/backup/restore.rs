//! `catena backup restore`: checks a backup, then loads it into a running, empty cluster.

use catena_backup::read::{Backup, Plan};
use catena_backup::{BackupError, BackupStore};
use catena_client::admin::restore;
use catena_client::{Client, Options, ScanRange};
use catena_proto::ids::ClusterId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::restore_metadata::MetadataChanges;
use super::restore_report::Report;
use super::store::{StoreArgs, describe_windows, failure, incomplete, time, with_progress};
use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, format_bytes};
use crate::commands::admin::progress::Spinner;
use crate::commands::admin::timestamp;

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
    let (from, backup) = choose(&what, &store, &clusters).await?;
    let plan = check(&what, &backup, &args).await?;
    let mut report = Report::new(from, &plan, args.dry_run);
    let Some(client) = client else {
        return report.print(&plan, output);
    };
    if from == client.cluster() && !plan.source.shares_a_disk_with(client.nodes().iter()) {
        report.warnings.push(
            "this cluster has the id of the old one, and so cannot back up to the same store: \
             give its nodes another backup_store"
                .into(),
        );
    }
    let changes = match args.keys_only {
        true => MetadataChanges::default(),
        false => MetadataChanges::plan(&what, &plan, global, &mut report.warnings).await?,
    };
    report.settings_changed = changes.apply_settings(&what, global).await?;
    let work = async {
        let raised = restore::raise_versions(&client, plan.version_floor).await;
        raised.map_err(|error| Failure::write(&what, &error))?;
        let loaded = load(&what, &backup, &plan, &client).await?;
        // Last, so that the applications' credentials work only once the data is there.
        changes.apply_access(&what, global).await.map(|()| loaded)
    };
    let loaded = tokio::select! {
        loaded = Box::pin(work) => loaded,
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::local(&what, "interrupted", "")),
    };
    let loaded = loaded.map_err(|failure| interrupted(failure, from, args.to))?;
    if args.resume && has_more_keys_than(&what, &client, loaded.keys).await? {
        return Err(Failure::new(
            Exit::Unknown,
            "not_empty",
            what,
            "the cluster now has more keys than the backup had at that time",
            "it held other data, or a restore to another time; empty it and restore again",
        ));
    }
    (report.keys, report.bytes) = (Some(loaded.keys), Some(loaded.bytes));
    report.users_changed = changes.users();
    client.close().await;
    report.print(&plan, output)
}

/// Connects to the target cluster, and checks that it is empty.
async fn connect(what: &str, may_have_keys: bool, global: &Global) -> Result<Client, Failure> {
    let options = Options {
        timeout: global.timeout,
        connect_timeout: global.timeout,
        ..Options::default()
    };
    let client = global.connect(options).await?;
    if has_more_keys_than(what, &client, 0).await? && !may_have_keys {
        let id = client.cluster();
        return Err(Failure::new(
            Exit::Failed,
            "not_empty",
            what,
            format!("cluster {id} already has keys; nothing was changed"),
            "restore into a new or emptied cluster, or pass --resume to continue an interrupted restore",
        ));
    }
    Ok(client)
}

async fn has_more_keys_than(what: &str, client: &Client, keys: u64) -> Result<bool, Failure> {
    let mut scan = client.scan(ScanRange::all().keys_only().limited(keys + 1));
    let mut found = 0;
    while let Some(page) = (scan.next_page().await).map_err(|error| Failure::read(what, &error))? {
        found += page.len() as u64;
    }
    Ok(found > keys)
}

/// Selects the backup. Among several, those of clusters that were never written to do not count:
/// the new cluster may already back up to the same store.
async fn choose(
    what: &str,
    store: &BackupStore,
    clusters: &[ClusterId],
) -> Result<(ClusterId, Backup), Failure> {
    let failed = |why| failure(what, &why);
    let mut candidates = Vec::new();
    for cluster in clusters {
        let backup = Backup::open(store, *cluster).await.map_err(failed)?;
        if clusters.len() == 1 || backup.has_writes().await.map_err(failed)? {
            candidates.push((*cluster, backup));
        }
    }
    candidates
        .pop()
        .filter(|_| candidates.is_empty())
        .ok_or_else(|| {
            let all: Vec<String> = clusters.iter().map(ToString::to_string).collect();
            Failure::usage(
                what,
                format!(
                    "the store holds backups of several clusters: {}",
                    all.join(", ")
                ),
                "choose one with --from-cluster; `catena backup list` shows their times",
            )
        })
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
        let mut rows = backup.rows(shard.clone());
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
fn interrupted(failure: Failure, from: ClusterId, to: Option<u64>) -> Failure {
    let to = to
        .map(|at| format!(" --to {}", time(at)))
        .unwrap_or_default();
    Failure {
        status: Exit::Unknown as u8,
        why: format!("the restore is incomplete: {}", failure.why),
        help: format!("run the command again with --resume --from-cluster {from}{to}"),
        retryable: false,
        ..failure
    }
}
