//! Credentials, and the table of rights in `docs/guide/etcd.md` (K14).

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;

use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::watch_request::RequestUnion;
use catena_etcd::wire::{
    AlarmRequest, AuthenticateRequest, Compare, DefragmentRequest, DeleteRangeRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest, PutRequest,
    StatusRequest, TxnRequest,
};
use catena_security::KeyPairFiles;
use catena_security::issue::{Authority, Validity};
use catena_testkit::{eventually, http, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};
use tonic::Code;

use crate::etcd::locks::{Observer, Waiting, campaign, grant_all, leader, lock, unlock};
use crate::etcd::port::{Port, Unary, address};
use crate::etcd::requests::{
    compact, delete, get, grant, op, put, put_leased, span, time_to_live, txn, watch,
};
use crate::harness::{Cluster, catena, signal};
use crate::security::client::Credentials;

const DENIED: &str = "etcdserver: permission denied";

pub(super) struct Secure {
    pub(super) cluster: Cluster,
    pub(super) addr: SocketAddr,
    pub(super) anonymous: Credentials,
    ca: Authority,
}

impl Secure {
    pub(super) fn start() -> Self {
        Self::start_with(catena())
    }

    pub(super) fn start_with(program: std::process::Command) -> Self {
        let flags = ["--secure", "--masters", "1", "--nodes", "2"];
        Self::of(Cluster::start_with_program(program, &flags), 1)
    }

    fn of(cluster: Cluster, listener: u64) -> Self {
        let certs = cluster.node(1).dir.with_file_name("certs");
        let (cert, key) = (certs.join("ca.pem"), certs.join("ca.key"));
        let trusted = std::fs::read_to_string(&cert).expect("a CA");
        Self {
            addr: address(&cluster, listener),
            anonymous: Credentials::trusting(trusted),
            ca: Authority::load(&KeyPairFiles { cert, key }, None).expect("a CA"),
            cluster,
        }
    }

    /// Runs an admin command, whose words are separated by spaces.
    pub(super) fn admin(&self, line: &str) -> String {
        let words: Vec<&str> = line.split(' ').collect();
        let done = self.cluster.run_as_printed(false, &words).ended(0);
        done.text().trim().to_owned()
    }

    /// Creates a user with a role of the same name, and returns the token. In `grants`, `@` is the
    /// prefix of the keys.
    pub(super) fn add_user(&self, name: &str, grants: &str) -> String {
        let grants = grants.replace('@', "etcd/default/k/");
        self.admin(&format!("role add {name} {grants}"));
        self.admin(&format!("user add {name} --role {name}"))
    }

    pub(super) fn with_token(&self, token: &str) -> Port {
        Port::at(self.addr, &self.anonymous.clone().header("token", token))
    }

    fn with_certificate(&self, user: &str) -> Port {
        let identity = format!("user/{user}").parse().expect("an identity");
        let validity = Validity::from_now(Duration::from_secs(3600));
        let issued = self.ca.issue(&identity, &[], validity).expect("issued");
        Port::at(self.addr, &self.anonymous.clone().certificate(issued))
    }

    pub(super) fn post(&self, path: &str, token: &str, body: &Value) -> (u16, Value) {
        let addr = self.addr.to_string();
        let stream = self.anonymous.stream(&addr, b"http/1.1").expect("TLS");
        let (path, header) = (
            format!("POST /v3/{path}"),
            format!("authorization: {token}\r\n"),
        );
        let response = http::exchange(stream, &addr, &path, &header, &body.to_string());
        let body = serde_json::from_str(&response.body).expect("JSON");
        (response.status, body)
    }
}

pub(super) async fn denies(port: &Port, request: impl Unary) {
    port.refuses(request, Code::PermissionDenied, DENIED).await;
}

pub(super) fn login(name: &str, password: &str) -> AuthenticateRequest {
    AuthenticateRequest {
        name: name.into(),
        password: password.into(),
    }
}

async fn credentials(secure: &Secure, token: &str) {
    let anonymous = Port::at(secure.addr, &secure.anonymous);
    let (invalid, failed) = (Code::InvalidArgument, "authentication failed");
    anonymous
        .refuses(get("/app/x"), invalid, "user name is empty")
        .await;
    anonymous.refuses(login("web", "no"), invalid, failed).await;
    anonymous
        .refuses(login("owner", token), invalid, failed)
        .await;
    let session = anonymous.ok(login("web", token)).await.token;
    let web = secure.with_token(&session);
    web.put("/app/x", "1").await;
    let forged = secure.with_token("forged");
    forged
        .refuses(get("/app/x"), Code::Unauthenticated, "invalid auth token")
        .await;
    let certified = secure.with_certificate("web");
    assert_eq!(certified.count("/app/*").await, 1);
    denies(&certified, get("/other")).await;
    assert!(
        secure
            .with_certificate("nobody")
            .call(get("/app/x"))
            .await
            .is_err()
    );

    let members = MemberListRequest::default();
    eventually("both members are listed", async || {
        web.ok(members).await.members.len() == 2
    })
    .await;
    assert_eq!(anonymous.ok(members).await.members.len(), 1);

    let attempt = |password| json!({"name": "web", "password": password});
    assert_eq!(secure.post("auth/authenticate", "", &attempt("no")).0, 400);
    let (_, session) = secure.post("auth/authenticate", "", &attempt(token));
    let session = session["token"].as_str().expect("a token");
    let (own, other) = (json!({"key": "L2FwcC94"}), json!({"key": "eA=="}));
    assert_eq!(secure.post("kv/range", session, &own).1["count"], "1");
    assert_eq!(secure.post("kv/range", session, &other).0, 403);
    assert_eq!(secure.post("kv/range", "forged", &own).0, 401);
    assert_eq!(secure.post("kv/range", "", &own).0, 400);

    let plaintext = Port::at(secure.addr, &Credentials::default().header("token", token));
    let refused = Code::FailedPrecondition;
    plaintext.refuses(get("/app/x"), refused, "TLS").await;
    plaintext.refuses(login("web", token), refused, "TLS").await;
    let (addr, header) = (
        secure.addr.to_string(),
        format!("authorization: {token}\r\n"),
    );
    let response = http::send(&addr, "POST /v3/kv/range", &header, &own.to_string());
    assert!(response.status == 400 && response.body.contains("TLS"));
}

/// `web` may read and write `/app/`, read `/ro/` and write `/wo/`.
async fn rights_on_keys(web: &Port) {
    let compare = |keys| {
        let (key, range_end) = span(keys);
        let compare = Compare {
            key,
            range_end,
            ..Compare::default()
        };
        TxnRequest {
            compare: vec![compare],
            ..TxnRequest::default()
        }
    };
    for keys in ["/app/x", "/app/*", "/ro/x", "/ro/*"] {
        web.ok(get(keys)).await;
        web.ok(compare(keys)).await;
        web.watch(watch(keys, 0)).await;
    }
    for keys in ["/wo/x", "/wo/*", "/app", "/app*", "/*", "*"] {
        denies(web, get(keys)).await;
        denies(web, compare(keys)).await;
        let refusal = web
            .stream(watch(keys, 1))
            .await
            .expect("a stream")
            .next()
            .await;
        assert!(refusal.canceled && refusal.cancel_reason.ends_with(DENIED));
    }
    for (key, may_write, may_read) in [
        ("/app/y", true, true),
        ("/wo/y", true, false),
        ("/ro/y", false, true),
    ] {
        let refusal = |is_allowed: bool| (!is_allowed).then(|| DENIED.to_owned());
        for prev_kv in [false, true] {
            let expected = refusal(may_write && (may_read || !prev_kv));
            let request = PutRequest {
                prev_kv,
                ..put(key, "1")
            };
            assert_eq!(web.call(request).await.err().map(|error| error.1), expected);
            let request = DeleteRangeRequest {
                prev_kv,
                ..delete(key)
            };
            assert_eq!(web.call(request).await.err().map(|error| error.1), expected);
        }
        let error = web.call(delete(&format!("{key}*"))).await.err();
        assert_eq!(error.map(|error| error.1), refusal(may_write && may_read));
    }
    // A branch that is not taken counts too, at any depth.
    let hidden = Request::RequestTxn(txn([Request::RequestRange(get("/other"))]));
    let request = TxnRequest {
        failure: vec![op(hidden)],
        ..txn([Request::RequestPut(put("/app/z", "1"))])
    };
    denies(web, request).await;
    assert_eq!(web.count("/app/z").await, 0);
}

async fn rights_on_the_rest(owner: &Port, web: &Port, reader: &Port, outsider: &Port) {
    denies(reader, grant(1, 3600)).await;
    for (id, key) in [(1, "/app/l"), (2, "/wo/l"), (3, "/ro/l")] {
        web.ok(grant(id, 3600)).await;
        owner.ok(put_leased(key, id)).await;
    }
    assert_eq!(web.ok(time_to_live(3)).await.keys, ["/ro/l"]);
    let denied = (Code::PermissionDenied, DENIED.to_owned());
    assert_eq!(web.renew(2).await, Ok(3600));
    assert_eq!(web.renew(3).await, Err(denied.clone()));
    assert_eq!(reader.renew(3).await, Err(denied.clone()));
    web.ok(put_leased("/app/m", 2)).await;
    denies(web, put_leased("/app/m", 3)).await;
    denies(web, time_to_live(2)).await;
    denies(web, LeaseRevokeRequest { id: 3 }).await;
    denies(reader, LeaseRevokeRequest { id: 3 }).await;
    for id in [1, 2] {
        web.ok(LeaseRevokeRequest { id }).await;
    }
    assert_eq!(owner.count("/ro/l").await, 1);

    let revision = owner.put("/other", "1").await;
    denies(web, compact(revision)).await;
    owner.ok(compact(revision)).await;

    async fn any_grant(reader: &Port, outsider: &Port, request: impl Unary) {
        reader.ok(request.clone()).await;
        denies(outsider, request).await;
    }
    let lease = LeaseTimeToLiveRequest { id: 3, keys: false };
    any_grant(reader, outsider, lease).await;
    any_grant(reader, outsider, LeaseLeasesRequest {}).await;
    any_grant(reader, outsider, StatusRequest {}).await;
    any_grant(reader, outsider, AlarmRequest::default()).await;
    any_grant(reader, outsider, DefragmentRequest {}).await;
    any_grant(reader, outsider, MemberListRequest::default()).await;
    any_grant(reader, outsider, TxnRequest::default()).await;
    let nested = txn([Request::RequestTxn(TxnRequest::default())]);
    any_grant(reader, outsider, nested).await;
    assert_eq!(outsider.stream(watch("/ro/x", 0)).await.err(), Some(denied));
}

/// Users share a lock, and each wait has the rights of its own user.
async fn rights_on_locks(secure: &Secure, owner: &Port, web: &Port) {
    grant_all(owner, 11..=13).await;
    for name in ["/ro/m", "/wo/m", "/other"] {
        denies(web, lock(name, 11)).await;
        denies(web, campaign(name, 11, "")).await;
    }
    owner.ok(campaign("/ro/m", 12, "owner")).await;
    denies(web, unlock("/ro/m/c")).await;
    web.ok(leader("/ro/m")).await;
    denies(web, leader("/wo/m")).await;
    let refusal = Observer::start(web, "/wo/m").await.err();
    assert_eq!(refusal, Some(Code::PermissionDenied));

    secure.add_user("guest", "--read-write @/app/m/ --read @/ro/");
    let guest = secure.with_certificate("guest");
    guest.once_served(get("/ro/x")).await;
    owner.ok(campaign("/app/m", 12, "owner")).await;
    let mut observer = Observer::start(&guest, "/app/m").await.expect("a stream");
    assert_eq!(observer.next().await, Ok("owner".into()));
    let revoked = Waiting::start(&guest, lock("/app/m", 13), "/app/m/d").await;
    let kept = Waiting::start(web, lock("/app/m", 11), "/app/m/b").await;
    secure.admin("role revoke guest --read-write etcd/default/k//app/m/");
    let denied = (Code::PermissionDenied, DENIED.to_owned());
    assert_eq!(revoked.end().await, Err(denied));
    assert_eq!(observer.next().await, Err(Code::PermissionDenied));
    owner.ok(unlock("/app/m/c")).await;
    kept.end().await.expect("a grant");
}

async fn revocations(secure: &Secure, owner: &Port, web: &Port) {
    let mut watches = web.watch(watch("/ro/*", 0)).await;
    watches.send(RequestUnion::CreateRequest(watch("/app/*", 0)));
    let kept = watches.next().await.watch_id;
    secure.admin("role revoke web --read etcd/default/k//ro/");
    owner.put("/ro/x", "secret").await;
    let end = watches.next().await;
    assert!(end.canceled && end.watch_id != kept, "{end:?}");
    assert!(end.cancel_reason.ends_with(DENIED) && end.events.is_empty());
    owner.put("/app/x", "2").await;
    assert_eq!(watches.next().await.watch_id, kept);

    secure.admin("user token revoke web --all");
    owner.put("/app/x", "secret").await;
    let invalid = "etcdserver: invalid auth token";
    let expected = (Code::Unauthenticated, invalid.to_owned());
    assert_eq!(watches.try_next().await, Err(expected));
    web.refuses(get("/app/x"), Code::Unauthenticated, invalid)
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn each_call_needs_credentials_and_the_rights_that_the_guide_lists() {
    let secure = Secure::start();
    let owner = secure.with_token(&secure.add_user("owner", "--read-write etcd/default/"));
    let token = secure.add_user("web", "--read-write @/app/ --read @/ro/ --write @/wo/");
    let reader = secure.with_token(&secure.add_user("reader", "--read @/ro/"));
    let outsider = secure.with_token(&secure.add_user("outsider", "--read-write etcd/other/"));
    let web = secure.with_token(&token);
    owner.once_served(get("any")).await;

    credentials(&secure, &token).await;
    rights_on_keys(&web).await;
    Box::pin(rights_on_the_rest(&owner, &web, &reader, &outsider)).await;
    Box::pin(rights_on_locks(&secure, &owner, &web)).await;
    revocations(&secure, &owner, &web).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_grant_on_keys_is_enough_to_export_them_unless_a_deletion_is_pending() {
    // No value is moved until its key is put again.
    let mut program = catena();
    program.env("CATENA_TESTING_ETCD_DEFER", "1");
    let secure = Secure::start_with(program);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = |user: &str| dir.path().join(user).display().to_string();
    let mut ports = Vec::new();
    for (user, grants) in [
        ("web", "--read-write @/app/"),
        ("all", "--read-write @"),
        ("root", "--read-write etcd/"),
        ("outsider", "--read etcd/other/k/ --write @"),
    ] {
        let token = secure.add_user(user, grants);
        let port = secure.with_token(&token);
        port.once_served(put("/app/x", "1")).await;
        ports.push(port);
        std::fs::write(file(user), token).expect("written");
    }
    let run = |user: &str, line: &str| {
        let (line, file) = (line.replace('@', "etcd/default/k/"), file(user));
        let words = Vec::from_iter(line.split(' ').chain(["--token-file", &file]));
        secure.cluster.run_as_printed(true, &words)
    };
    let exports = [
        ("web", "export - --prefix @/app/"),
        ("web", "export - --prefix @/app/ --per-shard"),
        ("all", "export - --prefix @"),
    ];
    let assert_exported = |count: usize| {
        for (user, line) in exports {
            let done = run(user, &format!("{line} --timeout 30s")).ended(0);
            let rows = done.text();
            assert!(rows.contains("k//app/x"), "{rows}");
            assert_eq!(rows.matches("etcd/default/").count(), count, "{rows}");
        }
    };
    assert_exported(1);
    ports[0].put("/app/deleted", "1").await;

    // This export has found no deletion. It takes its snapshot once it has printed its header.
    let (mut reader, mut stdout) = UnixStream::pair().expect("a socket pair");
    stdout.set_nonblocking(true).expect("set");
    while stdout.write(b"\n").is_ok() {}
    stdout.set_nonblocking(false).expect("set");
    let overtaken = secure
        .cluster
        .command_as_printed(true)
        .args(["export", "-", "--prefix", "etcd/default/k//app/"])
        .args(["--token-file", &file("web")])
        .stdout(OwnedFd::from(stdout))
        .stderr(Stdio::piped())
        .spawn()
        .expect("started");
    wait_until("the export waits for its stdout", || {
        let call = std::fs::read_to_string(format!("/proc/{}/syscall", overtaken.id()));
        call.expect("readable").split(' ').nth(1) == Some("0x1")
    });
    ports[0].ok(delete("/app/deleted")).await;
    let mut printed = String::new();
    reader.read_to_string(&mut printed).expect("read");
    let overtaken = overtaken.wait_with_output().expect("ended");
    assert_eq!(overtaken.status.code(), Some(5), "{overtaken:?}");
    assert!(!printed.contains("/app/"), "{printed}");

    for (user, line) in exports {
        let refused = run(user, &format!("{line} --timeout 1s")).ended(5);
        assert!(refused.stdout.is_empty(), "{refused:?}");
        assert!(refused.stderr.contains("large deletion"), "{refused:?}");
    }
    let complete = run("root", "export - --prefix @").ended(0);
    assert_eq!(complete.text().matches("etcd/default/").count(), 1);

    for row in ["@", "etcd/default/deferred"] {
        run("web", &format!("get {row}")).ended(0);
        run("web", &format!("del {row}")).ended(7);
        run("outsider", &format!("get {row}")).ended(7);
    }
    for row in ["@/other", "etcd/default/state"] {
        run("web", &format!("get {row}")).ended(7);
    }
    // The next export begins before the listener has noticed the move, and waits for that.
    ports[0].put("/app/deleted", "2").await;
    assert_exported(2);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_user_above_its_rate_is_refused_and_keeps_its_lease() {
    let secure = Secure::start();
    let [web, other] =
        ["web", "other"].map(|name| secure.with_token(&secure.add_user(name, "--read-write @")));
    other.once_served(put("large", vec![7; 1 << 20])).await;
    web.ok(grant(1, 600)).await;
    secure.admin("quota set --user web --bytes-per-second 1KiB");
    // One response uses up a quarter of an hour.
    web.once_refused(get("large"), "too many requests").await;
    assert_eq!(web.renew(1).await.ok(), Some(600));
    other.ok(get("large")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_call_that_has_waited_needs_its_grant_again() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let flags = [
        "--secure",
        "--masters",
        "1",
        "--nodes",
        "2",
        "--replicas",
        "1",
    ];
    let secure = Secure::of(Cluster::start(&flags), 2);
    let [web, owner] =
        ["web", "owner"].map(|name| secure.with_token(&secure.add_user(name, "--read-write @")));
    secure.admin("role grant web --read-write etcd/default/k/other/");
    owner.once_served(put("secret", "1")).await;
    web.ok(get("secret")).await;
    let reading = TxnRequest {
        success: vec![op(Request::RequestRange(get("secret")))],
        ..TxnRequest::default()
    };
    // Both calls wait for the revision of the only replica.
    let replica = secure.cluster.pid(1);
    signal(replica, Signal::STOP);
    let revoke = async {
        // The listener itself responds to this, after it has received the two calls.
        drop(web.call(get("")).await);
        secure.admin("role revoke web --read-write etcd/default/k/ --no-wait");
        eventually("the listener knows", async || {
            let probe =
                tokio::time::timeout(Duration::from_millis(500), web.call(get("probe"))).await;
            probe.is_ok_and(|result| result.is_err_and(|(code, _)| code == Code::PermissionDenied))
        })
        .await;
        signal(replica, Signal::CONT);
    };
    let (read, transacted, ()) = tokio::join!(web.call(get("secret")), web.call(reading), revoke);
    assert!(
        read.is_err() && transacted.is_err(),
        "{read:?} {transacted:?}"
    );
}
