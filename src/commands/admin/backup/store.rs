//! Opening a backup store from the command line, with progress output and error conversion.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: checks a directory, and a progress timer"
)]

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use catena_backup::read::Backup;
use catena_backup::{BackupError, BackupStore};
use catena_proto::ids::ClusterId;

use crate::cli::exit::{Exit, Failure};
use crate::cli::output::format_bytes;
use crate::cli::{Global, arguments};
use crate::commands::admin::progress::Spinner;
use crate::commands::admin::timestamp::rfc3339;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The problems that an error message lists.
const PROBLEMS_SHOWN_MAX: usize = 20;
const DIRECTORY_HELP: &str = "check that the directory is mounted, and run the command as a user \
                              who may read everything in it, such as the nodes' user";
const OUTAGE_HELP: &str = "a longer --timeout waits out a longer outage";
const BUCKET_HELP: &str = "check the address, the permissions, and the AWS_*, AZURE_* or GOOGLE_* \
                           variables";

/// The arguments that select a backup.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct StoreArgs {
    /// The nodes' `backup_store`: a directory, or an s3://, az:// or gs:// URL
    #[arg(value_parser = arguments::store)]
    pub(crate) store: String,
    /// The cluster whose backup to use, if the store has several
    #[arg(long, value_name = "ID", value_parser = cluster_id)]
    pub(crate) from_cluster: Option<ClusterId>,
}

/// Parses the id of an existing cluster.
pub(crate) fn cluster_id(text: &str) -> Result<ClusterId, String> {
    let help = |_| format!("`{text}` is not a full cluster id; `catena backup list` shows them");
    crate::config::schema::cluster_id(text).map_err(help)
}

impl StoreArgs {
    /// Returns the command and the store, for error messages.
    pub(crate) fn what(&self, command: &str) -> String {
        let store = catena_snapshots::without_credentials(&self.store);
        format!("{command} {store}")
    }

    /// Opens the store, and returns the selected clusters: at least one.
    pub(crate) async fn open(
        &self,
        what: &str,
        global: &Global,
    ) -> Result<(BackupStore, Vec<ClusterId>), Failure> {
        let not_found =
            |why: String, help| Failure::new(Exit::NotFound, "not_found", what, why, help);
        let help = "pass the `backup_store` of the nodes' config; it contains a directory for each cluster id";
        if let Some(dir) = catena_snapshots::directory_of(&self.store)
            && let Some(why) = lasting_error(lister(&dir), global.timeout)
                .await
                .map_err(|error| self.failure(what, &error))?
        {
            let help = match why.kind() {
                ErrorKind::PermissionDenied => DIRECTORY_HELP,
                _ => help,
            };
            return Err(not_found(
                format!("cannot open {}: {why}", dir.display()),
                help,
            ));
        }
        let store = BackupStore::open(&self.store).map_err(|why| self.failure(what, &why))?;
        let store = store.for_reading(global.timeout);
        let clusters = store
            .clusters()
            .await
            .map_err(|why| self.failure(what, &why))?;
        match self.from_cluster {
            _ if clusters.is_empty() => Err(not_found("the store holds no backup".into(), help)),
            None => Ok((store, clusters)),
            Some(id) if clusters.contains(&id) => Ok((store, vec![id])),
            Some(id) => {
                let why = format!("the store holds no backup of cluster {id}");
                Err(not_found(
                    why,
                    "see `catena backup list` without --from-cluster",
                ))
            }
        }
    }

    /// Selects the backup. Among several, those of clusters that were never written to do not count:
    /// the new cluster may already back up to the same store.
    pub(crate) async fn choose(
        &self,
        what: &str,
        store: &BackupStore,
        clusters: &[ClusterId],
    ) -> Result<(ClusterId, Backup), Failure> {
        let failed = |why| self.failure(what, &why);
        let mut candidates = Vec::new();
        for cluster in clusters {
            let backup = Backup::open(store, *cluster).await.map_err(failed)?;
            if clusters.len() == 1 || backup.has_writes().await.map_err(failed)? {
                candidates.push((*cluster, backup));
            }
        }
        let only = candidates.pop().filter(|_| candidates.is_empty());
        only.ok_or_else(|| {
            let all = Vec::from_iter(clusters.iter().map(ToString::to_string)).join(", ");
            Failure::usage(
                what,
                format!("the store holds backups of several clusters: {all}"),
                "choose one with --from-cluster; `catena backup list` shows their times",
            )
        })
    }

    /// Converts the failure of a command that has changed nothing.
    pub(crate) fn failure(&self, what: &str, error: &BackupError) -> Failure {
        let why = error.to_string();
        match error {
            BackupError::Address { .. } => Failure::usage(
                what,
                why,
                "use a directory, or a URL such as s3://bucket/prefix",
            ),
            BackupError::Unavailable(_) => {
                let help = match catena_snapshots::directory_of(&self.store) {
                    Some(_) => DIRECTORY_HELP,
                    None => BUCKET_HELP,
                };
                let help = format!("{help}; {OUTAGE_HELP}");
                Failure {
                    retryable: true,
                    ..Failure::new(Exit::Unavailable, "unavailable", what, why, help)
                }
            }
            BackupError::Local(_) => Failure::local(what, why, ""),
            _ => incomplete(
                what,
                std::slice::from_ref(error),
                "see `catena backup verify`",
            ),
        }
    }
}

/// Returns a function that opens `dir`, and may block.
fn lister(dir: &Path) -> impl FnOnce() -> io::Result<()> + use<> {
    let dir = dir.to_owned();
    move || std::fs::read_dir(dir).map(drop)
}

/// Runs `open`, and returns its error if that shows a wrong path or user. Any other one may be an
/// outage of the file system, which the requests to the store wait out.
async fn lasting_error(
    open: impl FnOnce() -> io::Result<()> + Send + 'static,
    timeout: Duration,
) -> Result<Option<io::Error>, BackupError> {
    let (done, opened) = tokio::sync::oneshot::channel();
    // The runtime would not shut down while a blocking task hangs.
    let spawned = std::thread::Builder::new().spawn(move || done.send(open()));
    spawned.map_err(|error| BackupError::Local(format!("cannot start a thread: {error}")))?;
    let opened = tokio::time::timeout(timeout, opened).await;
    let silent = |_| BackupError::Unavailable(format!("no response within {timeout:?}"));
    let error = opened.map_err(silent)?.ok().and_then(Result::err);
    Ok(error.filter(|error| {
        use ErrorKind::{InvalidFilename, NotADirectory, NotFound, PermissionDenied};
        [NotFound, NotADirectory, InvalidFilename, PermissionDenied].contains(&error.kind())
    }))
}

/// Returns the failure that names a backup's problems.
pub(crate) fn incomplete(what: &str, problems: &[BackupError], help: &str) -> Failure {
    let shown = problems.iter().take(PROBLEMS_SHOWN_MAX);
    let mut lines: Vec<String> = shown.map(ToString::to_string).collect();
    if problems.len() > lines.len() {
        lines.push(format!("and {} more", problems.len() - lines.len()));
    }
    let code = if problems.iter().any(|problem| problem.object().is_some()) {
        "damaged"
    } else {
        "out_of_range"
    };
    Failure::new(Exit::Failed, code, what, lines.join("\n  "), help)
}

/// Awaits `work`, and shows how much of `backup` it has read.
pub(crate) async fn with_progress<T>(backup: &Backup, work: impl Future<Output = T>) -> T {
    let spinner = Spinner::new();
    let mut work = Box::pin(work);
    loop {
        if let Ok(done) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            return done;
        }
        let read = backup.downloaded();
        let bytes = format_bytes(read.bytes());
        spinner.update(format!("checked {} objects, {bytes}", read.objects()));
    }
}

/// Formats a Unix time in milliseconds for a table or a message.
pub(crate) fn time(unix_ms: u64) -> String {
    rfc3339(unix_ms).unwrap_or_else(|| "-".into())
}

/// Describes the spans of time that can be restored.
pub(crate) fn describe_windows(windows: &[(u64, u64)]) -> String {
    let spans = windows
        .iter()
        .map(|(from, to)| format!("from {} to {}", time(*from), time(*to)));
    match spans.collect::<Vec<_>>() {
        spans if spans.is_empty() => "no time is restorable for all shards; a new backup needs its first copies and one more upload".into(),
        spans => format!("restorable {}", spans.join(", and ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bucket_gets_advice_about_cloud_credentials() {
        for (address, is_bucket) in [("/srv/backup", false), ("s3://bucket/catena", true)] {
            let args = StoreArgs {
                store: arguments::store(address).expect("valid"),
                from_cluster: None,
            };
            let failure = args.failure("backup list", &BackupError::Unavailable("denied".into()));
            assert_eq!((failure.status, failure.code), (5, "unavailable"));
            assert_eq!(failure.help.contains("AWS_"), is_bucket, "{address}");
        }
    }

    #[tokio::test]
    async fn an_outage_of_a_directory_is_not_taken_for_a_wrong_path() {
        let is_lasting = async |error: io::Error| {
            let found = lasting_error(move || Err(error), Duration::from_secs(60)).await;
            found.expect("a response").is_some()
        };
        assert!(is_lasting(ErrorKind::NotFound.into()).await);
        assert!(!is_lasting(ErrorKind::StaleNetworkFileHandle.into()).await);
        assert!(!is_lasting(io::Error::other("Input/output error")).await);

        let (_healed, hung) = std::sync::mpsc::channel::<()>();
        let open = move || hung.recv().map_err(io::Error::other);
        let found = lasting_error(open, Duration::from_millis(1)).await;
        assert!(matches!(found, Err(BackupError::Unavailable(_))));
    }
}
