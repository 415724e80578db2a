//! The access table between masters and nodes, across restarts and restores.

use catena_master::backup::Backup;
use catena_master::runtime::StartMode;
use catena_master::state::{Change, Command, MasterState, WallMs};
use catena_proto::access::{AccessChange, AccessTable, AccessVersion, Token, User};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{DiskId, NodeId};
use catena_proto::level::Level;
use catena_proto::redirect;
use catena_proto::report::NodeFrame;
use catena_proto::wire::access_client::AccessClient;
use catena_proto::wire::access_sync_client::AccessSyncClient;
use catena_proto::wire::admin_client::AdminClient;
use catena_proto::wire::control_client::ControlClient;
use catena_proto::wire::discovery_client::DiscoveryClient;
use catena_proto::wire::{self, AccessFrame};
use catena_security::Security;
use catena_testkit::{eventually_some, soon};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::{Cluster, bootstrap, open};
use crate::raft::harness::{create, raise};

fn token(user: &str) -> Token {
    Token::from_random([user.as_bytes()[0]; 32])
}

/// Returns a request with the token of `user`, which takes precedence over a certificate.
fn by<T>(user: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let value = format!("Bearer {}", token(user).expose()).parse();
    let metadata = request.metadata_mut();
    metadata.insert("authorization", value.expect("ASCII"));
    request
}

fn add(user: &str) -> AccessChange {
    let added = User {
        roles: ["admin".parse().expect("a name")].into(),
        tokens: vec![token(user).digest()],
    };
    AccessChange::AddUser(user.parse().expect("a name"), added)
}

fn remove(user: &str) -> AccessChange {
    AccessChange::RemoveUser(user.parse().expect("a name"))
}

fn after(table: &AccessTable, change: &AccessChange) -> AccessTable {
    table.changed(change, 1).expect("valid").expect("a change")
}

async fn change(leader: &Channel, change: &AccessChange) -> Result<AccessVersion, Status> {
    let request = wire::ChangeAccessRequest {
        change: Some(change.into()),
        ..wire::ChangeAccessRequest::default()
    };
    let mut client = AccessClient::new(leader.clone());
    let response = client.change_access(by("alice", request)).await?;
    Ok(response.into_inner().version.expect("a version").into())
}

/// Returns the reason for which a master refuses `user`, or `None` if it admits the user.
async fn refusal(master: &Channel, user: &str) -> Option<Reason> {
    let mut client = DiscoveryClient::new(master.clone());
    let listed = client.list_nodes(by(user, wire::ListNodesRequest {})).await;
    listed.err().map(|why| Refusal::from_status(&why).reason)
}

async fn wait_for(master: &Channel, user: &str, expected: Option<Reason>) {
    let is_met = async || (refusal(master, user).await == expected).then_some(());
    eventually_some(&format!("{user} gets {expected:?}"), is_met).await;
}

/// Returns the actions of all events, each with its actor.
async fn events(leader: &Channel) -> Vec<String> {
    let mut client = AdminClient::new(leader.clone());
    let events = client.events(by("alice", wire::EventsRequest::default()));
    let events = events.await.expect("allowed").into_inner();
    let events = events.map_ok(|event| format!("{} {}", event.action, event.actor));
    events.try_collect().await.expect("complete")
}

/// A node's end of an exchange.
struct Exchange(mpsc::Sender<AccessFrame>, Streaming<AccessFrame>);

impl Exchange {
    async fn open(leader: &Channel, held: Option<&AccessTable>) -> Option<Self> {
        let (frames, outbound) = mpsc::channel(4);
        let held = held.map(|table| table.version.into());
        frames
            .send(AccessFrame {
                held,
                ..AccessFrame::default()
            })
            .await
            .ok()?;
        let mut client = AccessSyncClient::new(leader.clone());
        let inbound = client.exchange(ReceiverStream::new(outbound)).await.ok()?;
        Some(Self(frames, inbound.into_inner()))
    }

    async fn send(&self, table: &AccessTable, signer: &Security) {
        let frame = AccessFrame {
            held: Some(table.version.into()),
            table: Some(table.into()),
            signature: signer.sign_table(table).expect("signed"),
        };
        self.0.send(frame).await.expect("open");
    }

    async fn next_table(&mut self) -> Result<AccessTable, Status> {
        loop {
            let frame = soon("a frame arrives", self.1.message()).await?;
            if let Some(table) = frame.expect("the stream is open").table {
                return Ok(table.try_into().expect("a valid table"));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_master_follows_the_table_and_distrusts_it_after_a_restart_without_quorum() {
    let cluster = Cluster::new(2);
    let mut running = Vec::new();
    for id in [1, 2] {
        running.push(cluster.start(id, bootstrap()).await);
    }
    let masters = [1, 2].map(|id| cluster.channel("node/1", id));
    let (leader, mut replaced) = eventually_some("a master leads", async || {
        for master in &masters {
            if let Some(exchange) = Exchange::open(master, None).await {
                return Some((master.clone(), exchange));
            }
        }
        None
    })
    .await;
    let empty = replaced.next_table().await.expect("a table");
    assert_eq!(empty, AccessTable::default());
    let mut node = Exchange::open(&leader, Some(&empty)).await.expect("open");
    let ended = replaced
        .next_table()
        .await
        .expect_err("one stream per node");
    assert!(ended.message().contains("newer stream"), "{ended}");

    // The test has no admin certificate, so its first user arrives as a node's newer table.
    node.send(&after(&empty, &add("alice")), &cluster.security("master/9"))
        .await;
    wait_for(&leader, "alice", None).await;
    // No node has registered, so this change raises the level.
    let version = change(&leader, &add("bob")).await.expect("added");
    assert_eq!(node.next_table().await.expect("a table").version, version);
    for master in &masters {
        wait_for(master, "bob", None).await;
    }
    change(&leader, &remove("bob")).await.expect("removed");
    assert_eq!(refusal(&leader, "bob").await, Some(Reason::Unauthenticated));
    for master in &masters {
        wait_for(master, "bob", Some(Reason::Unauthenticated)).await;
    }
    let missing = change(&leader, &remove("bob")).await.expect_err("gone");
    assert_eq!(
        redirect::reason_of(&missing).as_deref(),
        Some(redirect::NO_SUCH)
    );

    let mut admin = AdminClient::new(leader.clone());
    let backup = admin.backup(by("alice", wire::BackupRequest::default()));
    drop(backup.await.expect("allowed"));
    let events = events(&leader).await;
    let expected =
        ["add-user", "remove-user", "backup"].map(|action| format!("{action} user/alice"));
    assert!(events.ends_with(&expected), "{events:?}");

    drop(node);
    running.pop().expect("master 2").shutdown().await;
    assert_eq!(refusal(&masters[0], "alice").await, None);
    running.pop().expect("master 1").shutdown().await;
    running.push(cluster.start(1, bootstrap()).await);
    let restarted = cluster.channel("node/1", 1);
    assert_eq!(refusal(&restarted, "alice").await, Some(Reason::NotReady));
    running.push(cluster.start(2, bootstrap()).await);
    wait_for(&restarted, "alice", None).await;
    for master in running {
        master.shutdown().await;
    }
}

/// Returns the state of a cluster of node 1 and the users alice and bob.
fn backed_up_state() -> MasterState {
    let (mut state, mut first) = (MasterState::new(), create());
    if let Change::CreateCluster { replicas, .. } = &mut first.change {
        *replicas = 1;
    }
    state.apply(&first);
    state.apply(&raise(Level::RELEASE_0_3));
    let register = Change::RegisterNode {
        node: NodeId::new(1),
        disk: DiskId::new(1),
        addr: "127.0.0.1:1".to_owned(),
        http: String::new(),
        zone: String::new(),
    };
    let users = ["alice", "bob"].map(|user| Change::ChangeAccess(add(user)));
    for change in [register].into_iter().chain(users) {
        state.apply(&Command { change, ..create() });
    }
    state
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_backup_revives_no_token() {
    let (cluster, state) = (Cluster::new(1), backed_up_state());
    let config = (**state.config().expect("a cluster")).clone();
    let newest = after(state.access(), &remove("bob"));
    let (file, taken_at) = (cluster.path("backup.json"), WallMs(1));
    let backup = Backup { taken_at, state }.to_bytes().expect("a cluster");
    std::fs::write(&file, backup).expect("written");
    let running = cluster.start(1, StartMode::Restore(file)).await;
    let leader = cluster.channel("node/1", 1);

    // The node returns its config, which would suffice to thaw plaintext masters.
    let held = wire::NodeFrame::from(NodeFrame::Held(Box::new(config)));
    let subscription = eventually_some("it leads", async || {
        let frames = stream::iter([open(1), held.clone()]).chain(stream::pending());
        let mut control = ControlClient::new(leader.clone());
        control.subscribe(frames).await.ok()
    });
    let subscription = subscription.await;
    let mut admin = AdminClient::new(leader.clone());
    eventually_some("no chain waits for a config", async || {
        let status = admin.master_status(wire::MasterStatusRequest::default());
        let chains = status.await.ok()?.into_inner().chains;
        chains.first()?.why.is_empty().then_some(())
    })
    .await;
    assert_eq!(refusal(&leader, "bob").await, Some(Reason::NotReady));

    let node = Exchange::open(&leader, Some(&newest)).await.expect("open");
    // The leader stops waiting for a node whose table is forged. This one keeps the state frozen.
    let other = Exchange::open(&cluster.channel("node/2", 1), Some(&newest)).await;
    assert_eq!(refusal(&leader, "bob").await, Some(Reason::NotReady));
    // A table that the node has signed itself neither takes effect nor blocks the genuine one.
    node.send(&after(&newest, &add("bob")), &cluster.security("node/9"))
        .await;
    node.send(&newest, &cluster.security("master/9")).await;
    wait_for(&leader, "alice", None).await;
    assert_eq!(refusal(&leader, "bob").await, Some(Reason::Unauthenticated));
    let events = events(&leader).await;
    let at = |action: &str| events.iter().position(|event| event.trim() == action);
    assert!(
        at("adopt-access").is_some() && at("adopt-access") < at("thaw"),
        "{events:?}"
    );

    let version = change(&leader, &add("carol")).await.expect("added");
    assert!(version.generation > newest.version.generation);
    let mut client = AccessClient::new(leader.clone());
    let versions = client.access_versions(by("alice", wire::AccessVersionsRequest::default()));
    let of_node = versions.await.expect("allowed").into_inner().nodes[0];
    assert_eq!(of_node.version, Some(newest.version.into()));
    assert!(of_node.connected);
    drop((node, other.expect("open"), subscription));
    running.shutdown().await;
}
