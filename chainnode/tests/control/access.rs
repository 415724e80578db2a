//! The access table without masters: it spreads between nodes, survives restarts, and applies to
//! forwarded calls.

use std::collections::BTreeMap;

use catena_proto::access::{AccessTable, Grant, Name, Role, Token, User};
use catena_proto::call::CallResponse;
use catena_proto::conversion::pipe::parse_response;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::wire;
use catena_security::Security;
use catena_testkit::{WAIT_TIMEOUT, eventually};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use crate::nodes::{CLUSTER, Nodes, SHARD};

fn token() -> Token {
    Token::from_random([7; 32])
}

fn as_alice<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let bearer = format!("Bearer {}", token().expose()).parse();
    request
        .metadata_mut()
        .insert("authorization", bearer.expect("ASCII"));
    request
}

/// Returns a table without users.
fn empty(version: u64) -> AccessTable {
    let mut table = AccessTable::default();
    table.version.number = version;
    table
}

/// Returns a table in which alice may read and write the prefix `a`, and only write `w`.
fn with_alice(version: u64) -> AccessTable {
    let name: Name = "alice".parse().expect("a name");
    let grants = [("a", true), ("w", false)].map(|(prefix, read)| Grant {
        prefix: prefix.into(),
        read,
        write: true,
    });
    let user = User {
        roles: [name.clone()].into(),
        tokens: vec![token().digest()],
    };
    AccessTable {
        roles: BTreeMap::from([(
            name.clone(),
            Role {
                grants: grants.into(),
            },
        )]),
        users: BTreeMap::from([(name, user)]),
        ..empty(version)
    }
}

/// The test's end of an exchange with one node.
struct Exchange {
    outbound: mpsc::Sender<wire::AccessFrame>,
    inbound: Streaming<wire::AccessFrame>,
}

impl Exchange {
    async fn with(nodes: &Nodes, n: u64) -> Self {
        let channel = nodes.channel(n).await.expect("connected");
        let mut client = wire::access_sync_client::AccessSyncClient::new(channel);
        let (outbound, frames) = mpsc::channel(1);
        let opened = client.exchange(ReceiverStream::new(frames)).await;
        let inbound = opened.expect("opened").into_inner();
        Self { outbound, inbound }
    }

    async fn send(&self, table: &AccessTable, signer: &Security) {
        let frame = wire::AccessFrame {
            held: Some(table.version.into()),
            table: Some(table.into()),
            signature: signer.sign_table(table).expect("signed"),
        };
        self.outbound.send(frame).await.expect("sent");
    }

    /// Returns the next version that the node announces.
    async fn announced(&mut self) -> Option<u64> {
        let frame = tokio::time::timeout(WAIT_TIMEOUT, self.inbound.message()).await;
        let frame = frame.expect("in time").expect("open").expect("a frame");
        frame.held.map(|version| version.number)
    }
}

/// Sends `table` to node `to`, and waits until all `receivers` have stored it.
async fn spread(nodes: &Nodes, table: &AccessTable, to: u64, receivers: &[u64]) {
    let sender = Exchange::with(nodes, to).await;
    // A node's own signature counts for nothing, however great the version.
    sender.send(&empty(u64::MAX), &nodes.outsider).await;
    sender.send(table, &nodes.signer).await;
    for n in receivers {
        let mut exchange = Exchange::with(nodes, *n).await;
        while exchange.announced().await != Some(table.version.number) {}
    }
}

/// Returns the reason for which node `n` refuses alice's token, if it does.
async fn token_refusal(nodes: &Nodes, n: u64) -> Option<Reason> {
    let channel = nodes.channel(n).await.expect("connected");
    let mut client = wire::auth_client::AuthClient::new(channel);
    let response = client.who_am_i(as_alice(wire::WhoAmIRequest {})).await;
    response.err().map(|why| Refusal::from_status(&why).reason)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn table_spreads_between_nodes_and_survives_restarts() {
    // Node 3 is in no chain.
    let mut nodes = Nodes::secured(3, &[1, 2]).await;
    spread(&nodes, &with_alice(1), 1, &[1, 2, 3]).await;
    for n in 1..=3 {
        nodes.stop(n).await;
    }
    nodes.start(1).await;
    assert_eq!(token_refusal(&nodes, 1).await, None, "from its own disk");
    spread(&nodes, &empty(2), 1, &[1]).await;
    nodes.stop(1).await;

    std::fs::write(nodes.dir(3).join("access"), "corrupt").expect("written");
    nodes.start(3).await;
    assert_eq!(token_refusal(&nodes, 3).await, Some(Reason::NotReady));
    nodes.start(2).await;
    eventually("the token is accepted", async || {
        token_refusal(&nodes, 3).await.is_none()
    })
    .await;

    // Only node 1 knows of the revocation, and the older table of the others must not undo it.
    nodes.start(1).await;
    for n in [3, 2, 1] {
        eventually("the token is refused", async || {
            token_refusal(&nodes, n).await == Some(Reason::Unauthenticated)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_applies_at_once_and_is_announced_only_when_stored() {
    let nodes = Nodes::secured(1, &[1]).await;
    // The temporary file cannot be created while a directory has its name.
    let obstacle = nodes.dir(1).join("access.new");
    std::fs::create_dir(&obstacle).expect("created");
    let sender = Exchange::with(&nodes, 1).await;
    sender.send(&with_alice(1), &nodes.signer).await;
    eventually("the token is accepted", async || {
        token_refusal(&nodes, 1).await.is_none()
    })
    .await;
    let mut exchange = Exchange::with(&nodes, 1).await;
    assert_eq!(exchange.announced().await, None);
    std::fs::remove_dir(obstacle).expect("removed");
    assert_eq!(exchange.announced().await, Some(1));
}

#[track_caller]
fn assert_denied<T>(response: Result<T, Status>) {
    assert_eq!(
        response.err().map(|why| why.code()),
        Some(Code::PermissionDenied)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_calls_have_the_rights_of_their_caller_until_it_is_revoked() {
    let nodes = Nodes::secured(2, &[1]).await;
    spread(&nodes, &with_alice(1), 1, &[1, 2]).await;
    nodes.start_serving(&[1]).await;
    let mut kv = wire::kv_client::KvClient::new(nodes.channel(2).await.expect("connected"));
    macro_rules! call {
        ($method:ident, $request:ident { $($field:ident: $value:expr),* }) => {
            kv.$method(as_alice(wire::$request { $($field: $value,)* ..Default::default() })).await
        };
    }
    let end = |key: &'static str| Some(key.into());

    let watch = call!(
        watch,
        WatchRequest {
            start_key: "a".into(),
            end_key: end("b")
        }
    );
    let mut watch = watch.expect("allowed").into_inner();
    watch
        .message()
        .await
        .expect("forwarded")
        .expect("a position");
    eventually("the put succeeds", async || {
        call!(put, PutRequest { key: "a1".into() }).is_ok()
    })
    .await;
    call!(put, PutRequest { key: "w1".into() }).expect("allowed");
    let row = call!(get, GetRequest { key: "a1".into() });
    assert!(row.expect("allowed").get_ref().found);
    call!(open_session, OpenSessionRequest { shard_id: 1 }).expect("allowed");
    let deleted = call!(
        delete_range,
        DeleteRangeRequest {
            start_key: "a".into(),
            end_key: end("b")
        }
    );
    assert_eq!(deleted.expect("allowed").get_ref().deleted, 1);

    assert_denied(call!(put, PutRequest { key: "b".into() }));
    assert_denied(call!(
        put,
        PutRequest {
            key: "w1".into(),
            previous_wanted: true
        }
    ));
    assert_denied(call!(
        get_many,
        GetManyRequest {
            keys: vec!["a1".into(), "w1".into()]
        }
    ));
    assert_denied(call!(
        scan,
        ScanRequest {
            start_key: "a".into()
        }
    ));
    assert_denied(call!(
        watch,
        WatchRequest {
            start_key: "a".into()
        }
    ));
    assert_denied(call!(
        delete_range,
        DeleteRangeRequest {
            start_key: "w".into(),
            end_key: end("x")
        }
    ));

    spread(&nodes, &empty(2), 1, &[1]).await;
    let ended = async {
        while watch.message().await?.is_some() {}
        Ok::<_, Status>(())
    };
    let ended = tokio::time::timeout(WAIT_TIMEOUT, ended)
        .await
        .expect("in time");
    assert_eq!(ended.expect_err("revoked").code(), Code::Unauthenticated);
}

/// Alice's pipe to node 1.
struct Pipe {
    frames: mpsc::Sender<wire::PipeRequest>,
    responses: Streaming<wire::PipeResponse>,
}

impl Pipe {
    async fn open(nodes: &Nodes) -> Self {
        let channel = nodes.channel(1).await.expect("connected");
        let mut client = wire::kv_stream_client::KvStreamClient::new(channel);
        let (frames, sent) = mpsc::channel(1);
        let opened = client.pipe(as_alice(ReceiverStream::new(sent))).await;
        let responses = opened.expect("opened").into_inner();
        Self { frames, responses }
    }

    /// Sends a request that outlasts every wait of the test.
    async fn send(&self, id: u64, key: &'static str, op: wire::request::Op) {
        let request = wire::Request {
            id,
            shard_id: SHARD.get(),
            timeout_ms: 600_000,
            key: key.into(),
            op: Some(op),
            ..Default::default()
        };
        let frame = wire::PipeRequest {
            cluster_id: CLUSTER.to_bytes().to_vec().into(),
            requests: vec![request],
            ..Default::default()
        };
        self.frames.send(frame).await.expect("sent");
    }

    /// Sends a stale scan of `start..end` that waits for the commit of position `seen`.
    async fn scan(&self, id: u64, (start, end): (&'static str, &'static str), seen: u64) {
        let bound = catena_proto::call::StaleBound {
            lag_ms_max: None,
            seen: catena_proto::ids::Seq::new(seen),
        };
        let scan = wire::PipeScan {
            end_key: Some(end.into()),
            limit: 10,
            stale: Some(bound.into()),
            ..Default::default()
        };
        self.send(id, start, wire::request::Op::Scan(scan)).await;
    }

    /// Returns the only response of the next frame: its ID, and its number of rows or its refusal.
    async fn next(&mut self) -> Result<(u64, Result<usize, Reason>), Code> {
        let frame = tokio::time::timeout(WAIT_TIMEOUT, self.responses.message()).await;
        let frame = frame.expect("in time").map_err(|error| error.code())?;
        let [response] = <[_; 1]>::try_from(frame.expect("a frame").responses).expect("only one");
        match parse_response(response.result).expect("well formed") {
            CallResponse::Page(page) => Ok((response.id, Ok(page.rows.len()))),
            CallResponse::Refused(refusal) => Ok((response.id, Err(refusal.reason))),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_revocation_ends_the_waiting_scans_of_a_pipe_that_it_affects() {
    let with_grants = |version, prefixes: &[&'static str]| {
        let mut table = with_alice(version);
        let grant = |prefix: &&'static str| Grant {
            prefix: (*prefix).into(),
            read: true,
            write: true,
        };
        for role in table.roles.values_mut() {
            role.grants = prefixes.iter().map(grant).collect();
        }
        table
    };
    let (of_a, of_c) = (("a", "b"), ("c", "d"));
    let mut nodes = Nodes::secured(2, &[1, 2]).await;
    spread(&nodes, &with_grants(1, &["a", "c"]), 1, &[1, 2]).await;
    nodes.start_serving(&[1, 2]).await;
    let writer = Pipe::open(&nodes).await;
    // Without the tail, these puts stay uncommitted.
    let put_pending = async |nodes: &mut Nodes, keys: &[&'static str]| {
        nodes.stop(2).await;
        let last = |status: &wire::NodeStatusResponse| status.replicas[0].last_seq;
        let seq = last(&nodes.until(1, |_| true).await) + keys.len() as u64;
        for (id, key) in (seq..).zip(keys) {
            let put = wire::request::Op::Put("secret".into());
            writer.send(id, key, put).await;
        }
        nodes.until(1, |status| last(status) == seq).await;
        seq
    };

    let seq = put_pending(&mut nodes, &["a1", "c1"]).await;
    let mut pipe = Pipe::open(&nodes).await;
    pipe.scan(1, of_a, seq).await;
    pipe.scan(2, of_c, seq).await;
    // A pipe admits its requests in order, so the others are waiting once this one has ended.
    pipe.scan(3, of_a, 0).await;
    assert_eq!(pipe.next().await, Ok((3, Ok(0))));
    spread(&nodes, &with_grants(2, &["c"]), 1, &[1]).await;
    assert_eq!(pipe.next().await, Ok((1, Err(Reason::PermissionDenied))));
    nodes.start(2).await;
    assert_eq!(pipe.next().await, Ok((2, Ok(1))));

    let seq = put_pending(&mut nodes, &["c2"]).await;
    pipe.scan(4, of_c, seq).await;
    pipe.scan(5, of_c, 0).await;
    assert_eq!(pipe.next().await, Ok((5, Ok(1))));
    spread(&nodes, &empty(3), 1, &[1]).await;
    let mut ended = pipe.next().await;
    // The scan may notice before its pipe does.
    if ended == Ok((4, Err(Reason::Unauthenticated))) {
        ended = pipe.next().await;
    }
    assert_eq!(ended, Err(Code::Unauthenticated));
}
