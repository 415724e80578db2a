//! Decides when the listeners for Redis and etcd clients refuse connections: while the node is cut
//! off, while a restore loads the cluster, and in a standby.
//!
//! Such clients reconnect by themselves as soon as a new cluster has the old one's address. During a
//! restore they would take missing keys for deleted ones, and their writes would replace the backup's.

use std::time::Duration;

use catena_client::{Error, Follower, Options};
use catena_proto::access::Identity;
use catena_proto::listener_rows::RESTORE_KEY;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::local_cluster::LocalCluster;

/// The time for which a starting node waits to learn of a restore. The shard of [`RESTORE_KEY`] may
/// be blocked, which must not keep clients from the others.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before the key is followed again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns a signal that is true while the listeners must refuse clients.
pub(super) async fn follow(
    cluster: &LocalCluster,
    mut is_cut_off: watch::Receiver<bool>,
    mut is_standby: watch::Receiver<bool>,
) -> watch::Receiver<bool> {
    let (restoring, mut is_restoring) = watch::channel(false);
    let cluster = cluster.clone();
    tokio::spawn(async move {
        loop {
            let Err(error) = Box::pin(follow_restores(&cluster, &restoring)).await;
            tracing::debug!(%error, "cannot read whether a restore runs; retrying");
            sleep(RETRY_DELAY).await;
        }
    });
    let _ = timeout(FIRST_READ_TIMEOUT, is_restoring.changed()).await;
    let reasons = [&is_cut_off, &is_restoring, &is_standby];
    let (held, is_held) = watch::channel(reasons.iter().any(|reason| *reason.borrow()));
    tokio::spawn(async move {
        loop {
            let now = *is_cut_off.borrow_and_update()
                | *is_restoring.borrow_and_update()
                | *is_standby.borrow_and_update();
            held.send_if_modified(|held| std::mem::replace(held, now) != now);
            tokio::select! {
                Ok(()) = is_cut_off.changed() => {}
                Ok(()) = is_restoring.changed() => {}
                Ok(()) = is_standby.changed() => {}
                else => return,
            }
        }
    });
    is_held
}

async fn follow_restores(
    cluster: &LocalCluster,
    restoring: &watch::Sender<bool>,
) -> Result<!, Error> {
    let connect = cluster.connector(Some(&Identity::Node(cluster.node)));
    let client = connect(Options::default()).await?;
    let mut follower = Follower::new(&client, &RESTORE_KEY.into());
    loop {
        let Ok(row) = follower.next().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        match (restoring.send_replace(row.is_some()), row.is_some()) {
            (false, true) => tracing::warn!(
                "refusing Redis and etcd clients until `catena backup restore` has finished; to \
                 give up an interrupted restore, run `catena del {RESTORE_KEY}`"
            ),
            (true, false) => {
                tracing::info!("the restore has ended: serving Redis and etcd clients")
            }
            _ => {}
        }
    }
}
