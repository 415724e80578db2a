//! Shares the [`Elector`] among the timers, the gRPC service and leadership transfers, and supplies
//! it with this master's state. Nothing here waits for openraft, which blocks during each fsync.

use std::sync::Arc;
use std::time::Duration;

use catena_daemon::clock;
use catena_proto::ids::{DiskId, MasterId};
use catena_proto::time::Mono;
use openraft::Raft;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::elector::{Elector, Local, Voters};
use super::storage::log_store::LogMonitor;
use super::timing::Timing;
use super::types::MasterRaft;

/// The handle to a master's [`Elector`].
#[derive(Clone)]
pub(crate) struct Elections(Arc<Shared>);

struct Shared {
    me: MasterId,
    /// The ID of this master's data directory.
    disk: DiskId,
    timing: Timing,
    raft: Raft<MasterRaft>,
    log: LogMonitor,
    elector: Mutex<Elector>,
    /// The time of the request that openraft has yet to respond to, if there is one.
    raft_asked_at: Mutex<Option<Mono>>,
    poll_requests: Notify,
}

impl Elections {
    pub(super) fn new(
        me: MasterId,
        disk: DiskId,
        timing: Timing,
        raft: Raft<MasterRaft>,
        log: LogMonitor,
    ) -> Self {
        Self(Arc::new(Shared {
            me,
            disk,
            timing,
            raft,
            log,
            elector: Mutex::new(Elector::new(me, timing, clock::now(), random())),
            raft_asked_at: Mutex::new(None),
            poll_requests: Notify::new(),
        }))
    }

    /// Calls `step` with the elector and this master's current state.
    pub(super) fn with<T>(&self, step: impl FnOnce(&mut Elector, &Local) -> T) -> T {
        let mut elector = self.0.elector.lock();
        step(&mut elector, &self.local())
    }

    fn local(&self) -> Local {
        let (vote, last_log_id) = self.0.log.position();
        let writes = self.0.log.writes();
        let now = clock::now();
        let mut disk_wait = writes.began_at.map_or(Duration::ZERO, |at| now.since(at));
        // openraft may also be blocked outside the log, for example by the write of a snapshot.
        if let Some(asked_at) = *self.0.raft_asked_at.lock() {
            // A completed write is progress, so a series of quick writes does not count as one long
            // wait.
            let written_at = writes.last.as_ref().map_or(asked_at, |last| last.end);
            let blocked = now.since(asked_at.max(written_at));
            if blocked >= self.0.timing.heartbeat_interval() {
                disk_wait = disk_wait.max(blocked);
            }
        }
        Local {
            now,
            vote,
            last_log_id,
            voters: self.voters(),
            disk_wait,
            last_write: writes.last,
        }
    }

    fn voters(&self) -> Voters {
        let members = Arc::clone(&self.0.raft.server_metrics().borrow().membership_config);
        Voters::seen_by(self.0.me, self.0.disk, members.membership())
    }

    pub(super) fn is_voter(&self) -> bool {
        self.voters().contains(self.0.me)
    }

    /// Returns the leader that this master follows or is, unless it has lost contact with it.
    pub(super) fn leader(&self) -> Option<MasterId> {
        let is_leaderless = self.0.elector.lock().is_leaderless();
        let leader = self.0.raft.server_metrics().borrow().current_leader?;
        // The vote with which a master fetches a log names no master.
        (!is_leaderless && leader != MasterId::ZERO).then_some(leader)
    }

    pub(super) fn log(&self) -> &LogMonitor {
        &self.0.log
    }

    /// Makes the timers poll the elector at once.
    pub(super) fn request_poll(&self) {
        self.0.poll_requests.notify_one();
    }

    pub(super) async fn poll_requested(&self) {
        self.0.poll_requests.notified().await;
    }

    /// Measures how long openraft takes to respond, until it stops.
    pub(super) async fn watch_raft(self) {
        loop {
            *self.0.raft_asked_at.lock() = Some(clock::now());
            let responded = self.0.raft.with_raft_state(|_| ()).await;
            *self.0.raft_asked_at.lock() = None;
            if responded.is_err() {
                return;
            }
            sleep(self.0.timing.heartbeat_interval()).await;
        }
    }

    /// Waits for `work`, which takes several fsyncs. After `timeout_min`, it waits only while this
    /// master leads or backs another, since that shows that slow disks are the cause.
    ///
    /// # Errors
    /// The time after which it gave up.
    pub(super) async fn wait_for_disks<T>(
        &self,
        timeout_min: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Duration> {
        let began = Instant::now();
        let mut work = std::pin::pin!(work);
        let mut waited = timeout_min;
        let mut step = timeout_min;
        loop {
            if let Ok(done) = timeout(step, &mut work).await {
                return Ok(done);
            }
            let is_led = self.with(|elector, local| elector.is_led(local));
            if !is_led || began.elapsed() >= self.0.timing.slow_commit_timeout() {
                return Err(waited);
            }
            step = self.0.timing.election_timeout();
            waited += step;
        }
    }
}

/// Returns a random number for an election delay.
pub(super) fn random() -> u32 {
    getrandom::u32().unwrap_or(0)
}
