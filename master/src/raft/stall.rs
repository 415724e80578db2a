//! Notices that Raft has stopped making progress, which it does while it waits for the disk.
//!
//! openraft then publishes no metrics either, so a leader would believe the last ones for good.

use openraft::Raft;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::timing::{STALL_ALONE_MAX, Timing};
use super::types::MasterRaft;

/// Keeps `is_stalled` up to date until Raft stops.
pub(super) async fn watch(raft: Raft<MasterRaft>, is_stalled: watch::Sender<bool>, timing: Timing) {
    let mut limit = STALL_ALONE_MAX;
    loop {
        let probe =
            raft.with_raft_state(|state| state.membership_state.effective().voter_ids().count());
        let mut probe = std::pin::pin!(probe);
        let voters = if let Ok(voters) = timeout(limit, &mut probe).await {
            voters
        } else {
            tracing::warn!("no write has completed for {limit:?}: check this master's disk");
            is_stalled.send_replace(true);
            let voters = probe.await;
            tracing::info!("the disk responds again");
            is_stalled.send_replace(false);
            voters
        };
        // Other masters have elected a successor by then.
        limit = match voters {
            Ok(2..) => timing.silence_max(),
            Ok(_) => STALL_ALONE_MAX,
            Err(_) => return,
        };
        sleep(timing.heartbeat_interval()).await;
    }
}
