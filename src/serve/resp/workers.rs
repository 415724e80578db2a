//! The file with the listener's known workers. Without it, a node that restarts during a partition
//! would refuse their connections, and Sidekiq would drop its running jobs.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use catena_daemon::atomic_file::replace;
use catena_daemon::data_dir::read_if_exists;
use catena_resp::internal::WorkerHours;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const NAME: &str = "redis-workers.json";
/// The least time between two writes, so that many new workers share one.
const WRITE_PAUSE: Duration = Duration::from_secs(1);

/// Returns no workers if the file is unusable. Each becomes known again at its next pop.
pub(super) async fn load(dir: Arc<Path>) -> WorkerHours {
    let read = move || -> io::Result<Vec<_>> {
        let json = read_if_exists(&dir, NAME)?;
        Ok(json.map_or(Ok(Vec::new()), |json| serde_json::from_slice(&json))?)
    };
    let read = spawn_blocking(read)
        .await
        .unwrap_or_else(|why| Err(why.into()));
    let read = read.inspect_err(|why| tracing::warn!(%why, "ignoring the unusable file {NAME}"));
    read.into_iter().flatten().collect()
}

/// Writes the file after each change, until the listener is gone.
pub(super) async fn save_changes(dir: Arc<Path>, mut workers: watch::Receiver<WorkerHours>) {
    let mut is_failing = false;
    while is_failing || workers.changed().await.is_ok() {
        let (dir, list) = (Arc::clone(&dir), workers.borrow_and_update().clone());
        let write = move || replace(&dir, NAME, &serde_json::to_vec(&Vec::from_iter(list))?);
        let written = spawn_blocking(write).await;
        let failure = written.unwrap_or_else(|why| Err(why.into())).err();
        if let Some(why) = failure.as_ref().filter(|_| !is_failing) {
            tracing::warn!(%why, "cannot write {NAME}; retrying");
        }
        is_failing = failure.is_some();
        sleep(WRITE_PAUSE).await;
    }
}
