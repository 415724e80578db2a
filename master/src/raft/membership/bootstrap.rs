//! How a master comes to have a part in a cluster: it begins one with the others, is added to one, or comes back.
//!
//! A new cluster begins once every master of the list is there and says that it
//! has no part in any: then none of them can have forgotten one. The first of the
//! list begins it, the others are brought along by its Raft. From then on a master
//! that hears no leader asks the others who they are, and so learns that it was
//! removed, or that its number votes with another folder.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;

use catena_proto::ids::{ClusterId, MasterId};
use futures::future::join_all;
use openraft::error::{InitializeError, RaftError};
use openraft::{Raft, Snapshot};

use crate::raft::fatal::{Fatal, FatalSignal};
use crate::raft::storage::snapshot;
use crate::raft::timing::{BOOTSTRAP_HANDSHAKE_INTERVAL, HANDSHAKE_INTERVAL};
use crate::raft::transport::address_book::AddressBook;
use crate::raft::transport::handshake::{
    Handshake, LocalMaster, MembershipStatus, membership_status,
};
use crate::raft::transport::network::PeerClient;
use crate::raft::types::{LogId, MasterNode, MasterRaft, Membership, SnapshotMeta, Vote};
use crate::state::MasterState;

/// What a master with an empty folder is started for.
#[derive(Clone, Debug)]
pub enum InitMode {
    /// A new cluster, of every master that is listed.
    New,
    /// A cluster whose masters are lost: a new Raft, of every master that is listed, that starts from this state.
    Restored(Arc<MasterState>),
    /// A cluster that is there, and that it will be added to.
    Join,
}

/// The task that looks after this master's part.
pub(crate) struct BootstrapTask {
    pub(crate) cluster: ClusterId,
    pub(crate) local: LocalMaster,
    pub(crate) book: AddressBook,
    /// Masters as the start-up config lists them: by number for a new cluster, later only places to ask at.
    pub(crate) listed: BTreeMap<MasterId, String>,
    pub(crate) beginning: Option<InitMode>,
    pub(crate) caller: PeerClient,
    pub(crate) fatal_signal: FatalSignal,
}

impl BootstrapTask {
    /// Runs until Raft ends, or this master turns out to be none of the cluster's.
    pub(crate) async fn run(self) {
        let mut logged = String::new();
        while let Some(me) = self.local.handshake().await {
            let may_initialize = me.is_new() && self.mode_to_initialize(&me).is_some();
            let pause = if may_initialize {
                BOOTSTRAP_HANDSHAKE_INTERVAL
            } else {
                HANDSHAKE_INTERVAL
            };
            if !self.is_known(&me) {
                let handshakes = self.ask(&me).await;
                let others: Vec<Handshake> = handshakes.values().flatten().cloned().collect();
                let waits_for = match membership_status(&me, &others) {
                    MembershipStatus::Member => String::new(),
                    MembershipStatus::NotYetAdded => match self.begin(&me, &handshakes).await {
                        Ok(()) => String::new(),
                        Err(error) => error,
                    },
                    outside => {
                        self.fatal_signal.raise(not_a_member(me.master, outside));
                        return;
                    }
                };
                if logged != waits_for {
                    if !waits_for.is_empty() {
                        tracing::info!(master = %me.master, "{waits_for}");
                    }
                    logged = waits_for;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// There is a leader, and everybody knows this master as it is.
    fn is_known(&self, me: &Handshake) -> bool {
        let metrics = self.local.raft.metrics();
        let metrics = metrics.borrow();
        let members = metrics.membership_config.membership();
        metrics.current_leader.is_some() && members.get_node(&me.master) == Some(&me.node)
    }

    /// Introduces this master wherever another one may be; who answered, by address.
    async fn ask(&self, me: &Handshake) -> BTreeMap<String, Result<Handshake, String>> {
        let members = me.members.nodes();
        let members = members.map(|(id, node)| self.book.resolve(*id, node).addr);
        let mut addrs: Vec<String> = members.chain(self.listed.values().cloned()).collect();
        addrs.retain(|addr| *addr != me.node.addr);
        addrs.sort();
        addrs.dedup();
        let requests = addrs.into_iter().map(|addr| async move {
            let response = self.caller.introduce(&addr, me).await;
            if let Ok(other) = &response {
                self.book.record(other);
            }
            (addr, response)
        });
        join_all(requests).await.into_iter().collect()
    }

    /// The cluster that is this master's to begin.
    fn mode_to_initialize(&self, me: &Handshake) -> Option<&InitMode> {
        let first = self.listed.keys().next() == Some(&me.master);
        let beginning = self.beginning.as_ref().filter(|_| first);
        beginning.filter(|beginning| !matches!(beginning, InitMode::Join))
    }

    /// Begins the cluster, if that is this master's to do and everybody is there; else what is waited for.
    async fn begin(
        &self,
        me: &Handshake,
        handshakes: &BTreeMap<String, Result<Handshake, String>>,
    ) -> Result<(), String> {
        let Some(beginning) = self.mode_to_initialize(me) else {
            let there = handshakes.values().flatten().any(|other| !other.is_new());
            return Err(match there {
                true => format!(
                    "waits to be added: `catena master add {} {}`",
                    me.master, me.node.addr
                ),
                false => "waits for the masters of its cluster".to_owned(),
            });
        };
        let members = initial_members(me, &self.listed, handshakes)?;
        match beginning {
            InitMode::Restored(state) => restore(self.cluster, &self.local.raft, members, state)
                .await
                .map_err(|error| format!("the cluster is not restored: {error}")),
            InitMode::New | InitMode::Join => match self.local.raft.initialize(members).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(error) => Err(format!("the cluster does not begin: {error}")),
            },
        }
    }
}

/// Every listed master, if all are there and none has a part in a cluster; else who is missing.
fn initial_members(
    me: &Handshake,
    listed: &BTreeMap<MasterId, String>,
    handshakes: &BTreeMap<String, Result<Handshake, String>>,
) -> Result<BTreeMap<MasterId, MasterNode>, String> {
    let mut members = BTreeMap::from([(me.master, me.node.clone())]);
    for (id, addr) in listed.iter().filter(|(id, _)| **id != me.master) {
        let other = match handshakes.get(addr) {
            Some(Ok(other)) => other,
            Some(Err(error)) => {
                return Err(format!(
                    "a cluster begins with all its masters: master {id} at {addr} is missing ({error})"
                ));
            }
            None => return Err(format!("{addr} is listed for master {id} and for this one")),
        };
        if other.master != *id {
            return Err(format!(
                "{addr} is listed for master {id}, and master {} is there: check the order of `masters`",
                other.master
            ));
        }
        if !other.is_new() {
            return Err(format!(
                "master {id} has a part in a cluster already: start this one with --join, or empty that one's folder"
            ));
        }
        members.insert(*id, other.node.clone());
    }
    Ok(members)
}

/// Begins a Raft as if a leader had sent its snapshot: everybody else gets it from here in the same way.
async fn restore(
    cluster: ClusterId,
    raft: &Raft<MasterRaft>,
    members: BTreeMap<MasterId, MasterNode>,
    state: &MasterState,
) -> Result<(), String> {
    let first = LogId::default();
    let meta = SnapshotMeta {
        last_log_id: Some(first),
        last_membership: Membership::new(Some(first), members.into()),
        snapshot_id: "restored".to_owned(),
    };
    let bytes = snapshot::encode(cluster, &meta, state).map_err(|error| error.to_string())?;
    let snapshot = Snapshot {
        meta,
        snapshot: Box::new(Cursor::new(bytes)),
    };
    // From a leader before the first one: any vote that follows is higher.
    let initial_vote = Vote::new_committed(0, MasterId::ZERO);
    let installed = raft.install_full_snapshot(initial_vote, snapshot).await;
    installed.map_err(|error| error.to_string())?;
    raft.trigger()
        .elect()
        .await
        .map_err(|error| error.to_string())
}

/// What a master hears that has no part in the cluster (any more).
fn not_a_member(me: MasterId, membership_status: MembershipStatus) -> Fatal {
    Fatal::Outside(match membership_status {
        MembershipStatus::VotesLost => format!(
            "master {me} votes with another folder, and this one does not remember its votes: put that folder back; if it is lost, `catena master remove {me}`, then start this master with --join and add it anew"
        ),
        _ => format!(
            "master {me} was removed from the cluster: delete its folder; to bring it back, start it with --join on an empty one and add it"
        ),
    })
}
