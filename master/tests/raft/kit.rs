//! Masters in this process, each with a folder and a server of its own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use catena_master::raft::{InitMode, RaftConfig, RaftHandle, StartError, Timing};
use catena_master::state::{Applied, Change, Command, Controller, MasterState, WallMs};
use catena_proto::config::Settings;
use catena_proto::ids::{ClusterId, MasterId};
use catena_proto::level::Level;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::server::TcpIncoming;

use crate::relay::Relay;

pub(crate) const CLUSTER: ClusterId = ClusterId::new(0xca7e);
/// For what takes a second at most; the machine may be busy.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) fn master(id: u64) -> MasterId {
    MasterId::new(id)
}

fn command(change: Change) -> Command {
    Command {
        at: WallMs(1),
        by: Controller::Operator,
        cause: "a test".to_owned(),
        change,
    }
}

/// A command that leaves one line in the event log.
pub(crate) fn note(subject: impl ToString) -> Command {
    command(Change::Note {
        subject: subject.to_string(),
        what: "hold".to_owned(),
    })
}

/// The first command of a cluster.
pub(crate) fn create() -> Command {
    command(Change::CreateCluster {
        cluster: CLUSTER,
        split_keys: vec![bytes::Bytes::from_static(b"m")],
        replicas: 3,
        nodes: 0,
        settings: Settings::default(),
    })
}

/// Every process speaks this level.
pub(crate) fn raise(level: Level) -> Command {
    command(Change::RaiseLevel { level })
}

/// The subjects of all notes, oldest first.
pub(crate) fn subjects(state: &MasterState) -> Vec<String> {
    let notes = state.events().filter(|event| event.action == "hold");
    notes.map(|event| event.subject.clone()).collect()
}

/// Waits for a condition, and says which one never came.
pub(crate) async fn wait<T>(what: &str, condition: impl Future<Output = T>) -> T {
    match tokio::time::timeout(PATIENCE, condition).await {
        Ok(met) => met,
        Err(_) => panic!("never: {what}"),
    }
}

/// A master that runs, with its server.
pub(crate) struct Running {
    pub(crate) raft: RaftHandle,
    stop: oneshot::Sender<()>,
    server: JoinHandle<()>,
}

/// Some masters and their folders.
#[derive(Default)]
pub(crate) struct Masters {
    timing: Timing,
    /// The relays through which the others reach each master, if there are any.
    pub(crate) relays: BTreeMap<MasterId, Relay>,
    folders: BTreeMap<MasterId, TempDir>,
    addresses: BTreeMap<MasterId, SocketAddr>,
    pub(crate) running: BTreeMap<MasterId, Running>,
}

impl Masters {
    /// A new cluster, all of them running.
    pub(crate) async fn start(count: u64) -> Self {
        Self::start_from(count, &InitMode::New).await
    }

    /// The same from another beginning.
    pub(crate) async fn start_from(count: u64, beginning: &InitMode) -> Self {
        let mut masters = Self::default();
        let listeners = masters.prepare_all(count).await;
        masters.run_all(listeners, beginning).await;
        masters
    }

    /// A new cluster whose masters reach each other through relays with this round-trip time.
    pub(crate) async fn start_behind_relays(count: u64, rtt: Duration, timing: Timing) -> Self {
        let mut masters = Self {
            timing,
            ..Self::default()
        };
        let listeners = masters.prepare_all(count).await;
        for (id, address) in &masters.addresses {
            masters
                .relays
                .insert(*id, Relay::start(*address, rtt).await);
        }
        masters.run_all(listeners, &InitMode::New).await;
        masters
    }

    async fn prepare_all(&mut self, count: u64) -> Vec<(MasterId, TcpListener)> {
        let mut listeners = Vec::new();
        for id in (1..=count).map(master) {
            listeners.push((id, self.prepare(id).await));
        }
        listeners
    }

    async fn run_all(&mut self, listeners: Vec<(MasterId, TcpListener)>, beginning: &InitMode) {
        for (id, listener) in listeners {
            let config = self.config(id, Some(beginning.clone()));
            self.run(config, listener).await.expect("it starts");
        }
    }

    fn advertised(&self, id: MasterId) -> String {
        let relay = self.relays.get(&id);
        relay
            .map_or(self.addresses[&id], |relay| relay.addr)
            .to_string()
    }

    pub(crate) fn folder(&self, id: MasterId) -> &Path {
        self.folders[&id].path()
    }

    pub(crate) fn config(&self, id: MasterId, beginning: Option<InitMode>) -> RaftConfig {
        let listed = self.addresses.keys();
        RaftConfig {
            cluster: CLUSTER,
            me: id,
            addr: self.advertised(id),
            http: String::new(),
            listed: listed.map(|id| (*id, self.advertised(*id))).collect(),
            dir: self.folder(id).to_owned(),
            beginning,
            speaks: catena_proto::level::ProtocolRange::of_this_build("test"),
        }
    }

    /// A stopped master has another address from here on.
    pub(crate) fn moved(&mut self, id: MasterId, address: SocketAddr) {
        self.addresses.insert(id, address);
    }

    /// A master that is not there yet, with an empty folder and an address of its own.
    pub(crate) async fn prepare(&mut self, id: MasterId) -> TcpListener {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        self.addresses.insert(id, address);
        let folder = tempfile::tempdir().expect("a folder");
        self.folders.insert(id, folder);
        listener
    }

    /// Starts a master that waits to be added; its address.
    pub(crate) async fn join(&mut self, id: MasterId) -> String {
        let listener = self.prepare(id).await;
        let config = self.config(id, Some(InitMode::Join));
        let addr = config.addr.clone();
        self.run(config, listener).await.expect("it starts");
        addr
    }

    pub(crate) async fn run(
        &mut self,
        config: RaftConfig,
        listener: TcpListener,
    ) -> Result<(), StartError> {
        let id = config.me;
        let raft = RaftHandle::start_with_timing(config, self.timing).await?;
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tonic::transport::Server::builder()
            .add_service(raft.service())
            .serve_with_incoming_shutdown(TcpIncoming::from(listener), async {
                let _ = stopped.await;
            });
        let server = tokio::spawn(async {
            server.await.expect("it served");
        });
        let running = Running { raft, stop, server };
        self.running.insert(id, running);
        Ok(())
    }

    /// Starts a master again, on its folder and address.
    pub(crate) async fn restart(&mut self, id: MasterId) -> Result<(), StartError> {
        let listener = TcpListener::bind(self.addresses[&id]).await.expect("free");
        self.run(self.config(id, None), listener).await
    }

    pub(crate) async fn stop(&mut self, id: MasterId) {
        let running = self.running.remove(&id).expect("it runs");
        running.raft.shutdown().await;
        let _ = running.stop.send(());
        wait("its server ends", running.server)
            .await
            .expect("it ends in order");
    }

    pub(crate) async fn stop_all(&mut self) {
        let all: Vec<_> = self.running.keys().copied().collect();
        for id in all {
            self.stop(id).await;
        }
    }

    pub(crate) fn raft(&self, id: MasterId) -> &RaftHandle {
        &self.running[&id].raft
    }

    /// The master that leads with a state that is caught up.
    pub(crate) async fn leader(&self) -> MasterId {
        let leads = self.running.iter().map(|(id, running)| {
            let mut leadership = running.raft.leadership();
            Box::pin(async move {
                leadership.wait_for(Option::is_some).await.expect("it runs");
                *id
            })
        });
        let (leader, ..) = wait("a leader", futures::future::select_all(leads)).await;
        leader
    }

    /// Proposes to whoever leads, until it is taken. Never use it for what must not happen twice.
    pub(crate) async fn propose(&self, command: &Command) -> Applied {
        let until_taken = async {
            loop {
                let leader = self.raft(self.leader().await);
                if let Ok(applied) = leader.propose(command.clone()).await {
                    return applied;
                }
            }
        };
        wait("a command is taken", until_taken).await
    }

    /// Waits until every running master has this note, and that they agree; the state.
    pub(crate) async fn agree_on(&self, subject: &str) -> Arc<MasterState> {
        let mut agreed: Option<Arc<MasterState>> = None;
        for (id, running) in &self.running {
            let mut states = running.raft.states();
            let seen = states.wait_for(|state| subjects(state).iter().any(|s| s == subject));
            let what = format!("master {id} applies {subject}");
            let state = Arc::clone(&*wait(&what, seen).await.expect("it runs"));
            if let Some(agreed) = &agreed {
                assert_eq!(*agreed, state, "masters hold the same state");
            }
            agreed = Some(state);
        }
        agreed.expect("somebody runs")
    }
}
