//! What Raft applies its entries to: the masters' state, and nothing else.
//!
//! Only applied entries are ever visible: whoever looks at the published state
//! sees what a majority has agreed on.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;

use catena_proto::ids::{ClusterId, MasterId};
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageError as Failed,
};
use tokio::sync::watch;

use super::snapshot::{AppliedState, Durable, SnapshotError, Snapshots};
use crate::raft::StartError;
use crate::raft::command_batch::CommandBatch;
use crate::raft::fatal::FatalSignal;
use crate::raft::types::{
    Entry, LogId, MasterRaft, Membership, SnapshotMeta, StorageError, StorageIoError,
};
use crate::state::{Applied, MasterState};

/// The state with its place in the log, its snapshots, and those who watch it.
#[derive(Debug)]
pub struct StateMachine {
    current: AppliedState,
    published: watch::Sender<Arc<MasterState>>,
    snapshots: Arc<Snapshots>,
}

/// Stores one state while newer entries are applied.
#[derive(Debug)]
pub struct SnapshotBuilder {
    applied_state: AppliedState,
    snapshots: Arc<Snapshots>,
}

/// Ends the storing of snapshots.
#[derive(Debug)]
pub struct SnapshotStopper(Arc<Snapshots>);

impl SnapshotStopper {
    /// Nothing is stored from here on; it waits for what is being stored. It blocks.
    pub fn stop(&self) {
        self.0.close();
    }
}

impl StateMachine {
    /// Opens the folder of snapshots and takes up the newest. It blocks.
    ///
    /// # Errors
    /// [`StartError::Damaged`]: a snapshot that cannot be trusted is never taken for an empty one.
    pub fn open(
        dir: &Path,
        cluster: ClusterId,
        me: MasterId,
        fatal_signal: FatalSignal,
    ) -> Result<Self, StartError> {
        let (snapshots, found) = Snapshots::open(dir, cluster, me, fatal_signal)?;
        let current = match found {
            Some(found) => AppliedState {
                applied: found.meta.last_log_id,
                membership: found.meta.last_membership,
                state: Arc::new(found.state),
            },
            None => AppliedState {
                applied: None,
                membership: Membership::default(),
                state: Arc::new(MasterState::new()),
            },
        };
        Ok(Self {
            published: watch::Sender::new(Arc::clone(&current.state)),
            current,
            snapshots: Arc::new(snapshots),
        })
    }

    /// The newest applied state, for as long as anybody looks.
    #[must_use]
    pub fn states(&self) -> watch::Receiver<Arc<MasterState>> {
        self.published.subscribe()
    }

    /// The last applied entry.
    #[must_use]
    pub const fn applied(&self) -> Option<LogId> {
        self.current.applied
    }

    /// The means to end the storing of snapshots.
    #[must_use]
    pub fn stopper(&self) -> SnapshotStopper {
        SnapshotStopper(Arc::clone(&self.snapshots))
    }

    pub(crate) fn durable(&self) -> watch::Receiver<Durable> {
        self.snapshots.durable.subscribe()
    }

    fn publish(&self) {
        self.published.send_replace(Arc::clone(&self.current.state));
    }
}

/// Runs what blocks where blocking is allowed.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, StorageError> {
    let failed = |error: String| -> StorageError {
        Failed::from(StorageIoError::write_snapshot(None, AnyError::error(error)))
    };
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done.map_err(|error| failed(error.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}

impl RaftSnapshotBuilder<MasterRaft> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<MasterRaft>, StorageError> {
        let (applied_state, snapshots) = (self.applied_state.clone(), Arc::clone(&self.snapshots));
        blocking(move || snapshots.build(&applied_state)).await
    }
}

impl RaftStateMachine<MasterRaft> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        Ok((self.current.applied, self.current.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Vec<Applied>>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut responses = Vec::new();
        for entry in entries {
            self.current.applied = Some(entry.log_id);
            responses.push(match entry.payload {
                EntryPayload::Normal(CommandBatch(commands)) => {
                    let state = Arc::make_mut(&mut self.current.state);
                    commands.iter().map(|one| state.apply(one)).collect()
                }
                EntryPayload::Membership(members) => {
                    self.current.membership = Membership::new(Some(entry.log_id), members);
                    Vec::new()
                }
                EntryPayload::Blank => Vec::new(),
            });
        }
        // Before Raft answers whoever proposed: they find what they did.
        self.publish();
        Ok(responses)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            applied_state: self.current.clone(),
            snapshots: Arc::clone(&self.snapshots),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let (wanted, snapshots) = (meta.clone(), Arc::clone(&self.snapshots));
        let installed = blocking(move || snapshots.install(&wanted, snapshot.into_inner())).await;
        let durable = &self.snapshots.durable;
        let state = installed.inspect_err(|_| durable.send_modify(|it| it.failed = true))?;
        self.current = AppliedState {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            state: Arc::new(state),
        };
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<MasterRaft>>, StorageError> {
        let snapshots = Arc::clone(&self.snapshots);
        blocking(move || snapshots.current()).await
    }
}
