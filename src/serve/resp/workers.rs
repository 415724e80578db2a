//! The file with the listener's known workers. Without it, a node that restarts during a partition
//! would refuse their connections, and Sidekiq would drop its running jobs.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use catena_daemon::atomic_file::replace;
use catena_daemon::data_dir::read_if_exists;
use catena_resp::internal::{KnownWorkers, WorkerAges};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

const NAME: &str = "redis-workers.json";
/// The least time between two writes, so that many new workers share one.
const WRITE_PAUSE: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const HOUR: Duration = Duration::from_secs(3600);

/// Returns no workers if the file is unusable.
pub(super) async fn load(dir: Arc<Path>) -> WorkerAges {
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
pub(super) async fn save_changes(dir: Arc<Path>, mut workers: watch::Receiver<WorkerAges>) {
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
        sleep(if is_failing { RETRY_DELAY } else { WRITE_PAUSE }).await;
    }
}

/// Counts the hours in which the node serves. A held one cannot see its workers.
pub(super) async fn count_hours(workers: &KnownWorkers, is_held: watch::Receiver<bool>) {
    loop {
        sleep(HOUR).await;
        if !*is_held.borrow() {
            workers.on_hour();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn workers_are_forgotten_only_while_the_node_serves() {
        for is_held in [true, false] {
            let (workers, worker) = (KnownWorkers::default(), ([127, 0, 0, 1].into(), "a".into()));
            let saved = workers.restore([(worker, 0)].into());
            let counting = count_hours(&workers, watch::channel(is_held).1);
            assert!(timeout(48 * HOUR, counting).await.is_err());
            assert_eq!(saved.borrow().len(), usize::from(is_held));
        }
    }
}
