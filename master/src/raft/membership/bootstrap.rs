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

use crate::raft::transport::handshake::{AddressBook, Introduction, Myself, Standing, standing};
use crate::raft::fatal::{Alarm, Fatal};
use crate::raft::transport::network::Caller;
use crate::raft::storage::snapshot;
use crate::raft::timing::{ASK_AGAIN, ASK_AGAIN_NEW};
use crate::raft::types::{LogId, MasterNode, MasterRaft, Membership, SnapshotMeta, Vote};
use crate::state::MasterState;

/// What a master with an empty folder is started for.
#[derive(Clone, Debug)]
pub enum Beginning {
    /// A new cluster, of every master that is listed.
    New,
    /// A cluster whose masters are lost: a new Raft, of every master that is listed, that starts from this state.
    Restored(Arc<MasterState>),
    /// A cluster that is there, and that it will be added to.
    Join,
}

/// The task that looks after this master's part.
pub(crate) struct Part {
    pub(crate) cluster: ClusterId,
    pub(crate) myself: Myself,
    pub(crate) book: AddressBook,
    /// Masters as the start-up config lists them: by number for a new cluster, later only places to ask at.
    pub(crate) listed: BTreeMap<MasterId, String>,
    pub(crate) beginning: Option<Beginning>,
    pub(crate) caller: Caller,
    pub(crate) alarm: Alarm,
}

impl Part {
    /// Runs until Raft ends, or this master turns out to be none of the cluster's.
    pub(crate) async fn look_after(self) {
        let mut said = String::new();
        while let Some(me) = self.myself.introduction().await {
            let begins = me.is_new() && self.to_begin(&me).is_some();
            let pause = if begins { ASK_AGAIN_NEW } else { ASK_AGAIN };
            if !self.is_known(&me) {
                let told = self.ask(&me).await;
                let others: Vec<Introduction> = told.values().flatten().cloned().collect();
                let waits_for = match standing(&me, &others) {
                    Standing::Member => String::new(),
                    Standing::Awaited => match self.begin(&me, &told).await {
                        Ok(()) => String::new(),
                        Err(why) => why,
                    },
                    outside => {
                        self.alarm.raise(Fatal::outside(me.master, outside));
                        return;
                    }
                };
                if said != waits_for {
                    if !waits_for.is_empty() {
                        tracing::info!(master = %me.master, "{waits_for}");
                    }
                    said = waits_for;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// There is a leader, and everybody knows this master as it is.
    fn is_known(&self, me: &Introduction) -> bool {
        let metrics = self.myself.raft.metrics();
        let metrics = metrics.borrow();
        let members = metrics.membership_config.membership();
        metrics.current_leader.is_some() && members.get_node(&me.master) == Some(&me.node)
    }

    /// Introduces this master wherever another one may be; who answered, by address.
    async fn ask(&self, me: &Introduction) -> BTreeMap<String, Result<Introduction, String>> {
        let members = me.members.nodes();
        let members = members.map(|(id, node)| self.book.present(*id, node).addr);
        let mut addrs: Vec<String> = members.chain(self.listed.values().cloned()).collect();
        addrs.retain(|addr| *addr != me.node.addr);
        addrs.sort();
        addrs.dedup();
        let asked = addrs.into_iter().map(|addr| async move {
            let answer = self.caller.introduce(&addr, me).await;
            if let Ok(other) = &answer {
                self.book.note(other);
            }
            (addr, answer)
        });
        join_all(asked).await.into_iter().collect()
    }

    /// The cluster that is this master's to begin.
    fn to_begin(&self, me: &Introduction) -> Option<&Beginning> {
        let first = self.listed.keys().next() == Some(&me.master);
        let beginning = self.beginning.as_ref().filter(|_| first);
        beginning.filter(|beginning| !matches!(beginning, Beginning::Join))
    }

    /// Begins the cluster, if that is this master's to do and everybody is there; else what is waited for.
    async fn begin(
        &self,
        me: &Introduction,
        told: &BTreeMap<String, Result<Introduction, String>>,
    ) -> Result<(), String> {
        let Some(beginning) = self.to_begin(me) else {
            let there = told.values().flatten().any(|other| !other.is_new());
            return Err(match there {
                true => format!(
                    "waits to be added: `catena master add {} {}`",
                    me.master, me.node.addr
                ),
                false => "waits for the masters of its cluster".to_owned(),
            });
        };
        let members = everybody(me, &self.listed, told)?;
        match beginning {
            Beginning::Restored(state) => restore(self.cluster, &self.myself.raft, members, state)
                .await
                .map_err(|why| format!("the cluster is not restored: {why}")),
            Beginning::New | Beginning::Join => match self.myself.raft.initialize(members).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(why) => Err(format!("the cluster does not begin: {why}")),
            },
        }
    }
}

/// Every listed master, if all are there and none has a part in a cluster; else who is missing.
fn everybody(
    me: &Introduction,
    listed: &BTreeMap<MasterId, String>,
    told: &BTreeMap<String, Result<Introduction, String>>,
) -> Result<BTreeMap<MasterId, MasterNode>, String> {
    let mut members = BTreeMap::from([(me.master, me.node.clone())]);
    for (id, addr) in listed.iter().filter(|(id, _)| **id != me.master) {
        let other = match told.get(addr) {
            Some(Ok(other)) => other,
            Some(Err(why)) => {
                return Err(format!(
                    "a cluster begins with all its masters: master {id} at {addr} is missing ({why})"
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
    let bytes = snapshot::encode(cluster, &meta, state).map_err(|why| why.to_string())?;
    let snapshot = Snapshot {
        meta,
        snapshot: Box::new(Cursor::new(bytes)),
    };
    // From a leader before the first one: any vote that follows is higher.
    let nobody = Vote::new_committed(0, MasterId::ZERO);
    let installed = raft.install_full_snapshot(nobody, snapshot).await;
    installed.map_err(|why| why.to_string())?;
    raft.trigger().elect().await.map_err(|why| why.to_string())
}
