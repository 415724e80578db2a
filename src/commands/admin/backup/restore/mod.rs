//! `catena backup restore`: checks a backup, and then loads it into an empty cluster, puts some of its
//! keys back into a running one, or writes it to a file.

mod load;
mod logged;
mod metadata;
mod put_back;
mod report;
mod rows;

use std::path::PathBuf;

use bytes::Bytes;
use catena_backup::read::{Backup, Plan};
use catena_client::admin::restore::{OperationRecord, RestoredRow};
use catena_client::{Client, KeyRange};
use catena_composite::Seal;
use catena_daemon::clock::wall_ms;
use catena_etcd::{parse_namespace, row_of_key};
use catena_proto::access::ETCD_NAMESPACE_DEFAULT;
use catena_proto::ids::{ClusterId, Seq};
use catena_proto::limits::VERSION_FLOOR_MAX;
use catena_resp::database_prefix;
use futures::{StreamExt, stream};
use tokio::sync::mpsc;

use self::metadata::MetadataChanges;
use self::report::Report;
use self::rows::{Batches, RowSource};
use super::store::{StoreArgs, describe_windows, incomplete, time, with_progress};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::{Global, arguments};
use crate::commands::admin::timestamp;
use crate::commands::admin::version_floor::VersionFloor;
use crate::commands::data::claims::Skipped;
use crate::commands::data::collections::Copied;
use crate::commands::data::dump::Destination;
use crate::commands::data::room::{EvictionArgs, Room};
use crate::commands::data::{Encoding, collections};

pub(crate) use self::load::{NOT_EMPTY, check_empty};
pub(super) use self::rows::incomplete_collections;

/// Arguments of `catena backup restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Every object that the restore needs is read and checked first. A request to the store is retried
until it has made no progress for --timeout. There are three ways to restore:

  (default)  Loads keys, settings and users into the empty cluster at --endpoints, which may have
             any number of nodes and shards. Keys keep their versions, and new versions are higher
             than any old one. Redis and etcd clients are refused until the command has finished;
             keep other applications away.
  --prefix   Puts keys back into a cluster that is in use, as new writes. Keys that exist are kept,
             and locks and leases are skipped. So do --all, --etcd-prefix and --redis-db.
  --to-file  Writes a file for `catena import`, and needs no cluster.

Examples:
  catena backup restore /mnt/backup                              # the latest moment
  catena backup restore s3://bucket/catena --to 2026-03-01T12:00:00.250Z
  catena backup restore s3://bucket/catena --to '15m ago' --prefix user/ --dry-run
  catena backup restore s3://bucket/catena --to '15m ago' --prefix user/
  catena backup restore s3://bucket/catena --to '15m ago' --etcd-prefix /app/
  catena backup restore s3://bucket/catena --to '15m ago' --redis-db 0 --prefix session:
  catena backup restore s3://bucket/catena --to '1d ago' --to-file yesterday.jsonl")]
#[command(group = clap::ArgGroup::new("put_back").multiple(true))]
pub(crate) struct Args {
    #[command(flatten)]
    source: StoreArgs,
    /// The time to restore: RFC 3339, a Unix time in seconds or milliseconds, or '10m ago'
    /// [default: the latest moment that every shard has]
    #[arg(long, visible_alias = "at", value_name = "TIME", value_parser = timestamp::parse)]
    to: Option<u64>,
    /// Restore the latest state of each shard, which loses the least, but is not one moment
    #[arg(long, conflicts_with = "to")]
    per_shard: bool,
    /// Put back only the keys that start with PREFIX, into a cluster that may have other data
    #[arg(
        long,
        value_name = "PREFIX",
        allow_hyphen_values = true,
        group = "put_back"
    )]
    prefix: Option<String>,
    /// Like --prefix, for every key
    #[arg(long, group = "put_back", conflicts_with = "prefix")]
    all: bool,
    /// Like --prefix, for keys as etcd clients name them
    #[arg(
        long,
        value_name = "PREFIX",
        allow_hyphen_values = true,
        group = "put_back"
    )]
    #[arg(conflicts_with_all = ["prefix", "all"])]
    etcd_prefix: Option<String>,
    /// The namespace of --etcd-prefix [default: default]
    #[arg(long, value_name = "NAME", requires = "etcd_prefix", value_parser = parse_namespace)]
    etcd_namespace: Option<String>,
    /// Like --prefix, for a Redis database; --prefix then selects its keys as Redis clients name them
    #[arg(long, value_name = "DB", group = "put_back", value_parser = arguments::redis_database)]
    #[arg(conflicts_with_all = ["all", "etcd_prefix"])]
    redis_db: Option<u32>,
    /// With --prefix or --all, also replace the keys that have another value now
    #[arg(long, requires = "put_back", conflicts_with = "to_file")]
    overwrite: bool,
    /// Write an export to FILE, or to stdout with `-`, and leave every cluster alone
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    to_file: Option<PathBuf>,
    /// Check the backup and count its keys, without changing anything; needs no cluster
    #[arg(long)]
    dry_run: bool,
    /// If objects are missing or corrupt, or the backup ends too early, restore the closest intact
    /// state of each shard
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    eviction: EvictionArgs,
    /// Continue an interrupted restore: accept a cluster that has keys, and leave those as they are
    #[arg(long, conflicts_with_all = ["put_back", "to_file"])]
    resume: bool,
    /// Restore no settings, users, roles, quotas, keep-together patterns or scaling policy
    #[arg(long)]
    keys_only: bool,
    /// Copy the keys into a new cluster with versions that start again at 1, as do fencing tokens
    /// and etcd revisions. Locks and leases are skipped
    #[arg(long, conflicts_with_all = ["put_back", "to_file"])]
    new_versions: bool,
    /// The highest version that clients may have seen. Needed only if this machine's clock is wrong,
    /// or if an earlier restore has warned of its clock
    #[arg(long, value_name = "VERSION", conflicts_with_all = ["new_versions", "to_file"])]
    #[arg(value_parser = clap::value_parser!(u64).range(..VERSION_FLOOR_MAX))]
    above: Option<u64>,
    #[command(flatten)]
    encoding: Encoding,
}

impl Args {
    const fn puts_back(&self) -> bool {
        self.selects() || self.all
    }

    /// Returns true if a flag names some of the keys.
    const fn selects(&self) -> bool {
        self.prefix.is_some() || self.etcd_prefix.is_some() || self.redis_db.is_some()
    }

    const fn restores_metadata(&self) -> bool {
        !self.keys_only && !self.puts_back() && self.to_file.is_none()
    }

    fn range(&self, what: &str) -> Result<KeyRange, Failure> {
        let given = self.prefix.as_deref().or(self.etcd_prefix.as_deref());
        if given == Some("") {
            // An empty prefix usually comes from an unset variable in a script.
            let why = "the prefix is empty, which would restore every key";
            return Err(Failure::usage(
                what,
                why,
                "pass a non-empty prefix, or use --all",
            ));
        }
        let prefix = self.encoding.bytes("prefix", given.unwrap_or_default())?;
        Ok(KeyRange::prefix(if self.etcd_prefix.is_some() {
            let namespace = self.etcd_namespace.as_deref();
            row_of_key(namespace.unwrap_or(ETCD_NAMESPACE_DEFAULT), &prefix)
        } else {
            let database = self.redis_db.and_then(database_prefix).unwrap_or_default();
            Bytes::from([database, &prefix].concat())
        }))
    }
}

/// The destination of the rows.
enum Target {
    DryRun,
    File(Destination),
    Cluster(Client),
}

pub(super) async fn run(
    mut args: Args,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = &args.source.what("backup restore");
    let range = args.range(what)?;
    let (store, clusters) = args.source.open(what, global).await?;
    // Before the backup is read, which can take long.
    let target = match &args.to_file {
        _ if args.dry_run => Target::DryRun,
        Some(path) => {
            let what = format!("{what} to {}", path.display());
            Target::File(Destination::open(path, &what)?)
        }
        None => Target::Cluster(connect(what, &args, global).await?),
    };
    let (from, backup) = args.source.choose(what, &store, &clusters).await?;
    let (plan, newest_ms) = &Box::pin(choose_plan(what, &backup, &range, &mut args)).await?;
    let seen = plan.position_max.max(Seq::new(args.above.unwrap_or(0)));
    let floor = VersionFloor::above(seen, plan.newest_ms().unwrap_or(u64::MAX));
    let reported = if args.new_versions {
        Seq::ZERO
    } else {
        floor.floor
    };
    let mut report = Report::new(from, plan, reported, &args, *newest_ms);
    let source = RowSource {
        what,
        store: &args.source,
        backup: &backup,
        plan,
        seal: Seal::new(from.to_bytes()),
    };
    let mut room = Room::default();
    if args.to_file.is_none() {
        room = Box::pin(metadata::check_room(source, &args, global)).await?;
        report.complete &= room.keeps_all();
    }
    let mut unfinished_file = None;
    match target {
        Target::DryRun => {
            if !args.new_versions && !args.puts_back() && args.to_file.is_none() {
                floor.check(what, args.above)?;
            }
            if !args.puts_back() && !args.resume && args.to_file.is_none() {
                report
                    .warnings
                    .extend(warn_if_not_empty(what, &args, global).await);
            }
            let deleted = Box::pin(source.deleted_values(args.to, &range)).await?;
            let (count, skipped, incomplete) = source.count(deleted, &args).await?;
            report.require_complete(what, &incomplete, &args)?;
            report.count(count);
            report.skip(skipped);
        }
        Target::File(file) => {
            let deleted = Box::pin(source.deleted_values(args.to, &range)).await?;
            let export = source.export(from, file, deleted, output);
            let (count, incomplete, file) = Box::pin(export).await?;
            unfinished_file = Some(file);
            report.require_complete(what, &incomplete, &args)?;
            report.count(count);
        }
        Target::Cluster(client) => {
            let job = Job {
                args: &args,
                global,
                client: &client,
                from,
                range,
                floor,
                source,
                room,
            };
            Box::pin(job.run(&mut report)).await?;
            client.close().await;
        }
    }
    report.explain_nothing(what, &args, &backup.operations())?;
    if let Some(file) = unfinished_file {
        file.finish(output)?;
    }
    report.print(plan, &args, output)
}

/// Returns a warning if the cluster at the endpoints has keys. A dry run does not fail for that,
/// because it also serves to check a backup beside the cluster that writes it.
async fn warn_if_not_empty(what: &str, args: &Args, global: &Global) -> Option<String> {
    let failure = connect(what, args, global).await.err()?;
    let warning = "the cluster at the endpoints has keys, so it would refuse this restore; --all \
                   puts missing keys back into it";
    (failure.code == load::NOT_EMPTY).then(|| warning.into())
}

/// A restore into a cluster.
struct Job<'a> {
    args: &'a Args,
    global: &'a Global,
    client: &'a Client,
    from: ClusterId,
    range: KeyRange,
    floor: VersionFloor,
    source: RowSource<'a>,
    room: Room,
}

impl Job<'_> {
    /// Returns true if the cluster is the one that wrote the backup.
    fn is_in_place(&self) -> bool {
        let nodes = self.client.nodes();
        self.from == self.client.cluster()
            && self.source.plan.source.shares_a_disk_with(nodes.iter())
    }

    /// Returns the flags that select the restored state.
    fn flags(&self) -> String {
        let to = self.args.to.map(|at| format!(" --to {}", time(at)));
        let to = to.or(self.args.per_shard.then(|| " --per-shard".to_owned()));
        let versions = if self.args.new_versions {
            " --new-versions"
        } else {
            ""
        };
        format!(
            "--from-cluster {}{}{versions}",
            self.from,
            to.unwrap_or_default()
        )
    }

    /// Restores the large collections, while `write` restores the other rows. The rows of etcd keys
    /// that were deleted at that time are left out. With `skips_claims`, so are locks and leases.
    async fn copy(
        &self,
        skips_claims: bool,
        write: impl AsyncFnOnce(Batches<'static>) -> Result<(), Failure>,
    ) -> Result<(Copied, Skipped), Failure> {
        let deleted = self.source.deleted_values(self.args.to, &self.range);
        let (mut deleted, mut skipped) = (deleted.await?, Skipped::default());
        let claim_of = self.source.claims(self.args);
        let mut is_wanted = |row: &RestoredRow| {
            let claim = skips_claims.then(|| claim_of(row)).flatten();
            deleted.admits(&row.key, &row.value)
                && claim
                    .inspect(|claim| skipped.add(*claim, &row.key))
                    .is_none()
        };
        let target = collections::Target {
            client: self.client,
            overwrites: self.args.overwrite,
        };
        // As part of one stream, the requests for collections would stop whenever `write` is busy.
        let (sender, mut receiver) = mpsc::channel(1);
        let send = async move |batch| drop(sender.send(Ok(batch)).await);
        let batches = stream::poll_fn(move |context| receiver.poll_recv(context));
        let copy = Box::pin(self.source.copy(Some(target), &mut is_wanted, send));
        let (copied, ()) = tokio::try_join!(copy, Box::pin(write(batches.boxed())))?;
        self.room.check_kept(self.source.what, self.global).await?;
        Ok((copied, skipped))
    }

    async fn run(&self, report: &mut Report) -> Result<(), Failure> {
        let (what, from) = (self.source.what, self.from);
        if self.args.new_versions && self.is_in_place() {
            return Err(Failure::usage(
                what,
                "this cluster wrote the backup, and a cluster's versions never fall",
                "pass the --endpoints of a new cluster, or leave out --new-versions",
            ));
        }
        if from == self.client.cluster() && !self.is_in_place() {
            report.warnings.push(
                "this cluster has the id of the old one, and so cannot back up to the same store: \
                 give its nodes another backup_store"
                    .into(),
            );
        }
        let keeps_floor = self.args.new_versions || (self.args.puts_back() && self.is_in_place());
        if !keeps_floor {
            self.floor.check(what, self.args.above)?;
            report.warnings.extend(self.floor.warnings());
        }
        let has_begun =
            self.args.resume && load::has_begun(what, self.client, &self.flags()).await?;
        let mut changes = None;
        if self.args.restores_metadata() {
            changes = Some(MetadataChanges::plan(self, &mut report.warnings).await?);
        }
        let when = self.args.to.map_or_else(|| "its latest state".into(), time);
        let source = format!("the backup of cluster {from} as of {when}");
        let mut record =
            OperationRecord::begin_restore(self.client, self.range.clone(), &source).await;
        let mut has_changed = false;
        let work = async {
            if self.args.puts_back() {
                return put_back::run(self, &mut record, report, &mut has_changed).await;
            }
            if let Some(changes) = &changes {
                changes.apply_settings(self, report).await?;
            }
            has_changed = true;
            if !self.args.resume {
                load::begin_empty(what, self.client, self.flags()).await?;
            }
            if let Some(changes) = &changes {
                changes.apply_split_policy(self, report).await?;
            }
            // A cluster that is in use keeps its quotas in force.
            let lifts_quotas = changes.is_some() && (has_begun || !self.args.resume);
            if lifts_quotas {
                metadata::lift_quotas(self).await?;
            }
            match load::run(self, &mut record, report, has_begun).await {
                Ok(loaded) => report.count(loaded),
                // Every missing key is loaded, so there is nothing to resume.
                Err(failure) if failure.code == load::NOT_EMPTY => {
                    if lifts_quotas {
                        metadata::apply_quotas(self, report).await?;
                    }
                    load::end(what, self.client).await?;
                    return Err(failure);
                }
                Err(failure) => return Err(failure),
            }
            // Last, so that the applications' credentials work only once the data is there.
            if let Some(changes) = &changes {
                changes.apply_access(self, report).await?;
                metadata::apply_quotas(self, report).await?;
            }
            load::end(what, self.client).await
        };
        let done = tokio::select! {
            done = Box::pin(work) => done,
            Ok(()) = tokio::signal::ctrl_c() => Err(Failure::local(what, "interrupted", "")),
        };
        if !record.end(done.is_ok()).await && done.is_ok() {
            let why = "no node has recorded this restore";
            report.warnings.push(why.into());
        }
        done.map_err(|failure| self.interrupted(failure, has_changed))
    }

    /// Adjusts a failure after the first change: every other status promises that nothing changed.
    fn interrupted(&self, failure: Failure, has_changed: bool) -> Failure {
        if !has_changed || failure.code == load::NOT_EMPTY {
            return failure;
        }
        let resume = if self.args.puts_back() {
            ""
        } else {
            " --resume"
        };
        Failure {
            status: Exit::Unknown as u8,
            why: format!("the restore is incomplete: {}", failure.why),
            help: format!("run the command again with{resume} {}", self.flags()),
            retryable: false,
            ..failure
        }
    }
}

/// Connects to the target cluster, and checks that it is empty if it must be.
async fn connect(what: &str, args: &Args, global: &Global) -> Result<Client, Failure> {
    let client = global.connect(global.options()).await?;
    if !args.puts_back() && !args.resume {
        load::check_empty(what, &client).await?;
    }
    Ok(client)
}

/// The age below which a time that the backup lacks may only be waiting for its upload.
const UPLOAD_PENDING_MS: u64 = 60_000;
/// The most by which the ends of two shards' backups differ while both work. It is far more than
/// uploads cause.
const SPREAD_MS_MAX: u64 = 60_000;
const PER_SHARD_HELP: &str =
    "pass --per-shard for the latest state of each shard, which is not one moment";

/// Plans the restore. If it chooses the time, it sets `args.to`, and also returns the end of the
/// newest shard's backup.
///
/// Each shard's backup ends at its own last upload. Together those ends are a state that never
/// existed, so without `--to` a restore goes back to the latest moment that all of them have.
async fn choose_plan(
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
    Err(plan_refusal(what, backup, args, &plan).await?)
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
    let mut failure = plan_refusal(what, backup, args, &plan).await?;
    if plan.problems.iter().all(|why| why.object().is_none()) {
        failure.why = format!("the shards have no common latest moment: {}", failure.why);
        failure.help = format!("{}; or {PER_SHARD_HELP}", failure.help);
    }
    Err(failure)
}

/// Returns the failure for a plan that has problems.
async fn plan_refusal(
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
